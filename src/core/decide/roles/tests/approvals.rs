//! Tests the approval requests for cutovers and for changes that weaken a policy, including their
//! conversion when the cluster reaches feature level 18.

use regent_formats::Format;

use super::bench::*;
use super::cutovers::{is_refused, restore};
use crate::authz::{AccessRole, Principal};
use crate::command::{ApprovalCommand, ClusterCommand, Expect, ServiceSpecCommand, StateCommand};
use crate::cutover::{CutoverMode, CutoverPhase};
use crate::id::Revision;
use crate::reply::Reply;
use crate::spec::{ApprovalPolicy, ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::cutover::CutoverTransition;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::APPROVALS_LEVEL;

const EXPIRE_MS: u64 = 20_000;

fn guarded() -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.approvals = ApprovalPolicy {
        needed: 2,
        two_person: true,
        expire_ms: EXPIRE_MS,
        ..ApprovalPolicy::default()
    };
    spec
}

fn weaker() -> Box<ServiceSpec> {
    let mut spec = guarded();
    spec.policy.approvals.needed = 1;
    Box::new(spec)
}

fn approver(name: &str) -> Principal {
    Principal::new(AccessRole::Approver, name)
}

impl Bench {
    fn restore_asks(level: u32) -> Self {
        let mut bench = Self::established_at(guarded(), level);
        bench.begin(restore(), CutoverMode::Whole);
        bench.go(5_000, |row| row.stage == CutoverPhase::Ask);
        bench
    }

    /// The kind, the id and the number of votes of each open request.
    fn open_requests(&self) -> Vec<(&'static str, Revision, usize)> {
        let open = self.state.approval_requests().filter(|it| it.is_open);
        open.map(|it| (it.kind, it.approval.id, it.approval.terms.as_ref().unwrap().votes.len()))
            .collect()
    }

    fn cast(&mut self, person: &str, approval: Revision, say: VoteChoice) -> Reply {
        let vote = ApprovalCommand::Vote { approval, say, reason: "read".into() };
        self.apply_as(&approver(person), StateCommand::Approval(service(), vote))
    }

    fn allow_weaker(&mut self, person: &str) {
        let allow = ServiceSpecCommand::AllowPolicy { spec: weaker(), reason: "read".into() };
        assert!(self.apply_as(&approver(person), StateCommand::Spec(allow)).revision().is_some());
    }

    fn apply_weaker(&mut self, person: &str) -> Reply {
        let put = ServiceSpecCommand::Put { spec: weaker(), expect: Expect::Any, settings: None };
        self.apply_as(&Principal::new(AccessRole::Operator, person), StateCommand::Spec(put))
    }

    pub(super) fn raise_level(&mut self) {
        self.apply(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel {
            to: APPROVALS_LEVEL,
        }));
    }
}

#[test]
fn the_request_of_a_restore_expires_and_is_asked_again_without_its_votes() {
    let mut bench = Bench::restore_asks(APPROVALS_LEVEL);
    let [("restore", first, 0)] = bench.open_requests()[..] else { panic!("no request") };
    bench.cast("bob", first, VoteChoice::Yes);
    bench.go(EXPIRE_MS + 1_000, |_| false);
    let [("restore", second, 0)] = bench.open_requests()[..] else { panic!("{:?}", bench.lines) };
    assert!(is_refused(&bench.cast("cy", first, VoteChoice::Yes), "the request has expired"));
    bench.cast("cy", second, VoteChoice::Yes);
    assert_eq!(bench.cutover().stage, CutoverPhase::Ask);
    bench.cast("bob", second, VoteChoice::Yes);
    bench.go(9_000, |row| !row.is_in_progress());
    assert_eq!((bench.given_up(), bench.cutover().stage), (String::new(), CutoverPhase::Swap));
}

#[test]
fn a_yes_that_expires_or_is_withdrawn_before_the_stop_stops_no_server() {
    for withdraws in [false, true] {
        let mut bench = Bench::restore_asks(APPROVALS_LEVEL);
        let id = bench.open_requests()[0].1;
        bench.cast("bob", id, VoteChoice::Yes);
        bench.cast("cy", id, VoteChoice::Yes);
        assert_eq!((bench.cutover().stage, bench.open_requests()), (CutoverPhase::Ready, vec![]));
        if withdraws {
            bench.cast("cy", id, VoteChoice::Withdraw);
        } else {
            bench.run(EXPIRE_MS + 1_000);
        }
        bench.go(3_000, |_| false);
        assert!(bench.cutover().stage == CutoverPhase::Ready && bench.serves());

        let id = bench.open_requests()[0].1;
        bench.cast("bob", id, VoteChoice::Yes);
        bench.cast("cy", id, VoteChoice::Yes);
        assert_eq!(bench.cutover().stage, CutoverPhase::Stop);
        assert!(is_refused(
            &bench.cast("cy", id, VoteChoice::Withdraw),
            "is not waiting for approval"
        ));
    }
}

