//! Runs the model checker on each model. With all rules enabled, every invariant must hold and
//! every expected situation must be reachable. With any one rule disabled, an invariant must fail.

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker, HasDiscoveries, Model};

use crate::certificate::{self, Certificate};
use crate::container::succession::{self, Succession};
use crate::container::supervisor::{self, Supervisor};
use crate::cutover::{self, Cutover};
use crate::held_route::{self, HeldRoute};
use crate::hold::{self, Hold};
use crate::last_copy::{self, LastCopy};
use crate::later_primary::{self, LaterPrimary};
use crate::lease::{self, Lease};
use crate::maintenance::{self, Maintenance};
use crate::outdated_wait::{self, OutdatedWait};
use crate::outside::{self, Outside};
use crate::partitions::{self, Partitions};
use crate::permits::{self, Permits};
use crate::release::{self, Release};
use crate::rest::{self, Outage, Rest};
use crate::restart::{self, Restart};
use crate::restore::{self, Restore};
use crate::role_change::{self, Bounds, RoleChange, S1, S2};
use crate::rpo::{self, Rpo};
use crate::sessions::{self, Sessions};
use crate::singleton::{self, Singleton};
use crate::streams::{self, Streams};
use crate::timelines::{self, Timelines};
use crate::volatile::{self, Volatile};
use crate::witnesses::{self, Witnesses};

/// Checks every reachable state: no invariant breaks, and whatever must be possible is. Returns how
/// many states there are, so that a model that lost most of its behaviour does not pass.
fn holds<M>(model: M, bounds: &dyn Debug) -> usize
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    checker.assert_properties();
    let states = checker.unique_state_count();
    println!("{states} states: {bounds:?}");
    states
}

/// Looks for a way to break an invariant; the path is shown by `--nocapture`.
fn breaks<M>(model: M, without: &dyn Debug, property: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let expected = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(expected).spawn_dfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(property) else {
        panic!("without {without:?} nothing breaks in {states} states: {property}");
    };
    println!("without {without:?}, in {states} states, broken: {property}");
    for action in path.into_actions() {
        println!("  {action:?}");
    }
}

#[test]
fn leases_do_not_overlap_and_nobody_names_a_holder_too_long() {
    let rules = lease::Rules::default();
    let states = lease::LAW.iter().map(|bounds| holds(Lease { rules, bounds: *bounds }, bounds));
    assert!(states.sum::<usize>() > 1_400_000);
}

#[test]
fn each_rule_of_leases_is_needed() {
    for switch in &lease::Rule::ALL {
        let rules = lease::Rules { off: Some(switch.rule) };
        breaks(Lease { rules, bounds: switch.bounds }, &switch.rule, switch.breaks);
    }
}

#[test]
fn what_a_certificate_holds_open_closes_in_time() {
    let model = Certificate::default();
    assert!(holds(model, &model) > 10_000);
}

