//! Tests cross-region failovers, where the approval request precedes the fencing of the old
//! primary. Instances `a` and `b` in `eu` are unreachable, and only `c` in `us` remains.

use super::bench::*;
use super::regions::over_regions;
use crate::authz::{AccessRole, Principal};
use crate::command::{ExpiredSession, RoleCommand, SessionCommand, StateCommand};
use crate::id::Revision;
use crate::reply::Reply;
use crate::role::{CompletenessProof, FenceKind, FencingProof, RoleChangePhase};
use crate::spec::{FailoverScope, LossBound, Policy, ReplicationMode, SyncStandbyScope};
use crate::state::role::announcement;
use crate::state::role::approval_request::{ApprovalTerms, OverridableRule, VoteChoice};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::Approval;

pub const LIMIT_MS: u64 = 20_000;

pub fn limited(policy: &mut Policy) {
    policy.placement.hold_limit_ms = LIMIT_MS;
}

/// Why a command was refused; empty: it was not.
pub fn refusal(reply: Reply) -> String {
    match reply {
        Reply::Rejected(why) => why.to_string(),
        _ => String::new(),
    }
}

impl Bench {
    pub fn in_two_regions(change: impl FnOnce(&mut Policy)) -> Self {
        let mut spec = over_regions(SyncStandbyScope::Region);
        change(&mut spec.policy);
        Self::established(spec)
    }

    /// The same, three seconds after `eu` was cut off.
    pub fn without_eu(change: impl FnOnce(&mut Policy)) -> Self {
        let mut bench = Self::in_two_regions(change);
        bench.cut(&["a", "b"], true, 3_000);
        bench
    }

    pub fn cut(&mut self, which: &[&str], is_cut: bool, then_ms: u64) {
        for one in which {
            self.agents.get_mut(*one).unwrap().cut = is_cut;
        }
        self.run(then_ms);
    }

    pub fn asked(&self) -> &Approval {
        self.operation().approval.as_ref().unwrap_or_else(|| panic!("{:#?}", self.lines))
    }

    pub fn terms(&self) -> &ApprovalTerms {
        self.asked().terms.as_ref().unwrap()
    }

    pub fn vote(&mut self, person: &str, say: VoteChoice) -> String {
        self.vote_on(self.asked().id, person, say)
    }

    pub fn vote_on(&mut self, approval: Revision, person: &str, say: VoteChoice) -> String {
        let command = StateCommand::Role(
            service(),
            RoleCommand::CastVote { approval, say, reason: "so".into() },
        );
        refusal(self.apply_as(&Principal::new(AccessRole::Approver, person), command))
    }

    /// The operator ann asks for a failover to `c`.
    pub fn fail_over_cross_region(&mut self) {
        let to = ("operator".into(), Some(name("c")));
        let command = announcement::failover_command(
            &self.state,
            service(),
            to,
            self.role().epoch,
            "fire".into(),
        );
        assert_eq!(
            refusal(self.apply_as(&Principal::new(AccessRole::Operator, "ann"), command)),
            ""
        );
        self.run(200);
    }
}

#[test]
pub fn a_line_that_heals_withdraws_the_question_and_stops_no_primary() {
    let mut bench = Bench::without_eu(limited);
    let (id, epoch) = (bench.asked().id, bench.role().epoch);
    assert_eq!(bench.terms().overrides, [OverridableRule::LossBound, OverridableRule::Scope]);
    assert!(bench.asked().loss.ms > Some(LIMIT_MS - 500) && bench.terms().likely_ms < Some(1_000));
    bench.run(60_000);
    assert_eq!(bench.proposals(), ["PlanFailover", "RequestApproval"]);
    bench.cut(&["a", "b"], false, TICK);
    assert!(bench.vote_on(id, "bob", VoteChoice::YesUnproven).contains("has renewed its lease"));
    bench.quiesce();
    assert_eq!((bench.open(), bench.role().epoch), (vec!["a"], epoch));
}

