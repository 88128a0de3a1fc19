//! Tests the `ask_before_failover` policy, which applies the automatic failover approval rule (H9).

use super::bench::*;
use super::cross_region::refusal;
use super::drills::Site;
use crate::authz::Principal;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::outages::OutageTracker;
use crate::decide::roles::LeaderView;
use crate::lease::skew::SkewVerdict;
use crate::role::observe::ServerRunState;
use crate::role::{DataLoss, FenceKind, RoleChangePhase};
use crate::spec::{FailoverApproval, OnLossBoundViolation, ReplicationMode, ServiceSpec};
use crate::state::role::approval_request::{OverridableRule, VoteChoice};
use crate::time::WallMs;

/// `a` and `b` share a zone.
fn asking(when: FailoverApproval) -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.instances[1].locality.zone = "z0".into();
    spec.policy.ask_before_failover = Some(when);
    spec
}

/// A failover that has waited a minute for its yes.
pub fn approved() -> Bench {
    let (mut bench, mut outages) =
        (Bench::established(asking(FailoverApproval::Always)), OutageTracker::default());
    let mut run = |bench: &mut Bench, ms| {
        for _ in 0..ms / TICK {
            bench.tick();
            let Bench { state, facts, now, .. } = &*bench;
            let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
            let decision = outages.decide(&LeaderView {
                state,
                facts,
                term: Some(1),
                skew,
                now: at(*now),
                wall,
            });
            decision
                .commands
                .into_iter()
                .for_each(|it| _ = bench.apply_as(&Principal::cluster_identity(), it));
        }
    };
    run(&mut bench, 3_000);
    bench.cut(&["a"], true, 0);
    run(&mut bench, 61_000);
    assert_eq!(
        (bench.proposals(), bench.role().fence.is_none()),
        (vec!["AskFirst".to_owned()], true)
    );
    assert_eq!(
        (bench.asked().loss, &bench.terms().overrides[..]),
        (DataLoss::ZERO, &[OverridableRule::Policy][..])
    );
    let question = bench.asked().question.to_string();
    assert!(
        question.contains(
            "b, c will confirm that they have detached, which proves that a can no longer commit"
        ),
        "{question}"
    );
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    run(&mut bench, 5_000);
    bench
}

#[test]
fn each_failover_waits_for_a_yes_and_the_outage_counts_that_time() {
    let bench = approved();
    assert_eq!((bench.open(), &bench.operation().approval), (vec!["b"], &None));
    let waited_ms = bench.state.records()[&service()].outages[0].approval_ms.unwrap();
    assert!((59_000..61_000).contains(&waited_ms), "{waited_ms}");
}

#[test]
fn the_request_withdraws_itself_when_the_primary_returns_and_a_denial_stands_until_then() {
    for say in [None, Some(VoteChoice::No)] {
        let mut bench = Bench::established(asking(FailoverApproval::Always));
        let epoch = bench.role().epoch;
        bench.cut(&["a"], true, 3_000);
        say.into_iter().for_each(|say| assert_eq!(bench.vote("bob", say), ""));
        bench.run(60_000);
        bench.cut(&["a"], false, 5_000);
        assert_eq!(bench.proposals(), ["AskFirst", "CloseFence"]);
        assert_eq!((bench.open(), bench.role().epoch), (vec!["a"], epoch));
        assert_eq!(bench.terms().withdrawn.to_string(), "the primary is back");
    }
}

#[test]
fn a_failover_within_the_zone_and_one_of_an_operator_need_no_yes() {
    let mut bench = Bench::established(asking(FailoverApproval::LeavesZone));
    bench.agents.get_mut("b").unwrap().starves = true;
    bench.run(200);
    bench.cut(&["a"], true, 0);
    bench.agents.get_mut("b").unwrap().starves = false;
    bench.run(5_000);
    assert_eq!(bench.open(), ["b"], "b fetches from c, which has more");
    let mut bench = Bench::established(asking(FailoverApproval::Always));
    bench.cut(&["a"], true, 3_000);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: Some(name("c")) });
    bench.run(3_000);
    assert_eq!(bench.open(), ["c"]);
}

