//! Tests two ways to prove that an old primary has stopped: the expiry of its failsafe time limit,
//! and a fence hook.

use super::bench::*;
use super::cross_region::{LIMIT_MS, limited, refusal};
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ExpiredSession, Renewal, RenewalWithReport, RoleCommand, SessionCommand, StateCommand,
};
use crate::decide::RoleDecider;
use crate::id::{Nonce, RenewalNumber, SessionId};
use crate::role::{AgentStartReport, FencerGuarantee, FencingProof, PrimaryRenewalReport};
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::FEATURE_LEVEL;

#[test]
fn a_hold_lapses_after_its_limit_and_the_loss_is_the_one_that_was_shown() {
    let mut bench = Bench::without_eu(limited);
    let shown = bench.asked().loss;
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    let last = bench.state.holders()[&service()].renewal.clone().unwrap();
    for (seen, limit_ms) in
        [(RenewalNumber(last.number.0 - 1), LIMIT_MS), (last.number, LIMIT_MS - 1)]
    {
        let (fence, last) = (bench.fence(), ExpiredSession { session: last.session, seen });
        let early = StateCommand::Role(service(), RoleCommand::LapseHold { fence, last, limit_ms });
        assert!(
            refusal(bench.apply_as(&Principal::cluster_identity(), early))
                .contains("have not yet passed since the primary's last lease renewal")
        );
    }
    bench.run(LIMIT_MS - 2_000);
    assert_eq!(bench.holder(), "a", "the margins are not over");
    bench.run(1_000);
    let done = bench.operation();
    assert_eq!((bench.holder(), done.out, done.loss), ("c", Some(FencingProof::HoldLapsed), shown));
}

/// The agent of `a` starts again under this run of a fencer.
fn restart(bench: &mut Bench, run: u64) -> SessionId {
    let (by, nonce) = (Principal::new(AccessRole::Agent, "s/a"), Nonce(99));
    let open = StateCommand::Session(SessionCommand::Open {
        ttl_ms: 3_000,
        renew_interval_ms: 300,
        fence_budget_ms: 250,
        nonce,
        label: String::new(),
    });
    let session = SessionId(bench.apply_as(&by, open).revision().unwrap().0);
    let row = &bench.role().instances[&name("a")];
    let start = AgentStartReport {
        session,
        nonce,
        boot: row.boot,
        disk: row.disk,
        seen: row.directive.number(),
        data: row.data,
        fencer: FencerGuarantee::Armed,
        run: Nonce(run),
    };
    let start = StateCommand::Role(
        service(),
        RoleCommand::AcceptStart { instance: name("a"), start: Box::new(start), level: None },
    );
    assert_eq!(refusal(bench.apply_as(&by, start)), "");
    session
}

fn holder_after_a_long_cut(mut bench: Bench) -> String {
    bench.cut(&["a", "b"], true, 3_000);
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(3 * LIMIT_MS);
    bench.holder().to_owned()
}

#[test]
pub fn time_proves_nothing_of_an_agent_that_started_after_the_last_renewal() {
    let mut bench = Bench::in_two_regions(limited);
    restart(&mut bench, 0);
    assert_eq!(holder_after_a_long_cut(bench), "a");
}

#[test]
pub fn time_proves_nothing_if_an_earlier_fencer_had_no_limit() {
    for (earlier_ms, holder) in [(0, "a"), (LIMIT_MS, "c")] {
        let mut bench = Bench::in_two_regions(|policy| policy.placement.hold_limit_ms = earlier_ms);
        let (session, known_grant) = (restart(&mut bench, 7), bench.state.revision());
        let renewal = Renewal {
            session,
            nonce: Nonce(99),
            number: RenewalNumber(1),
            acked: RenewalNumber(0),
            known_grant,
        };
        let before = bench.state.holders()[&service()].renewal.as_ref().unwrap().report.clone();
        let report = Some(Box::new(PrimaryRenewalReport { hold_limit_ms: LIMIT_MS, ..before }));
        bench.apply_as(
            &Principal::cluster_identity(),
            StateCommand::from_renewals(&[RenewalWithReport { renewal, report }], FEATURE_LEVEL),
        );
        assert_eq!(holder_after_a_long_cut(bench), holder);
    }
}

#[test]
fn a_limit_that_would_prove_nothing_is_reported_before_a_cut() {
    let mut bench = Bench::in_two_regions(|_| {});
    restart(&mut bench, 7);
    let mut spec = bench.state.services()[&service()].spec.clone();
    limited(&mut spec.policy);
    bench.put(spec);
    bench.decide_for(&["a", "b", "c"], 500);
    assert!(
        bench.lines.iter().any(|it| it.contains("cannot rely on hold_limit_ms")),
        "{:#?}",
        bench.lines
    );
}

pub(super) fn with_a_running_hook() -> Bench {
    let mut bench = Bench::without_eu(|_| {});
    bench.roles = RoleDecider::with_fence_hook(Some(4_000));
    bench.run(30_000);
    assert_eq!(
        bench.proposals(),
        ["PlanFailover", "RequestApproval"],
        "no hook before the approval"
    );
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(500);
    assert_eq!(bench.proposals(), ["BeginHook"]);
    bench
}

#[test]
pub fn only_a_hook_that_verified_the_host_to_be_off_is_a_proof() {
    let mut bench = with_a_running_hook();
    for (is_off, out) in [(false, None), (true, Some(FencingProof::SwitchedOff))] {
        let call = bench.state.outs()[&service()].call.as_ref().unwrap().id;
        bench.apply_as(
            &Principal::cluster_identity(),
            StateCommand::Role(
                service(),
                RoleCommand::EndHook { call, is_off, detail: "so".into() },
            ),
        );
        bench.run(11_000);
        assert_eq!(bench.operation().out, out);
    }
}

#[test]
pub fn the_old_primary_gets_no_role_until_its_hook_has_ended() {
    let mut bench = with_a_running_hook();
    assert_eq!(bench.vote("bob", VoteChoice::Withdraw), "");
    bench.cut(&["a"], false, 7_000);
    assert!(bench.role().fence.is_some());
    bench.run(3_000);
    assert_eq!((bench.holder(), &bench.role().fence), ("a", &None));
}

#[test]
fn a_failover_with_receipts_calls_no_hook() {
    let mut bench = Bench::in_two_regions(limited);
    bench.roles = RoleDecider::with_fence_hook(Some(4_000));
    bench.cut(&["a"], true, 10_000);
    assert_eq!((bench.holder(), bench.state.outs().len()), ("b", 0));
}
