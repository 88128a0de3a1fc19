//! Mutation tests: each safety rule in `Mutant::CORE_MUTANTS` is disabled in turn, and the test of
//! that rule must then fail.

use super::{
    answers, asking, calls, cross_region, disasters, former, held_routes, last_copy, moves, outs,
    outside, permits, regions, relays, releases, rounds, windows, witnesses,
};
use crate::agent::hold::tests::{Event, keeps_its_word};
use crate::agent::machine::tests::{self as machine, promises};
use crate::agent::outside::tests as source;
use crate::decide::moves::tests as move_plans;
use crate::decide::voters::tests as voters;
use crate::mutant::{Mutant, with_rule_disabled};

#[test]
fn a_limit_binds_though_the_policy_drops_it_just_before_the_cut() {
    use Event::{Instructed, Passes, Renews};
    keeps_its_word(&[
        Passes(1),
        Instructed(4_000),
        Renews(true, true),
        Instructed(0),
        Passes(9_000),
    ]);
}

#[test]
fn each_rule_left_out_fails_its_test() {
    let mut unnoticed = Vec::new();
    for mutant in Mutant::CORE_MUTANTS {
        let test = match mutant {
            Mutant::PromiseBinds => a_limit_binds_though_the_policy_drops_it_just_before_the_cut,
            Mutant::HoldOfThisStart => {
                outs::time_proves_nothing_of_an_agent_that_started_after_the_last_renewal
            }
            Mutant::HoldOfEachRun => outs::time_proves_nothing_if_an_earlier_fencer_had_no_limit,
            Mutant::VotesCounted => answers::two_of_three_approvers_decide_and_each_counts_once,
            Mutant::TwoPerson => answers::the_requester_cannot_approve_with_another_certificate,
            Mutant::CeilingsBind => {
                answers::a_candidate_that_holds_less_than_was_shown_makes_the_approval_void
            }
            Mutant::ApprovalExpires => {
                answers::neither_an_answer_nor_a_grant_counts_after_the_expiry
            }
            Mutant::DenialStays => {
                cross_region::a_denial_holds_against_the_policy_until_the_primary_renews
            }
            Mutant::RenewalWithdraws => {
                cross_region::a_line_that_heals_withdraws_the_question_and_stops_no_primary
            }
            Mutant::HolderFirst => {
                cross_region::an_old_primary_that_returns_under_the_fence_goes_before_the_approved_loss
            }
            Mutant::PolicyGuarded => answers::one_person_cannot_weaken_a_policy_that_needs_two,
            Mutant::HookVerified => outs::only_a_hook_that_verified_the_host_to_be_off_is_a_proof,
            Mutant::HookEnds => outs::the_old_primary_gets_no_role_until_its_hook_has_ended,
            Mutant::FreezeYesSpent => {
                windows::a_yes_in_a_freeze_opens_the_fence_and_allows_nothing_else
            }
            Mutant::LossRevokes => permits::the_entry_that_loses_a_standby_revokes_the_permit,
            Mutant::WitnessesBind => {
                promises::a_witness_binds_until_no_renewal_with_its_name_can_be_the_last
            }
            Mutant::BlockLasts => {
                promises::commits_wait_while_the_other_region_is_behind_and_the_primary_lives
            }
            Mutant::DeadlineWithinRpo => {
                promises::the_fencer_keeps_the_rpo_for_an_agent_that_freezes_just_before_the_block
            }
            Mutant::LossOfWitness => witnesses::a_hard_rpo_bounds_only_the_loss_of_a_witness,
            Mutant::PolicyAsks => asking::an_automatic_failover_leaves_the_zone_only_with_a_yes,
            Mutant::DrillLosesNothing => disasters::a_drill_promotes_no_standby_that_lacks_a_commit,
            Mutant::ReleasesLastPrimary => releases::a_grant_after_the_first_step_is_noticed,
            other => test_of_placement(other),
        };
        println!("without {mutant:?}:");
        if with_rule_disabled(Some(mutant), || std::panic::catch_unwind(test)).is_ok() {
            unnoticed.push(mutant);
        }
    }
    assert_eq!(unnoticed, []);
}

