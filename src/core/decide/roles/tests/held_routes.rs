//! Tests the failsafe write route rule (K9), which keeps the write route of a primary that has lost
//! contact only with the coordinators.

use super::bench::*;
use super::summaries::Watched;
use crate::authz::Principal;
use crate::command::{ExpiredSession, SessionCommand, StateCommand};
use crate::decide::failsafe_routes;
use crate::decide::summary::{HealthProblem, ProblemSeverity};
use crate::id::Nonce;
use crate::lease::{ClockMargins, CoordinatorLeaseTimers};
use crate::role::{FailsafeGuarantee, FenceKind};
use crate::route::table::{
    LeaseAdvertisability, ReadFitnessByInstance, ReceivedReadFitness, Routes,
};
use crate::spec::{OnCoordinatorLoss, ReplicationMode};

/// A leader that hears only the standbys, and another coordinator that asks it.
struct Cut {
    bench: Bench,
    clock: CoordinatorLeaseTimers,
}

impl Cut {
    /// The primary `a` has been silent for five seconds, and its lease has expired.
    fn new(mode: ReplicationMode, on_coordinator_loss: OnCoordinatorLoss) -> Self {
        let mut spec = spec(mode);
        spec.policy.on_coordinator_loss = on_coordinator_loss;
        let mut bench = Bench::established(spec);
        if (mode, on_coordinator_loss) == (ReplicationMode::Lease, OnCoordinatorLoss::Hold) {
            let witnesses = [name("b"), name("c")].into();
            bench.promises.hold = Some(FailsafeGuarantee { witnesses, run: Nonce(9) });
        }
        bench.run(1_000);
        let mut cut = Self { bench, clock: CoordinatorLeaseTimers::new(ClockMargins::PRODUCTION) };
        cut.flush(&["b", "c"], 5_000);
        let last = cut.bench.state.holders()[&service()].renewal.as_ref().unwrap();
        let lapsed = vec![ExpiredSession { session: last.session, seen: last.number }];
        let expire = StateCommand::Session(SessionCommand::Expire { lapsed });
        cut.bench.apply_as(&Principal::cluster_identity(), expire);
        assert!(cut.bench.role().lease.is_none() && cut.bench.role().fence.is_none());
        cut
    }

    /// Both standbys report a stream for `ms`, and those in `advancing` receive new WAL.
    fn flush(&mut self, advancing: &[&str], ms: u64) {
        for _ in 0..ms / TICK {
            for who in advancing {
                self.bench.says(who, |seen| seen.position.as_mut().unwrap().end.0 += 1);
            }
            self.bench.decide_for(&["b", "c"], TICK);
        }
    }

    /// A read index round that was sent `delay_ms` ago is answered now.
    fn ask(&mut self, delay_ms: u64) {
        let Bench { state, facts, now, .. } = &self.bench;
        let holds = failsafe_routes::confirmed_failsafe_routes(state, facts, at(*now));
        self.clock.record_failsafe_confirmations(at(now - delay_ms), holds);
    }

    /// Whether the coordinator names the primary `ms` from now, if it hears nothing more.
    fn has_route_after(&self, ms: u64) -> bool {
        let Bench { state, now, .. } = &self.bench;
        let role = self.bench.role();
        let is_held = self.clock.is_failsafe_confirmed(&service(), role.epoch, at(now + ms));
        let believes =
            |_| if is_held { LeaseAdvertisability::Held } else { LeaseAdvertisability::Over };
        let heard = ReceivedReadFitness { rows: &ReadFitnessByInstance::new(), settled: true };
        let (stamp, row) = ((state.incarnation(), state.revision()), &state.services()[&service()]);
        Routes::build(stamp, row, Some(role), None, heard, believes).write.primary().is_some()
    }

    fn problem(self) -> HealthProblem {
        Watched::settled(self.bench).problems.remove(0)
    }
}

#[test]
pub fn a_route_lasts_at_most_one_ttl_after_the_last_confirmation() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut cut = Cut::new(mode, OnCoordinatorLoss::Hold);
        assert!(!cut.has_route_after(0));
        cut.bench.now += 1_000;
        cut.ask(0);
        assert!(cut.has_route_after(1_800) && !cut.has_route_after(2_000), "{mode:?}");
    }
}

#[test]
fn a_late_answer_counts_from_its_request_and_a_new_leader_takes_nothing_back() {
    let mut cut = Cut::new(ReplicationMode::Quorum, OnCoordinatorLoss::Hold);
    cut.ask(2_000);
    cut.bench.facts.clear();
    cut.ask(0);
    assert!(cut.has_route_after(900) && !cut.has_route_after(1_000));
    cut.clock.restart_timers(at(cut.bench.now));
    assert!(!cut.has_route_after(0), "C9: the clock was wrong");
}

#[test]
pub fn a_fence_ends_the_confirmations_at_once() {
    let mut cut = Cut::new(ReplicationMode::Quorum, OnCoordinatorLoss::Hold);
    cut.ask(0);
    cut.bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    assert!(!cut.has_route_after(0));
    let Bench { state, facts, now, .. } = &cut.bench;
    assert_eq!(failsafe_routes::confirmed_failsafe_routes(state, facts, at(*now)), []);
}

#[test]
pub fn in_lease_mode_each_witness_must_flush_new_wal() {
    let mut cut = Cut::new(ReplicationMode::Lease, OnCoordinatorLoss::Hold);
    cut.flush(&["b"], 3_000);
    cut.ask(0);
    assert!(!cut.has_route_after(0), "the receipt of c would end the hold at once");
}

#[test]
fn in_quorum_mode_as_many_standbys_must_confirm_as_a_commit_needs() {
    for (silent, has_route) in [(&["b"][..], true), (&["b", "c"], false)] {
        let mut cut = Cut::new(ReplicationMode::Quorum, OnCoordinatorLoss::Hold);
        for who in silent {
            cut.bench.says(who, |seen| seen.receiver = None);
        }
        cut.ask(0);
        assert_eq!(cut.has_route_after(0), has_route);
    }
}

#[test]
fn a_primary_that_stops_with_its_lease_keeps_no_route() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut cut = Cut::new(mode, OnCoordinatorLoss::Stop);
        cut.ask(0);
        assert!(!cut.has_route_after(0));
        assert_eq!(cut.problem().what.code(), Some("health_route_not_held"));
    }
}

#[test]
fn status_says_whether_the_route_is_kept_and_how_to_get_it_back() {
    let kept = Cut::new(ReplicationMode::Lease, OnCoordinatorLoss::Hold).problem();
    assert_eq!(kept.what.code(), Some("health_route_kept"));
    let mut cut = Cut::new(ReplicationMode::Lease, OnCoordinatorLoss::Hold);
    cut.flush(&[], 3_000);
    let gone = cut.problem();
    assert_eq!(
        (gone.what.code(), gone.severity),
        (Some("health_route_gone"), ProblemSeverity::Critical)
    );
    assert!(gone.next.to_string().contains("regent failover s"), "{}", gone.next);
}
