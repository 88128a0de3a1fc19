//! Tests which candidate an approval request proposes when a stale server returns first, or a
//! server returns without a replication position. The tests cover the rules for superseded approval
//! requests (H10), unknown replication positions (N15) and incomparable servers (N16).

use super::super::bench::*;
use super::super::cross_region::refusal;
use super::super::summaries::Watched;
use super::{Rig, declared};
use crate::authz::{AccessRole, Principal};
use crate::command::{ClusterCommand, RoleCommand, StateCommand};
use crate::id::{Incarnation, Nonce};
use crate::reply::Reply;
use crate::role::FenceKind;
use crate::spec::{EngineKind, OnLossBoundViolation, Policy, ReplicationMode};
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::{ENGINES_LEVEL, STRICT_EVIDENCE_LEVEL};

/// The file from which a server restarts.
#[derive(Clone, Copy, PartialEq)]
enum Disk {
    Snapshot,
    AppendOnly,
}

impl Rig {
    fn with(change: impl FnOnce(&mut Policy)) -> Self {
        let mut spec = declared(EngineKind::Driver);
        change(&mut spec.policy);
        Self::at_level(spec, STRICT_EVIDENCE_LEVEL)
    }

    fn power_off(&mut self, at: usize, disk: Disk) {
        self.save(at);
        self.hosts[at].snapshot.history.take_if(|_| disk == Disk::AppendOnly);
        self.hosts[at].cut_until = u64::MAX;
        self.crash(at);
    }

    fn power_on(&mut self, at: usize, then_ms: u64) {
        self.hosts[at].cut_until = 0;
        self.run(then_ms);
    }

    /// `a` and `c` fail. Their snapshots are beyond the loss bound by then.
    fn lose_the_rest(&mut self, disk: Disk) {
        let older = self.hosts[0].server.clone().unwrap().data;
        self.run(6_000);
        for at in [0, 2] {
            self.power_off(at, disk);
            if disk == Disk::Snapshot {
                self.hosts[at].snapshot = older.clone();
            }
        }
        self.run(5_000);
    }

    /// `b` fails first, and `c` and the primary `a` later. Then `b` returns, and is proposed.
    fn stale_one_returns(change: impl FnOnce(&mut Policy), disk: Disk) -> Self {
        let mut rig = Self::with(change);
        rig.power_off(1, disk);
        rig.run(6_000);
        rig.lose_the_rest(disk);
        rig.power_on(1, 0);
        rig.until(Self::asks);
        assert_eq!(rig.proposed(), "b");
        rig
    }

    fn proposed(&self) -> &str {
        self.bench.asked().candidate.as_str()
    }

    fn approve(&mut self) {
        assert_eq!(self.bench.vote("bob", VoteChoice::Yes), "");
        self.until(|it| it.writer().is_some());
        self.tick();
    }

    fn fail_over(&mut self, to: Option<&str>) -> String {
        let kind = FenceKind::Failover { verdict: "operator".into(), to: to.map(name) };
        let open =
            RoleCommand::OpenFence { kind, seen: self.bench.role().epoch, reason: "so".into() };
        let by = Principal::new(AccessRole::Operator, "ann");
        refusal(self.bench.apply_as(&by, StateCommand::Role(service(), open)))
    }

    /// All servers restart from append-only files, and the coordinators from a backup.
    fn restore(&mut self) {
        (0..3).for_each(|at| self.power_off(at, Disk::AppendOnly));
        self.restore_coordinators();
        (0..3).for_each(|at| self.power_on(at, 0));
        self.run(12_000);
    }

    fn restore_coordinators(&mut self) {
        let incarnation = Incarnation { counter: 2, id: 8 };
        let (reason, hold_ms) = ("restore".into(), Some(0));
        let restore = ClusterCommand::BeginIncarnation { incarnation, reason, hold_ms };
        self.bench.apply(StateCommand::Cluster(restore));
        self.bench.facts.clear();
        self.run(4_000);
    }
}

