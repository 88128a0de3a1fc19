//! Tests how the state machine and the Raft leader use the guarantees that a primary states in its
//! lease renewals. The tests cover the witness fencing rule (K8) and the recovery point bound rule
//! (H8).

use super::bench::*;
use super::cross_region::refusal;
use crate::authz::Principal;
use crate::command::{ExpiredSession, RoleCommand, SessionCommand, StateCommand};
use crate::id::Nonce;
use crate::role::observe::WalReceiverStatus;
use crate::role::{
    CompletenessProof, FailsafeGuarantee, FencingProof, RpoGuarantee, WitnessGuarantees,
};
use crate::spec::{
    FailoverScope, LossBound, OnCoordinatorLoss, OnRpoExceeded, Policy, ReplicationMode,
    SyncStandbyScope,
};
use crate::state::role::approval_request::VoteChoice;
use crate::state::role::grant_checks::FailoverEvidence;

const RUN: Nonce = Nonce(9);

fn holding(witnesses: &[&str]) -> Bench {
    let mut spec = spec(ReplicationMode::Lease);
    spec.policy.on_coordinator_loss = OnCoordinatorLoss::Hold;
    let mut bench = Bench::established(spec);
    let witnesses = witnesses.iter().copied().map(name).collect();
    bench.promises.hold = Some(FailsafeGuarantee { witnesses, run: RUN });
    bench.run(1_000);
    bench
}

impl Bench {
    fn last_renewal(&self) -> ExpiredSession {
        let last = self.state.holders()[&service()].renewal.as_ref().unwrap();
        ExpiredSession { session: last.session, seen: last.number }
    }

    pub(super) fn let_lease_lapse(&mut self) {
        let lapsed = vec![self.last_renewal()];
        self.apply_as(
            &Principal::cluster_identity(),
            StateCommand::Session(SessionCommand::Expire { lapsed }),
        );
        assert!(self.role().lapsed.is_some());
    }
}

#[test]
fn the_end_of_a_hold_needs_the_lapse_and_a_ttl_after_the_last_flush_of_a_witness() {
    let mut bench = holding(&["b", "c"]);
    bench.cut(&["a"], true, 2_000);
    bench.let_lease_lapse();
    bench.run(1_000);
    assert_eq!(bench.proposals(), ["OpenFence"], "the lapse alone proves nothing");
    bench.promises = WitnessGuarantees::default();
    bench.run(700);
    let row = bench.operation();
    assert_eq!(
        (bench.holder(), row.out),
        ("b", Some(FencingProof::Lapsed)),
        "the wait began before the fence"
    );
    assert!(
        (3_000..=LossBound::default_max_ms(3_000)).contains(&row.loss.ms.unwrap()),
        "{}",
        row.loss
    );
}

#[test]
fn the_receipt_of_a_standby_that_is_no_witness_proves_nothing() {
    let mut bench = holding(&["c"]);
    bench.cut(&["a", "c"], true, 4_000);
    bench.let_lease_lapse();
    bench.run(60_000);
    assert!(bench.holder() == "a" && bench.asked().loss.ms.is_none(), "{:#?}", bench.lines);
    let lapse = RoleCommand::LapseHold {
        fence: bench.fence(),
        last: bench.last_renewal(),
        limit_ms: 9_000,
    };
    let refused = refusal(
        bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), lapse)),
    );
    assert!(
        bench.holder() == "a" && refused.contains("since the detachment of a standby"),
        "{refused}"
    );
}

#[test]
pub fn a_witness_with_a_new_disk_does_not_prove_the_end_of_the_hold() {
    let mut bench = holding(&["c"]);
    bench.cut(&["a", "c"], true, 0);
    bench.let_lease_lapse();
    let session = bench.role().instances[&name("c")].session;
    let lapsed = vec![ExpiredSession { session, seen: bench.state.sessions()[&session].renewed }];
    bench.apply_as(
        &Principal::cluster_identity(),
        StateCommand::Session(SessionCommand::Expire { lapsed }),
    );
    // The old host of `c` may still flush the commits of `a`.
    bench.start("c", 13);
    let case = FailoverEvidence::of(&bench.state, &service(), None).unwrap();
    assert_eq!(
        (case.promised_failsafe_terms().is_some(), case.failsafe_witnesses().count()),
        (true, 0)
    );
}

#[test]
pub fn after_a_lapse_only_the_fencer_of_the_hold_goes_on_in_its_epoch() {
    for (run, goes_on) in [(RUN, true), (Nonce(8), false)] {
        let mut bench = holding(&["b", "c"]);
        let epoch = bench.role().epoch;
        bench.let_lease_lapse();
        bench.decide_for(&["a", "b", "c"], 1_000);
        assert_eq!(bench.proposals(), [""; 0], "the agent has had no time for a new session");
        bench.run = run;
        bench.run(5_000);
        assert_eq!((bench.role().epoch == epoch, bench.open().len()), (goes_on, 1));
    }
}

fn blocking(policy: &mut Policy) {
    (policy.placement.on_rpo, policy.placement.rpo_ms) = (OnRpoExceeded::Block, 5_000);
}

