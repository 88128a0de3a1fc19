//! Tests how the next candidate is evaluated when a newly chosen primary fails before it has
//! replicated anything to its synchronous standbys.

use super::bench::*;
use crate::command::{RoleCommand, StateCommand};
use crate::reply::Reply;
use crate::role::{CompletenessProof, DataLoss, FenceAckKind, FenceKind, FencingProof};
use crate::spec::{OnLossBoundViolation, ReplicationMode};
use crate::state::role::grant_checks::FailoverEvidence;

fn failing() -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.loss_bound.on_violation = OnLossBoundViolation::Ask;
    let mut bench = Bench::established(spec);
    fail(&mut bench);
    bench
}

fn fail(bench: &mut Bench) {
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
}

fn approve(bench: &mut Bench) {
    let approval = bench.operation().approval.as_ref().unwrap().id;
    let (service, reason) = (service(), "yes".to_owned());
    let reply = bench.apply(StateCommand::Role(
        service,
        RoleCommand::AnswerApproval { approval, granted: true, reason: reason.into() },
    ));
    assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
}

/// `b` has been granted, although `a` may still run.
pub(super) fn after_a_waiver() -> Bench {
    let mut bench = failing();
    bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    bench.decide_for(&["b"], 3_000);
    approve(&mut bench);
    bench.decide_for(&["b"], TICK);
    assert_eq!((bench.holder(), bench.operation().out), ("b", Some(FencingProof::Approved)));
    bench
}

#[test]
fn only_the_original_host_of_a_waived_primary_proves_in_the_next_failover_that_it_has_stopped() {
    for is_replaced in [false, true] {
        let mut bench = after_a_waiver();
        if is_replaced {
            let replace =
                RoleCommand::ReplaceInstance { instance: name("a"), reason: "lost".into() };
            bench.apply(StateCommand::Role(service(), replace));
            bench.agents.get_mut("a").unwrap().state_file.disk = 11;
            bench.open_again("a", 0, None);
        }
        fail(&mut bench);
        bench.receipt("a", FenceAckKind::Detached, None, true);
        let out =
            FailoverEvidence::of(&bench.state, &service(), None).unwrap().fencing_proof(&name("c"));
        assert_eq!(out.is_ok(), !is_replaced, "{out:?}");
    }
}

#[test]
fn the_next_candidate_needs_approval_too_and_the_request_lists_outstanding_risks() {
    let mut bench = after_a_waiver();
    fail(&mut bench);
    bench.receipt("c", FenceAckKind::Recruited, Some(80_000), true);
    bench.decide_for(&["c"], 3_000);
    let asked = bench.operation().approval.clone().unwrap();
    assert_eq!((asked.candidate.as_str(), asked.loss), ("c", DataLoss::default()));
    assert!(asked.without_out, "the approval of b is none of c: a may still run");
    assert!(asked.question.contains("b was granted with a loss"), "{}", asked.question);
    approve(&mut bench);
    bench.decide_for(&["c"], TICK);
    assert_eq!(
        (bench.holder(), bench.operation().complete),
        ("c", Some(CompletenessProof::Approved))
    );
}

#[test]
fn the_primary_before_comes_back_without_a_question_if_its_heir_never_acted() {
    let mut bench = failing();
    bench.receipt("b", FenceAckKind::Recruited, Some(90_000), true);
    bench.receipt("c", FenceAckKind::Recruited, Some(80_000), true);
    bench.decide_for(&["b", "c"], TICK);
    assert_eq!(bench.holder(), "b");

    fail(&mut bench);
    bench.receipt("a", FenceAckKind::Recruited, Some(100_000), true);
    // Until c is silent, it is waited for as a standby.
    bench.decide_for(&["a"], 700);
    let operation = bench.operation();
    assert_eq!((bench.holder(), operation.complete), ("a", Some(CompletenessProof::LastHolder)));
    assert_eq!(operation.loss, DataLoss::ZERO);
}
