//! Tests whose approval counts, what an approval allows, and how long it remains valid.

use proptest::prelude::*;

use super::bench::*;
use super::cross_region::{limited, refusal};
use crate::authz::{AccessRole, Principal};
use crate::command::{Expect, RoleCommand, ServiceSpecCommand, StateCommand};
use crate::role::{DataLoss, FenceKind};
use crate::spec::ReplicationMode;
use crate::spec::{OnLossBoundViolation, Policy};
use crate::state::role::approval_request::VoteChoice;

fn two_of_three(policy: &mut Policy) {
    policy.approvals.needed = 2;
    policy.approvals.approvers = ["ann", "bob", "cy"].map(str::to_owned).into();
}

#[test]
pub fn two_of_three_approvers_decide_and_each_counts_once() {
    let mut bench = Bench::without_eu(two_of_three);
    assert!(
        bench.vote("eve", VoteChoice::No).contains("eve is not one of the service's approvers")
    );
    assert_eq!(
        bench.vote("bob", VoteChoice::Yes) + &bench.vote("bob", VoteChoice::YesUnproven),
        ""
    );
    assert!(bench.role().fence.is_none());
    assert_eq!(bench.vote("cy", VoteChoice::Yes), "");
    assert!(
        bench.vote("ann", VoteChoice::No).contains("has already granted this request"),
        "the log's order decides"
    );
    bench.run(5_000);
    assert_eq!(bench.holder(), "a", "only one of them has allowed an unproven fence");
    assert_eq!(bench.vote("cy", VoteChoice::YesUnproven), "");
    bench.run(500);
    assert!(bench.vote("cy", VoteChoice::Withdraw).contains("c has already been made primary"));
}

#[test]
fn with_an_explicit_fence_waiver_a_plain_approval_waits_for_the_proof() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.allow_loss();
    bench.cut(&["a", "b"], true, 40_000);
    let implicit = bench.asked().clone();
    assert!(implicit.without_out, "without the key, a plain approval waives the fence");

    let mut explicit = spec(ReplicationMode::Quorum);
    explicit.policy.approvals.explicit_fence_waiver = Some(true);
    bench.put(explicit);
    assert_ne!(bench.vote_on(implicit.id, "bob", VoteChoice::Yes), "", "the open request is void");
    bench.run(1_000);
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(5_000);
    assert_eq!(bench.holder(), "a");
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(1_000);
    assert_eq!(bench.holder(), "c");
}

#[test]
pub fn the_requester_cannot_approve_with_another_certificate() {
    let mut bench = Bench::without_eu(|policy| policy.approvals.two_person = true);
    bench.fail_over_cross_region();
    assert!(bench.vote("ann", VoteChoice::Yes).contains("cannot also approve it"));
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    bench.run(60_000);
    assert!(bench.vote("cy", VoteChoice::Yes).contains("bob has already denied this request"));
    bench.fail_over_cross_region();
    assert_eq!(bench.vote("cy", VoteChoice::Yes), "");
}

#[test]
fn the_person_who_turns_a_switchover_into_a_failover_is_its_requester() {
    let mut bench = Bench::in_two_regions(|policy| policy.approvals.two_person = true);
    bench.open_fence(FenceKind::Switchover { to: Some(name("c")) });
    let (fence, verdict, reason) = (bench.fence(), "operator".into(), "so".into());
    let take = StateCommand::Role(service(), RoleCommand::TakeOverFence { fence, verdict, reason });
    assert_eq!(refusal(bench.apply_as(&Principal::new(AccessRole::Operator, "cy"), take)), "");
    bench.cut(&["a", "b"], true, 5_000);
    assert!(bench.vote("cy", VoteChoice::Yes).contains("cannot also approve it"));
}

#[test]
fn fewer_standbys_for_a_commit_are_a_weaker_policy() {
    let one = Policy::default_for(crate::spec::ReplicationMode::Quorum);
    let two = Policy { sync_standbys: 2, min_sync_standbys: 2, ..one.clone() };
    assert_eq!(two.keys_weakened_by(&one), ["sync_standbys", "min_sync_standbys"]);
    assert!(one.keys_weakened_by(&two).is_empty());
}

#[test]
fn a_yes_that_is_withdrawn_before_the_proof_promotes_no_instance() {
    let mut bench = Bench::without_eu(limited);
    assert_eq!(bench.vote("bob", VoteChoice::Yes) + &bench.vote("bob", VoteChoice::Withdraw), "");
    bench.run(60_000);
    assert_eq!(bench.holder(), "a");
    assert_eq!(bench.vote("cy", VoteChoice::Yes), "");
    bench.run(500);
    assert_eq!(bench.holder(), "c");
}