fn test_of_placement(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::SetOfRegion | Mutant::RemoteInEachQuorum => regions::only_the_scope_acknowledges,
        Mutant::LastRemoteStays => {
            regions::without_the_other_region_its_last_member_leaves_only_if_the_policy_degrades
        }
        Mutant::SetFollowsCandidate => regions::the_set_of_a_grant_has_no_member_of_the_old_region,
        Mutant::PrimaryRegions | Mutant::AdminWidens => regions::the_primary_stays_in_its_regions,
        Mutant::DataRegions => regions::no_copy_is_declared_outside_the_data_regions,
        Mutant::MajorityOutside => {
            voters::only_three_regions_of_which_none_has_half_survive_a_region
        }
        Mutant::LeaderMovesWhenIdle => {
            voters::leadership_moves_to_a_preferred_region_after_a_stable_period_unless_it_is_closed
        }
        Mutant::CatchUpFirst | Mutant::StandbysCatchUp => {
            regions::a_switchover_waits_until_the_candidate_and_its_standby_have_replayed
        }
        Mutant::LossUntilHoldEnds => {
            cross_region::a_line_that_heals_withdraws_the_question_and_stops_no_primary
        }
        Mutant::FailoverAvoidsClosed => moves::a_failover_avoids_a_closed_zone_until_the_failback,
        Mutant::MoveAvoidsClosed => move_plans::a_service_that_cannot_move_says_why,
        Mutant::CeilingOfTier => {
            move_plans::one_yes_covers_only_losses_within_the_ceiling_of_their_tier
        }
        Mutant::CanaryAlone => {
            rounds::the_canary_moves_alone_and_the_others_follow_by_tier_within_the_bound
        }
        Mutant::FailureStopsMove => {
            rounds::a_failure_lets_running_switchovers_end_and_begins_no_other
        }
        other => test_of_copies(other),
    }
}

fn test_of_copies(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::LastCopyByOperator => {
            last_copy::nothing_leaves_a_quarantine_by_itself_and_the_leader_names_the_way
        }
        Mutant::DoubtedReceipt => {
            last_copy::the_copy_with_the_most_wal_is_promoted_after_an_approval_that_waives_the_fence
        }
        Mutant::ApprovalBindsDisk => {
            last_copy::another_disk_of_the_candidate_voids_its_approval
        }
        Mutant::AbortQuarantines => {
            last_copy::an_abort_puts_the_copies_back_into_quarantine
        }
        Mutant::DoubtUntilCovered => {
            last_copy::the_doubt_outlasts_the_grant_until_the_new_set_is_covered
        }
        Mutant::MemberWithoutRelay => {
            relays::only_a_standby_that_acknowledges_nothing_gets_a_relay_and_only_on_request
        }
        Mutant::CloneSourceMayLag => {
            machine::only_an_instance_on_which_no_proof_relies_clones_a_source_that_may_lag
        }
        other => test_of_promises(other),
    }
}

fn test_of_promises(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::NewDiskIsNoWitness => {
            witnesses::a_witness_with_a_new_disk_does_not_prove_the_end_of_the_hold
        }
        Mutant::HoldOfSameFencer => {
            witnesses::after_a_lapse_only_the_fencer_of_the_hold_goes_on_in_its_epoch
        }
        Mutant::OwnHostProves => {
            promises::a_single_instance_holds_alone_and_knows_its_end_only_on_the_same_host
        }
        Mutant::HoldAfterCommit => {
            promises::a_hold_that_is_declared_as_the_coordinators_fail_does_not_outlive_the_lease
        }
        Mutant::RpoNamedWhenKept => {
            promises::a_hard_rpo_that_is_declared_while_the_standbys_lag_is_promised_only_when_they_catch_up
        }
        Mutant::RpoOutlastsPolicy => {
            promises::a_block_is_lifted_only_after_the_log_has_a_renewal_without_the_promise
        }
        Mutant::RpoOfThisStart => {
            witnesses::a_new_session_of_the_primary_voids_the_hard_rpo_until_it_renews
        }
        Mutant::LiftIsChosen => {
            witnesses::a_plain_switchover_to_another_region_does_not_lift_the_block
        }
        Mutant::LiftEnds => {
            witnesses::the_request_proves_a_hard_rpo_and_its_approval_lifts_the_block_until_the_next_promise
        }
        other => test_of_deadlines(other),
    }
}