fn promised(witness: &str) -> Bench {
    let mut bench = Bench::in_two_regions(blocking);
    bench.promises.rpo = Some(RpoGuarantee { ms: 5_000, witnesses: [name(witness)].into() });
    bench.run(500);
    bench
}

#[test]
pub fn the_request_proves_a_hard_rpo_and_its_approval_lifts_the_block_until_the_next_promise() {
    let mut bench = promised("c");
    bench.cut(&["a", "b"], true, 60_000);
    assert_eq!(bench.asked().loss.ms, Some(5_000));
    assert!(bench.asked().question.to_string().contains("was enforcing its hard RPO against"));
    let promises = std::mem::take(&mut bench.promises);
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(3_000);
    let is_lifted = |bench: &Bench| {
        bench.state.extras().get(&service()).is_some_and(|it| it.rpo_lifted.is_some())
    };
    assert_eq!(
        (bench.holder(), bench.operation().loss.ms, is_lifted(&bench)),
        ("c", Some(5_000), true)
    );
    bench.promises = promises;
    bench.run(100);
    assert!(!is_lifted(&bench));
}

#[test]
fn an_approval_lifts_the_block_also_if_the_loss_is_within_the_bound() {
    let mut bench = Bench::in_two_regions(|policy| {
        blocking(policy);
        policy.max_failover_scope = FailoverScope::Any;
        (policy.loss_bound.max_ms, policy.loss_bound.max_bytes) = (60_000, u64::MAX >> 1);
        policy.placement.hold_limit_ms = 15_000;
    });
    bench.promises.rpo = Some(RpoGuarantee { ms: 5_000, witnesses: [name("c")].into() });
    bench.run(500);
    bench.cut(&["a", "b"], true, 8_000);
    bench.promises = WitnessGuarantees::default();
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(15_000);
    assert_eq!(bench.operation().complete, Some(CompletenessProof::WithinBound));
    let lifted = bench.state.extras().get(&service()).and_then(|it| it.rpo_lifted);
    assert_eq!((bench.holder(), lifted.is_some()), ("c", true));
}

#[test]
pub fn a_plain_switchover_to_another_region_does_not_lift_the_block() {
    let mut bench = promised("c");
    bench.switchover(Some("c"));
    bench.promises = WitnessGuarantees::default();
    bench.run(3_000);
    let lifted = bench.state.extras().get(&service()).and_then(|it| it.rpo_lifted);
    assert_eq!((bench.holder(), lifted), ("c", None));
}

#[test]
pub fn a_hard_rpo_bounds_only_the_loss_of_a_witness() {
    let mut bench = promised("b");
    bench.cut(&["a", "b"], true, 5_000);
    assert_eq!(bench.asked().loss.ms, None);
}

#[test]
pub fn a_new_session_of_the_primary_voids_the_hard_rpo_until_it_renews() {
    let mut bench = promised("c");
    let is_proven = |bench: &Bench| {
        FailoverEvidence::of(&bench.state, &service(), None).unwrap().promised_hard_rpo().is_some()
    };
    assert!(is_proven(&bench));
    bench.reopen("a");
    assert!(!is_proven(&bench));
    bench.tick();
    assert!(is_proven(&bench));
}

/// States with an ended hold, and with a promised and lifted RPO.
pub fn states() -> [(&'static str, crate::state::ReplicatedState); 2] {
    let (mut held, mut lifted) = (holding(&["b", "c"]), promised("c"));
    held.cut(&["a"], true, 5_000);
    lifted.cut(&["a", "b"], true, 60_000);
    lifted.vote("bob", VoteChoice::YesUnproven);
    while lifted.holder() == "a" {
        lifted.tick();
    }
    [("ended-hold", held.state), ("lifted-rpo", lifted.state)]
}

#[test]
fn the_request_proposes_the_witness_even_if_its_downstream_standby_has_replayed_more() {
    for (backlog_bytes, is_relayed) in [(0, false), (50, false), (50, true)] {
        let mut spec = spec(ReplicationMode::Quorum);
        for one in &mut spec.instances {
            one.locality.region = if one.name.as_str() == "a" { "eu" } else { "us" }.to_owned();
        }
        spec.policy.placement.sync_scope = SyncStandbyScope::Region;
        blocking(&mut spec.policy);
        let mut bench = Bench::established(spec);
        bench.promises.rpo = Some(RpoGuarantee { ms: 5_000, witnesses: [name("c")].into() });
        bench.run(500);
        bench.cut(&["a"], true, 0);
        for _ in 0..10_000 / TICK {
            bench.now += TICK;
            ["b", "c"].into_iter().for_each(|who| bench.report(who));
            let relay =
                WalReceiverStatus { upstream: Some(name("c")), is_streaming: true, silent_ms: 0 };
            bench.says("b", |seen| seen.receiver = is_relayed.then_some(relay));
            bench.says("c", |seen| seen.replay_lag_bytes = backlog_bytes);
            bench.decide_and_apply();
        }
        assert_eq!(bench.asked().candidate.as_str(), "c");
        assert!(bench.asked().question.to_string().contains("was enforcing its hard RPO against"));
    }
}