#[test]
fn an_approval_after_ten_minutes_and_a_new_leader_still_counts() {
    let mut bench = Bench::without_eu(|_| {});
    let id = bench.asked().id;
    for _ in 0..10 {
        bench.agents.get_mut("c").unwrap().wal.end.0 += 1;
        bench.run(60_000);
        bench.roles = Default::default();
        bench.facts.clear();
    }
    assert_eq!(
        (bench.vote_on(id, "bob", VoteChoice::Yes).as_str(), bench.asked().loss.ms),
        ("", None)
    );
    bench.run(60_000);
    assert_eq!(
        (bench.holder(), bench.operation().phase),
        ("a", RoleChangePhase::Fence),
        "no proof has come"
    );
    assert_eq!(bench.vote_on(id, "bob", VoteChoice::YesUnproven), "");
    bench.run(500);
    assert_eq!((bench.open(), bench.operation().out), (vec!["c"], Some(FencingProof::Approved)));
}

#[test]
fn a_person_is_asked_first_only_if_something_can_be_lost() {
    let mut bench = Bench::in_two_regions(|_| {});
    bench.fail_over_cross_region();
    bench.quiesce();
    assert_eq!(
        (bench.holder(), bench.operation().complete),
        ("c", Some(CompletenessProof::Recruits))
    );

    let mut bench = Bench::without_eu(|_| {});
    bench.fail_over_cross_region();
    assert!(
        bench.role().fence.is_none()
            && bench.terms().overrides.contains(&OverridableRule::UnprovenFence)
    );
    assert_eq!(bench.vote("ann", VoteChoice::Yes), "");
    bench.run(500);
    assert_eq!(bench.open(), ["c"]);
}

#[test]
pub fn an_old_primary_that_returns_under_the_fence_goes_before_the_approved_loss() {
    let mut bench = Bench::without_eu(limited);
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(500);
    bench.cut(&["a"], false, 2_000);
    assert_eq!(
        (bench.holder(), bench.operation().complete),
        ("a", Some(CompletenessProof::LastHolder))
    );
}

#[test]
fn a_policy_that_allows_the_whole_hold_to_be_lost_needs_no_answer() {
    for (max_ms, holder) in [(LIMIT_MS + 2_000, "c"), (LIMIT_MS - 2_000, "a")] {
        let mut bench = Bench::without_eu(|policy| {
            limited(policy);
            policy.max_failover_scope = FailoverScope::Any;
            (policy.loss_bound.max_ms, policy.loss_bound.max_bytes) =
                (max_ms, LossBound::UNLIMITED_BYTES);
        });
        assert_eq!(bench.terms().goes_on_alone, holder == "c");
        bench.run(LIMIT_MS - 3_000);
        assert!(bench.role().fence.is_none(), "the line may still heal");
        bench.run(60_000);
        assert_eq!((bench.holder(), &bench.role().fence), (holder, &None));
    }
}

fn allows_the_hold(policy: &mut Policy) {
    limited(policy);
    policy.max_failover_scope = FailoverScope::Any;
    (policy.loss_bound.max_ms, policy.loss_bound.max_bytes) =
        (2 * LIMIT_MS, LossBound::UNLIMITED_BYTES);
}

#[test]
pub fn a_denial_holds_against_the_policy_until_the_primary_renews() {
    for (says, is_asked_again) in [
        (&[VoteChoice::No][..], true),
        (&[VoteChoice::Yes, VoteChoice::Withdraw, VoteChoice::No], false),
    ] {
        let mut bench = Bench::without_eu(allows_the_hold);
        assert_eq!(says.iter().map(|say| bench.vote("bob", *say)).collect::<String>(), "");
        if is_asked_again {
            bench.fail_over_cross_region();
        }
        bench.run(3 * LIMIT_MS);
        assert_eq!(bench.holder(), "a");
    }
    let mut bench = Bench::without_eu(allows_the_hold);
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    bench.cut(&["a", "b"], false, 3_000);
    bench.cut(&["a", "b"], true, 3 * LIMIT_MS);
    assert_eq!(bench.holder(), "c");
}