#[test]
pub fn an_automatic_failover_leaves_the_zone_only_with_a_yes() {
    let mut spec = asking(FailoverApproval::LeavesZone);
    spec.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse;
    let mut bench = Bench::established(spec.clone());
    bench.cut(&["a"], true, 0);
    while bench.role().fence.is_none() {
        bench.tick();
    }
    // The standby of the zone becomes unfit after the fence has opened.
    spec.instances[1].priority = 0;
    bench.put(spec);
    bench.run(10_000);
    assert_eq!(
        (bench.holder(), bench.operation().phase),
        ("a", RoleChangePhase::Approval),
        "{:#?}",
        bench.lines
    );
    let grant = RoleCommand::GrantRole {
        fence: bench.fence(),
        candidate: name("c"),
        loss: DataLoss::ZERO,
        approval: None,
        slots: None,
    };
    let refused = refusal(
        bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), grant)),
    );
    assert!(refused.contains("ask_before_failover = \"leaves_zone\""), "{refused}");
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(3_000);
    assert_eq!(bench.holder(), "c");
}

#[test]
fn the_policy_prevents_an_automatic_cross_region_failover() {
    let mut bench = Bench::without_eu(|policy| {
        super::cross_region::limited(policy);
        (policy.max_failover_scope, policy.loss_bound.max_ms) =
            (crate::spec::FailoverScope::Any, 60_000);
        policy.loss_bound.max_bytes = crate::spec::LossBound::UNLIMITED_BYTES;
        policy.ask_before_failover = Some(FailoverApproval::LeavesRegion);
    });
    bench.run(60_000);
    assert!(bench.role().fence.is_none() && !bench.terms().goes_on_alone);
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(5_000);
    assert_eq!(bench.holder(), "c");
}

#[test]
fn a_crash_that_ends_with_a_restart_is_not_attributed_to_approvers() {
    let mut site = Site::new(asking(FailoverApproval::Always));
    let sim = site.bench.agents.get_mut("a").unwrap();
    crate::agent::tests::does(&crate::agent::AgentStep::Kill, &mut sim.state_file, &mut sim.world);
    sim.world.is_start_accepted = false;
    site.run(10_000);
    assert_eq!(site.bench.proposals(), ["AskFirst", "CloseFence"]);
    assert_eq!(site.bench.state.records()[&service()].outages[0].approval_ms, None);
}

#[test]
fn a_request_shows_an_unknown_loss_if_commits_skip_the_standbys() {
    const TAMPERED: &str = "synchronous_commit is off";
    for is_known_before in [true, false] {
        let mut bench = Bench::established(asking(FailoverApproval::Always));
        let report = |bench: &mut Bench, tampering: &str, run_state| {
            bench.says("a", |seen| {
                (seen.sync_commit_tampering, seen.run_state) = (tampering.into(), run_state);
            });
            bench.decide_for(&["a", "b", "c"], 1_000);
        };
        if is_known_before {
            report(&mut bench, TAMPERED, ServerRunState::Primary);
        }
        report(&mut bench, "", ServerRunState::Down);
        assert_eq!(bench.asked().loss == DataLoss::ZERO, !is_known_before);
        // The server runs for a moment, between two passes of the leader.
        bench.says("a", |seen| {
            (seen.sync_commit_tampering, seen.run_state) =
                (TAMPERED.into(), ServerRunState::Primary);
        });
        report(&mut bench, "", ServerRunState::Down);
        let question = bench.asked().question.to_string();
        assert_eq!(bench.asked().loss, DataLoss::default(), "{:#?}", bench.lines);
        assert!(question.contains("any number of those may be lost"), "{question}");
    }
}