#[test]
pub fn neither_an_answer_nor_a_grant_counts_after_the_expiry() {
    let mut bench = Bench::without_eu(|policy| policy.approvals.expire_ms = 10_000);
    let first = bench.asked().id;
    bench.now += 10_000;
    assert!(bench.vote("bob", VoteChoice::Yes).contains("the request has expired"));
    bench.run(1_000);
    assert!(bench.vote_on(first, "bob", VoteChoice::Yes).contains("has replaced it"));
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(1_000);
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.now += 10_000;
    let (fence, approval) = (bench.fence(), Some(bench.asked().id));
    let grant = StateCommand::Role(
        service(),
        RoleCommand::GrantRole {
            fence,
            candidate: name("c"),
            loss: DataLoss::default(),
            approval,
            slots: None,
        },
    );
    assert_ne!(refusal(bench.apply_as(&Principal::cluster_identity(), grant)), "");
}

#[test]
pub fn a_candidate_that_holds_less_than_was_shown_makes_the_approval_void() {
    let mut bench = Bench::without_eu(|_| {});
    let first = bench.asked().id;
    bench.agents.get_mut("c").unwrap().wal.end.0 -= 50;
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    bench.run(5_000);
    assert_eq!((bench.holder(), &bench.asked().answer), ("a", &None));
    assert!(bench.vote_on(first, "bob", VoteChoice::Yes).contains("c has less WAL than"));
}

#[test]
fn another_candidate_is_another_question() {
    let mut spec = spec(crate::spec::ReplicationMode::Quorum);
    spec.instances[0].locality.region = "eu".into();
    two_of_three(&mut spec.policy);
    let mut bench = Bench::established(spec);
    bench.cut(&["a"], true, 3_000);
    let first = bench.asked().id;
    assert_eq!(
        (bench.vote("bob", VoteChoice::Yes).as_str(), bench.asked().candidate.as_str()),
        ("", "b")
    );
    bench.cut(&["b"], true, 7_000);
    assert!(
        bench
            .vote_on(first, "cy", VoteChoice::Yes)
            .contains("the standby to promote is now c instead of b")
    );
    assert_eq!(bench.terms().votes, []);
    assert_eq!(bench.operation().kind.requested_candidate(), Some(&name("c")));
}

#[test]
pub fn one_person_cannot_weaken_a_policy_that_needs_two() {
    let changes: [fn(&mut Policy); 3] = [
        |policy| policy.loss_bound.max_ms = 1,
        |policy| policy.loss_bound.on_violation = OnLossBoundViolation::Accept,
        |policy| policy.approvals.two_person = false,
    ];
    for change in changes {
        let mut bench = Bench::in_two_regions(|policy| policy.approvals.two_person = true);
        let mut spec = Box::new(bench.state.services()[&service()].spec.clone());
        change(&mut spec.policy);
        let mut does = |person, command: &StateCommand| {
            refusal(bench.apply_as(&Principal::new(AccessRole::Admin, person), command.clone()))
        };
        let put = StateCommand::Spec(ServiceSpecCommand::Put {
            spec: spec.clone(),
            expect: Expect::Any,
            settings: None,
        });
        let allow = StateCommand::Spec(ServiceSpecCommand::AllowPolicy {
            spec: spec.clone(),
            reason: "so".into(),
        });
        assert_eq!(does("ann", &allow), "");
        assert!(does("ann", &put).contains("other than ann, and 0 of 1"));
        assert_eq!(does("bob", &allow), "");
        spec.policy.loss_bound.max_bytes = 9;
        assert!(
            does(
                "ann",
                &StateCommand::Spec(ServiceSpecCommand::Put {
                    spec,
                    expect: Expect::Any,
                    settings: None
                })
            )
            .contains("0 of 1")
        );
        assert_eq!(does("ann", &put), "");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn the_role_moves_exactly_when_two_named_approvers_allow_unproven_fencing(
        says in prop::collection::vec((
            prop::sample::select(vec!["ann", "bob", "cy", "eve"]),
            prop::sample::select(vec![
                VoteChoice::Yes,
                VoteChoice::YesUnproven,
                VoteChoice::YesUnproven,
                VoteChoice::Withdraw,
            ]),
        ), 0..12),
    ) {
        let (mut bench, mut last) = (Bench::without_eu(two_of_three), std::collections::BTreeMap::new());
        for (person, say) in says {
            if bench.vote(person, say).is_empty() && person != "eve" {
                last.insert(person, say);
            }
            bench.run(500);
            let allowed = last.values().filter(|say| **say == VoteChoice::YesUnproven).count() >= 2;
            prop_assert_eq!(bench.holder() == "c", allowed);
        }
    }
}