#[test]
fn an_operator_cannot_remove_the_denial_that_alone_stops_a_failover() {
    let mut bench = Bench::in_two_regions(allows_the_hold);
    bench.cut(&["a", "b"], true, 0);
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: Some(name("c")) });
    bench.run(3_000);
    assert!(bench.terms().goes_on_alone);
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    assert!(!bench.state.may_redirect_open_failover(&service(), None));
    bench.run(3 * LIMIT_MS);
    assert_eq!(bench.holder(), "a");
}

#[test]
fn a_failover_that_found_no_candidate_does_not_fence_the_primary_that_returns() {
    let mut bench = Bench::without_eu(|_| {});
    let epoch = bench.role().epoch;
    bench.cut(&["c"], true, 3_000);
    bench.fail_over_cross_region();
    bench.run(10_000);
    assert_eq!(bench.operation().phase, RoleChangePhase::GivenUp);
    bench.cut(&["a", "b", "c"], false, 5_000);
    assert_eq!((bench.open(), bench.role().epoch), (vec!["a"], epoch));
}

#[test]
fn the_policy_goes_past_no_wal_in_reach_and_no_question_about_another_instance() {
    let mut bench = Bench::without_eu(allows_the_hold);
    assert_eq!(
        [VoteChoice::Yes, VoteChoice::Withdraw, VoteChoice::No]
            .map(|say| bench.vote("bob", say))
            .concat(),
        ""
    );
    bench.run(2 * LIMIT_MS);
    let (b, c) = (name("b"), name("c"));
    for (subject, ahead, is_complete) in [(&c, 0, true), (&b, 0, false), (&c, 1, false)] {
        let mut role = bench.role().clone();
        let receipts = &mut role.fence.as_mut().unwrap().receipts;
        let mut other = receipts[&c].clone();
        other.position.as_mut().unwrap().end.0 += ahead;
        receipts.insert(name("d"), other);
        let denied = FailoverEvidence::of(&bench.state, &service(), None).unwrap();
        let case = FailoverEvidence {
            role: &role,
            approval_candidate: Some(subject),
            is_denied: false,
            ..denied
        };
        assert_eq!(
            case.completeness_proof(&c, case.max_data_loss(&c)).is_ok(),
            is_complete,
            "{subject} {ahead}"
        );
    }
}

#[test]
fn a_standby_that_died_with_the_primary_is_no_reason_for_a_fence() {
    let mut bench = Bench::in_two_regions(|_| {});
    bench.cut(&["a", "b"], true, 200);
    bench.says("b", |_| {});
    bench.run(3_000);
    assert_eq!(bench.proposals(), ["PlanFailover", "RequestApproval"]);
}

#[test]
fn cross_region_approval_is_requested_if_the_region_fails_during_the_fence() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let mut bench = Bench::in_two_regions(|policy| {
            if mode == ReplicationMode::Lease {
                *policy = Policy::default_for(mode)
            }
        });
        while bench.role().fence.is_none() {
            bench.cut(&["a"], true, TICK);
        }
        let session = bench.role().lease.as_ref().unwrap().session;
        bench.cut(&["b"], true, 4_000);
        let lapsed =
            vec![ExpiredSession { session, seen: bench.state.sessions()[&session].renewed }];
        bench.apply_as(
            &Principal::cluster_identity(),
            StateCommand::Session(SessionCommand::Expire { lapsed }),
        );
        bench.run(6_000);
        assert!(
            bench.holder() == "a"
                && bench.terms().overrides.contains(&OverridableRule::Scope)
                && !bench.asked().without_out
        );
        assert_eq!(
            bench.vote(
                "bob",
                if mode == ReplicationMode::Lease {
                    VoteChoice::Yes
                } else {
                    VoteChoice::YesUnproven
                }
            ),
            ""
        );
        bench.decide_for(&["c"], 1_000);
        assert_eq!(bench.holder(), "c", "{:#?}", bench.lines);
    }
}