#[test]
fn a_denial_aborts_the_restore() {
    let mut bench = Bench::restore_asks(APPROVALS_LEVEL);
    bench.cast("bob", bench.open_requests()[0].1, VoteChoice::No);
    assert_eq!(bench.given_up(), "approver/bob denied it: read");
    assert!(bench.open_requests().is_empty() && bench.serves());
}

#[test]
fn a_weaker_policy_is_a_request_that_names_its_values() {
    let mut bench = Bench::established(guarded());
    bench.allow_weaker("bob");
    let [("policy", id, 1)] = bench.open_requests()[..] else { panic!("no request") };
    let question = bench.state.approval_requests().next().unwrap().approval.question.to_string();
    assert_eq!(
        question,
        "allow this change to the service's declaration? approvals.needed from 2 to 1"
    );
    bench.run(EXPIRE_MS + 1_000);
    bench.cast("cy", id, VoteChoice::Yes);
    assert!(bench.open_requests().is_empty());
    assert!(is_refused(&bench.apply_weaker("cy"), "1 of 2"));
    bench.cast("dee", id, VoteChoice::Yes);
    assert!(bench.apply_weaker("cy").revision().is_some());
}

#[test]
fn a_denied_policy_cannot_be_applied_and_its_next_request_has_none_of_its_votes() {
    let mut bench = Bench::established(guarded());
    bench.allow_weaker("bob");
    let id = bench.open_requests()[0].1;
    bench.allow_weaker("cy");
    bench.cast("dee", id, VoteChoice::No);
    assert!(is_refused(&bench.apply_weaker("ann"), "0 of 2"));
    bench.allow_weaker("bob");
    assert!(matches!(bench.open_requests()[..], [("policy", next, 1)] if next > id));
}

#[test]
fn a_request_for_another_policy_names_the_one_that_it_replaces_and_takes_none_of_its_votes() {
    let mut bench = Bench::established(guarded());
    bench.allow_weaker("bob");
    let first = bench.open_requests()[0].1;
    let mut spec = weaker();
    spec.policy.approvals.two_person = false;
    bench.apply_as(
        &approver("cy"),
        StateCommand::Spec(ServiceSpecCommand::AllowPolicy { spec, reason: "so".into() }),
    );
    assert!(is_refused(
        &bench.cast("dee", first, VoteChoice::Yes),
        "approver/cy has requested a different change"
    ));
    let [("policy", second, 1)] = bench.open_requests()[..] else { panic!("no request") };
    bench.cast("cy", second, VoteChoice::Withdraw);
    assert!(bench.open_requests().is_empty());
    assert!(is_refused(
        &bench.cast("dee", second, VoteChoice::Yes),
        "has withdrawn their approval"
    ));
}

fn with_yeses_below_the_level() -> Bench {
    let mut bench = Bench::restore_asks(APPROVALS_LEVEL - 1);
    let approve = CutoverTransition::Approve { id: bench.cutover().id, reason: "read".into() };
    bench.change(&approver("bob"), approve);
    bench.allow_weaker("bob");
    bench
}

#[test]
fn yeses_from_below_the_level_count_after_it_has_risen() {
    let mut bench = with_yeses_below_the_level();
    let cutover = bench.cutover().id;
    assert_eq!(bench.open_requests(), [("restore", cutover, 1)]);
    bench.raise_level();
    let policy = bench.state.revision();
    assert_eq!(bench.open_requests(), [("restore", cutover, 1), ("policy", policy, 1)]);
    bench.cast("cy", cutover, VoteChoice::Yes);
    bench.go(9_000, |row| !row.is_in_progress());
    assert_eq!((bench.given_up(), bench.cutover().stage), (String::new(), CutoverPhase::Swap));
    bench.cast("cy", policy, VoteChoice::Yes);
    assert!(bench.apply_weaker("ann").revision().is_some());
}

/// One replica holds codes, the other one has read their sentences from a snapshot.
#[test]
fn replicas_with_and_without_a_snapshot_are_byte_equal_after_the_level_has_risen() {
    let (mut one, mut other) = (with_yeses_below_the_level(), with_yeses_below_the_level());
    other.state = ReplicatedState::decode_snapshot(&other.state.encode_snapshot()).unwrap();
    let has_codes = |bench: &Bench| {
        bench.state.recent_audit_log().records().any(|it| it.outcome.code().is_some())
    };
    assert!(has_codes(&one) && !has_codes(&other));
    for bench in [&mut one, &mut other] {
        bench.raise_level();
        bench.cast("cy", bench.cutover().id, VoteChoice::No);
    }
    assert!(one.state.encode_snapshot() == other.state.encode_snapshot());
}

/// serde makes no value for these parts of a snapshot.
#[test]
fn formats_of_records_requests_and_reasons_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::restore_asks(APPROVALS_LEVEL);
    bench.cast("bob", bench.open_requests()[0].1, VoteChoice::Yes);
    bench.allow_weaker("bob");
    bench.switchover(Some("b"));
    bench.run(2_000);
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-records",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("records", bench.state)]);
}