#[test]
pub fn a_server_with_more_data_replaces_an_open_a_denied_and_a_granted_request() {
    for (needed, say) in [(2, VoteChoice::Yes), (1, VoteChoice::No), (1, VoteChoice::Yes)] {
        let mut rig = Rig::stale_one_returns(|it| it.approvals.needed = needed, Disk::Snapshot);
        let first = rig.bench.asked().id;
        // The leader sees the vote only together with the receipt of the better server.
        rig.hosts[2].cut_until = 0;
        while !rig.bench.role().fence.as_ref().unwrap().receipts.contains_key(&name("c")) {
            rig.bench.now += TICK;
            rig.hosts[1..].iter_mut().for_each(|it| it.tick(&mut rig.bench, Vec::new(), false));
        }
        assert_eq!(rig.bench.vote("cy", say), "");
        rig.run(1_000);
        assert_eq!((rig.writer(), rig.proposed()), (None, "c"), "{:#?}", rig.bench.lines);
        assert!(rig.bench.terms().votes.is_empty() && rig.bench.asked().answer.is_none());
        assert!(
            rig.bench
                .vote_on(first, "dan", VoteChoice::Yes)
                .contains("the standby to promote is now c")
        );
    }
}

#[test]
fn a_request_survives_an_equal_server_a_restart_of_its_candidate_and_a_new_leader() {
    for disk in [Disk::Snapshot, Disk::AppendOnly] {
        let mut rig = Rig::stale_one_returns(|_| {}, disk);
        rig.power_on(0, 2_000);
        let asked = rig.bench.asked().clone();
        assert_eq!(asked.candidate, name("a"));
        rig.power_on(2, 2_000);
        rig.crash(0);
        rig.run(2_000);
        rig.bench.facts.clear();
        rig.bench.roles = Default::default();
        rig.run(20_000);
        assert_eq!(*rig.bench.asked(), asked, "{:#?}", rig.bench.lines);
    }
}

#[test]
fn a_server_with_more_data_replaces_a_request_from_before_the_fence() {
    let mut spec = declared(EngineKind::Driver);
    spec.instances[1..].iter_mut().for_each(|it| it.locality.region = "far".into());
    let mut rig = Rig::at_level(spec, STRICT_EVIDENCE_LEVEL);
    rig.power_off(1, Disk::AppendOnly);
    rig.lose_the_rest(Disk::AppendOnly);
    for (at, proposed) in [(1, "b"), (2, "c")] {
        rig.power_on(at, 5_000);
        assert_eq!((rig.proposed(), &rig.bench.role().fence), (proposed, &None));
    }
}

#[test]
pub fn a_request_is_replaced_and_says_so_when_its_candidate_restarts_empty() {
    let mut rig = Rig::stale_one_returns(|_| {}, Disk::Snapshot);
    rig.hosts[1].snapshot = Default::default();
    rig.crash(1);
    rig.run(2_000);
    assert!(rig.bench.asked().question.to_string().contains("b has no data"));
}

#[test]
pub fn servers_without_a_position_rank_by_what_the_coordinators_saw_last() {
    let mut rig = Rig::stale_one_returns(|_| {}, Disk::AppendOnly);
    for (at, why) in
        [(2, "c is unknown, but it was last seen"), (0, "a is unknown, but it was the")]
    {
        rig.power_on(at, 2_000);
        let question = rig.bench.asked().question.to_string();
        assert!(question.contains(why) && rig.writer().is_none(), "{question}");
    }
    rig.approve();
    assert_eq!((rig.writer(), rig.lost_count), (Some(0), 0));
}

#[test]
fn a_primary_without_a_position_outranks_only_a_standby_that_is_beyond_the_loss_bound() {
    for (lag_ms, next) in [(0, 1), (6_000, 0)] {
        let mut rig = Rig::with(|it| it.loss_bound.on_violation = OnLossBoundViolation::Accept);
        rig.starves = true;
        rig.run(lag_ms);
        rig.hosts[1..].iter_mut().for_each(|it| it.slow_until = rig.bench.now + 700);
        rig.power_off(0, Disk::AppendOnly);
        rig.power_on(0, 3_000);
        assert_eq!(rig.writer(), Some(next), "{:#?}", rig.bench.lines);
    }
}

#[test]
fn an_operator_chooses_another_candidate_or_repeats_a_denied_request() {
    let mut rig = Rig::stale_one_returns(|_| {}, Disk::AppendOnly);
    [0, 2].into_iter().for_each(|at| rig.power_on(at, 2_000));
    assert!(rig.fail_over(None).contains("in progress"));
    assert_eq!(rig.bench.vote("cy", VoteChoice::No), "");
    for (to, proposed) in [(None, "a"), (Some("c"), "c"), (Some("a"), "a")] {
        assert_eq!(rig.fail_over(to), "");
        rig.run(6_000);
        assert_eq!((rig.proposed(), &rig.bench.asked().answer), (proposed, &None));
    }
    rig.approve();
    assert_eq!((rig.writer(), rig.bench.operation().missed_goal()), (Some(0), None));
}