#[test]
fn a_primary_runs_safely_without_its_agent_and_each_rule_for_that_is_needed() {
    let model = Maintenance::default();
    assert!(holds(model, &model) > 1_000);
    for (rule, property) in maintenance::Rule::ALL {
        breaks(Maintenance { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_hold_survives_a_restart_of_the_agent_and_each_rule_for_that_is_needed() {
    for changes_limit in [false, true] {
        let model = Restart { changes_limit, off: None };
        assert!(holds(model, &model) > 1_000);
    }
    for rule in restart::Rule::ALL {
        let changes_limit = rule == restart::Rule::EndIsAbsolute;
        breaks(Restart { changes_limit, off: Some(rule) }, &rule, restart::ONE);
    }
}

#[test]
fn each_rule_of_certificates_is_needed() {
    for (rule, property) in certificate::Rule::ALL {
        breaks(Certificate { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_primary_has_ended_when_its_hold_lapses() {
    let model = Hold::default();
    assert!(holds(model, &model) > 10_000);
}

#[test]
fn each_rule_of_the_hold_is_needed() {
    for rule in hold::Rule::ALL {
        breaks(Hold { off: Some(rule) }, &rule, hold::OUT);
    }
}

#[test]
fn the_end_of_a_hold_in_lease_mode_is_proved_and_each_rule_of_witnesses_is_needed() {
    let model = Witnesses::default();
    assert!(holds(model, &model) > 10_000);
    for (rule, property) in witnesses::Rule::ALL {
        breaks(Witnesses { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn the_route_of_a_holding_primary_ends_in_time_and_each_rule_is_needed() {
    let model = HeldRoute::default();
    assert!(holds(model, &model) > 5_000);
    for (rule, property) in held_route::Rule::ALL {
        breaks(HeldRoute { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn no_hold_outlasts_a_promotion_after_a_restore_of_the_coordinators_and_each_rule_is_needed() {
    let model = Restore::default();
    assert!(holds(model, &model) > 200);
    for rule in restore::Rule::ALL {
        breaks(Restore { off: Some(rule) }, &rule, restore::ONE);
    }
}

#[test]
fn a_first_grant_after_a_restore_overlooks_no_later_primary_and_each_rule_is_needed() {
    let model = LaterPrimary::default();
    assert!(holds(model, &model) > 200);
    for rule in later_primary::Rule::ALL {
        breaks(LaterPrimary { off: Some(rule) }, &rule, later_primary::KEPT);
    }
}

#[test]
fn an_outdated_order_to_wait_is_obeyed_safely_and_each_rule_is_needed() {
    let model = OutdatedWait::default();
    assert!(holds(model, &model) > 500);
    for (rule, property) in outdated_wait::Rule::ALL {
        breaks(OutdatedWait { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn only_the_last_primary_is_released_as_a_primary_and_each_rule_is_needed() {
    let model = Release::default();
    assert!(holds(model, &model) > 200);
    for rule in release::Rule::ALL {
        breaks(Release { off: Some(rule) }, &rule, release::ONE_PRIMARY);
    }
}

#[test]
fn a_hard_rpo_bounds_the_loss_and_each_of_its_rules_is_needed() {
    let model = Rpo::default();
    assert!(holds(model, &model) > 10_000);
    for rule in rpo::Rule::ALL {
        breaks(Rpo { off: Some(rule) }, &rule, rpo::BOUND);
    }
}

#[test]
fn a_container_ends_its_program_in_time_and_each_rule_of_its_supervisor_is_needed() {
    let model = Supervisor::default();
    assert!(holds(model, &model) > 500);
    for (rule, property) in supervisor::Rule::ALL {
        breaks(Supervisor { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_container_proves_only_true_ends_and_each_rule_of_its_lock_is_needed() {
    // Fencers follow each other without end, so a search in depth would spend its time on long paths.
    let check = |off| {
        Succession { off }.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join()
    };
    let checker = check(None);
    checker.assert_properties();
    assert!(checker.unique_state_count() > 100_000);
    for rule in succession::Rule::ALL {
        let path = check(Some(rule)).discovery(succession::ENDED);
        let path = path.unwrap_or_else(|| panic!("without {rule:?} nothing breaks"));
        println!("without {rule:?}: {:?}", path.into_actions());
    }
}

#[test]
fn only_own_streams_acknowledge_and_each_rule_of_their_names_is_needed() {
    let model = Streams::default();
    assert!(holds(model, &model) > 100);
    for rule in streams::Rule::ALL {
        breaks(Streams { off: Some(rule) }, &rule, streams::HELD);
    }
}

#[test]
fn a_takeover_from_an_outside_primary_is_safe_and_each_of_its_rules_is_needed() {
    let model = Outside::default();
    assert!(holds(model, &model) > 1_000);
    for (rule, property) in outside::Rule::ALL {
        breaks(Outside { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_voluntary_stop_leaves_writes_and_each_rule_of_permits_is_needed() {
    for size in [3, 4] {
        assert!(holds(Permits { size, off: None }, &size) > 200);
    }
    for rule in permits::Rule::ALL {
        breaks(Permits { size: 3, off: Some(rule) }, &rule, permits::HARMLESS);
    }
}

#[test]
fn an_image_is_promoted_only_by_an_approval_and_each_rule_of_that_is_needed() {
    let model = LastCopy::default();
    assert!(holds(model, &model) > 1_000);
    for (rule, property) in last_copy::Rule::ALL {
        breaks(LastCopy { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_partition_has_one_writer_that_has_all_its_writes() {
    let states =
        partitions::Bounds::ALL.map(|bounds| holds(Partitions { off: None, bounds }, &bounds));
    assert!(states.iter().all(|count| *count > 10_000), "{states:?}");
}

#[test]
fn each_rule_of_partitions_is_needed() {
    for (rule, bounds, property) in partitions::Rule::ALL {
        breaks(Partitions { off: Some(rule), bounds }, &rule, property);
    }
}

fn role_changes_hold(bounds: &[Bounds]) -> usize {
    let rules = role_change::Rules::default();
    bounds.iter().map(|bounds| holds(RoleChange { rules, bounds: *bounds }, bounds)).sum()
}

#[test]
fn one_role_change_keeps_what_was_acknowledged_through_crashes_and_old_disks() {
    assert!(role_changes_hold(&role_change::ONCE) > 1_200_000);
}

#[test]
fn two_role_changes_in_a_row_keep_what_was_acknowledged() {
    assert!(role_changes_hold(&role_change::TWICE) > 3_500_000);
}

#[test]
fn each_rule_of_role_changes_is_needed() {
    for switch in &role_change::Rule::ALL {
        let rules = role_change::Rules { off: Some(switch.rule) };
        let model = RoleChange { rules, bounds: switch.bounds };
        breaks(model, &switch.rule, switch.breaks);
    }
}

/// What the boot counter cannot see: writes that only this instance had are lost (A2). Even so
/// there are never two primaries.
#[test]
fn a_disk_that_goes_back_within_one_boot_may_lose_writes_but_makes_no_second_primary() {
    let rules = role_change::Rules::default();
    let model = RoleChange { rules, bounds: Bounds::SAME_BOOT };
    breaks(model, &"an image of an earlier boot", S2);
    let expected = HasDiscoveries::AnyOf([S1].into());
    let checker = model.checker().finish_when(expected).spawn_dfs().join();
    checker.assert_no_discovery(S1);
    assert!(checker.unique_state_count() > 50_000);
}

#[test]
fn a_cutover_loses_no_commit_or_replaces_nothing() {
    let model = Cutover::default();
    assert!(holds(model, &model) > 1_000);
}

#[test]
fn each_rule_of_cutovers_is_needed() {
    for (rule, property) in cutover::Rule::ALL {
        breaks(Cutover { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn forks_are_found_and_acknowledgements_are_true() {
    let model = Timelines::default();
    assert!(holds(model, &model) > 10_000);
}

#[test]
fn each_rule_of_timelines_is_needed() {
    for (rule, property) in timelines::Rule::ALL {
        breaks(Timelines { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn a_rest_delays_no_verdict_and_causes_none_while_answers_come_in_time() {
    assert!(holds(Rest::LAW, &Rest::LAW) > 10_000);
}

#[test]
fn a_late_answer_beside_a_broken_link_causes_a_failover_only_at_rest() {
    for (rests, outage) in [(true, Outage::LATE), (true, Outage::LONG), (false, Outage::LONG)] {
        let model = Rest { rests, outage, ..Rest::LAW };
        assert!(holds(model, &model) > 10_000);
    }
}

#[test]
fn reports_keep_the_session_of_a_standby_and_each_rule_for_that_is_needed() {
    assert!(holds(Sessions::LAW, &Sessions::LAW) > 50);
    for (rule, property) in sessions::Rule::ALL {
        breaks(Sessions { off: Some(rule) }, &rule, property);
    }
}

#[test]
fn each_rule_of_rest_is_needed() {
    for (rule, property) in rest::Rule::ALL {
        breaks(Rest { off: Some(rule), ..Rest::LAW }, &rule, property);
    }
}

#[test]
fn volatile_data_has_one_writer_and_loses_no_more_than_was_shown() {
    for bounds in volatile::Bounds::ALL {
        assert!(holds(Volatile { off: None, bounds }, &bounds) > 100_000);
    }
}

#[test]
fn each_rule_of_volatile_data_is_needed() {
    for (rule, property) in volatile::Rule::ALL {
        breaks(Volatile::without(rule), &rule, property);
    }
}

#[test]
fn a_singleton_never_runs_twice_and_each_of_its_rules_is_needed() {
    let model = Singleton::default();
    assert!(holds(model, &model) > 10_000);
    for rule in singleton::Rule::ALL {
        breaks(Singleton { off: Some(rule) }, &rule, singleton::ONCE);
    }
}