fn test_of_deadlines(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::ReportExtendsNoRight | Mutant::NewTermKeepsSessions => {
            calls::reports_and_a_new_term_keep_the_sessions_of_resting_standbys_and_of_no_holder
        }
        Mutant::ClockComparedOften => {
            calls::only_a_standby_renews_rarely_and_only_a_primary_without_a_lapse_compares_rarely
        }
        Mutant::ExpiriesLimited | Mutant::ProofsExpireAtOnce => {
            calls::the_leader_limits_the_expiries_that_prove_nothing_and_delays_no_other
        }
        Mutant::PromotionExtended | Mutant::PromotionArmsFirst => {
            machine::each_renewal_extends_the_deadline_of_a_slow_promotion
        }
        Mutant::PrimaryKeepsFencer => {
            machine::a_fencer_is_replaced_in_the_restart_of_a_standby_unless_the_host_shuts_down
        }
        other => test_of_takeover(other),
    }
}

fn test_of_takeover(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::SourceStayedDown => {
            source::a_source_stayed_down_only_if_no_probe_failed_and_the_takeover_began_soon
        }
        Mutant::FormerPrimaryFenced => {
            former::a_primary_that_still_streams_is_neither_replaced_nor_stopped
        }
        Mutant::WaitsAfterDetach => {
            former::the_wait_starts_after_the_detach_and_quorum_mode_needs_no_approval
        }
        Mutant::EachStandbyDetached => {
            former::new_hosts_under_the_names_of_the_primary_and_a_standby_prove_nothing
        }
        Mutant::CopyIsNoFormerPrimary => {
            former::a_copy_of_the_primary_on_another_disk_does_not_pass_for_the_primary
        }
        Mutant::LaterPrimaryAsks => {
            former::a_stopped_primary_needs_a_waiver_if_a_removed_instance_may_have_replaced_it
        }
        Mutant::UnprotectedLossUnknown => {
            former::unprotected_commits_make_the_loss_unknown_to_a_new_leader_and_after_a_restore
        }
        Mutant::LoneHoldAsks => {
            former::a_hold_without_witnesses_needs_a_waiver_also_if_the_policy_accepts_any_loss
        }
        Mutant::SourceNeverWaits => source::a_copy_leaves_a_source_whose_commits_could_wait_for_it,
        Mutant::SourceIsNewest => {
            source::a_copy_follows_only_the_one_newest_primary_of_its_own_system
        }
        Mutant::NoFirstGrantToCopy | Mutant::FollowStaysDeclared | Mutant::ApprovalNamesHosts => {
            outside::no_other_entry_grants_the_role_of_a_service_that_follows
        }
        Mutant::TakeoverApproved => {
            outside::the_log_grants_no_takeover_without_an_approval_whatever_the_leader_proposes
        }
        Mutant::ProbedSinceCommand | Mutant::NoWritableSource => {
            outside::one_agent_that_sees_a_writable_host_refuses_and_an_old_or_unclear_probe_waits
        }
        Mutant::HeldRouteUnfenced => held_routes::a_fence_ends_the_confirmations_at_once,
        Mutant::HeldRouteAges => {
            held_routes::a_route_lasts_at_most_one_ttl_after_the_last_confirmation
        }
        Mutant::HeldRouteByFlush => held_routes::in_lease_mode_each_witness_must_flush_new_wal,
        other => panic!("{other:?} has no test"),
    }
}