#[test]
pub fn after_a_restore_of_the_coordinators_unknown_positions_need_an_approval() {
    let mut rig = Rig::with(|_| {});
    rig.plan(2);
    rig.run(3_000);
    rig.power_off(0, Disk::AppendOnly);
    rig.run(3_000);
    rig.restore();
    assert_eq!((rig.writer(), rig.asks()), (None, true), "{:#?}", rig.bench.lines);
    assert_eq!(rig.proposed(), "c");
    rig.approve();
    assert_eq!((rig.writer(), rig.lost_count), (Some(2), 0));
}

#[test]
fn after_a_restore_empty_servers_and_a_removed_primary_need_an_approval() {
    for is_removed in [false, true] {
        let mut rig = Rig::with(|_| {});
        (0..3).for_each(|at| rig.power_off(at, Disk::Snapshot));
        rig.restore_coordinators();
        if is_removed {
            let mut spec = declared(EngineKind::Driver);
            spec.instances.remove(0);
            rig.bench.put(spec);
        } else {
            rig.hosts.iter_mut().for_each(|host| host.snapshot = Default::default());
            (0..3).for_each(|at| rig.crash(at));
        }
        (usize::from(is_removed)..3).for_each(|at| rig.power_on(at, 0));
        rig.run(12_000);
        assert_eq!((rig.writer(), rig.asks()), (None, true), "{:#?}", rig.bench.lines);
    }
}

#[test]
fn without_an_approval_request_only_the_policy_allows_such_a_first_grant() {
    for (level, on_violation, is_granted) in [
        (STRICT_EVIDENCE_LEVEL, OnLossBoundViolation::Accept, true),
        (STRICT_EVIDENCE_LEVEL, OnLossBoundViolation::Refuse, false),
        (ENGINES_LEVEL, OnLossBoundViolation::Accept, true),
        (ENGINES_LEVEL, OnLossBoundViolation::Ask, false),
    ] {
        let mut spec = declared(EngineKind::Driver);
        spec.policy.loss_bound.on_violation = on_violation;
        let mut rig = Rig::at_level(spec, level);
        rig.restore();
        let granted = (rig.writer().is_some(), rig.bench.role().holder.is_some());
        assert_eq!(granted, (is_granted, is_granted), "{:#?}", rig.bench.lines);
    }
}

#[test]
fn a_postgresql_standby_with_more_wal_replaces_a_candidate_that_does_not_fetch_it() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    bench.agents.get_mut("b").unwrap().starves = true;
    bench.run(5_000);
    bench.agents.get_mut("c").unwrap().starves = true;
    bench.run(5_000);
    bench.cut(&["a", "c"], true, 1_000);
    if bench.role().fence.is_none() {
        bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
    }
    bench.run(10_000);
    assert_eq!(bench.asked().candidate, name("b"));
    bench.cut(&["c"], false, 7_000);
    assert_eq!(bench.asked().candidate, name("c"), "{:#?}", bench.lines);
}

#[test]
fn the_advice_for_a_quarantined_instance_keeps_the_data_of_a_driver() {
    let mut rig = Rig::with(|_| {});
    let (reply, ..) = rig.bench.present("c", 3, Nonce(99));
    assert!(matches!(reply, Reply::StartQuarantined { .. }), "{reply:?}");
    rig.hosts[2].cut_until = u64::MAX;
    rig.run(4_000);
    let problems = Watched::settled(rig.bench).problems;
    let advice = Vec::from_iter(problems.iter().filter_map(|problem| problem.next.code()));
    assert!(advice.contains(&"next_reset_quarantined"), "{problems:?}");
}

#[test]
pub fn a_stopped_primary_that_the_restored_log_does_not_know_reports_its_position() {
    let mut rig = Rig::with(|_| {});
    let backup = rig.bench.state.clone();
    rig.plan(2);
    rig.run(3_000);
    assert_eq!(rig.writer(), Some(2));
    (0..3).for_each(|at| rig.power_off(at, Disk::AppendOnly));
    (rig.bench.state, rig.bench.roles) = (backup, Default::default());
    rig.bench.forget_epochs();
    rig.restore();
    assert!(rig.asks() || rig.writer() == Some(2), "{:#?}", rig.bench.lines);
    let records = format!("{:?}", rig.bench.state.recent_audit_log());
    assert!(records.contains("granted_first_after_restore"), "{records}");
}
