//! Tests the handover of a partition between the two halves of an active-active pair. The owner
//! changes only after the current primaries of both halves have acknowledged the current handover
//! request.

use super::bench::{Bench, EU, US, agent, done, refused, site, unchanged};
use crate::command::{DataVerificationCommand, StateCommand};
use crate::decide::pairs::PairDecider;
use crate::role::FenceKind;
use crate::site::{
    PairSide, SiteReplicationState, SiteReport, SiteReportItem, SiteTask, SubscriptionState,
};
use crate::state::pair::PairChange;
use crate::state::pair::row::PartitionHandoverStage;
use crate::verify::{DatabaseAspect, Difference, VerifyEffort, VerifyFindings, VerifyProgress};

/// The leader's own 3 s, with `drain_ms` and `routers_ms` of the bench.
const STAGE_MS: u64 = 3_700;

#[track_caller]
fn is_given_up(bench: &Bench, words: &str) {
    let stage = &bench.pair().hand_over.as_ref().unwrap().stage;
    assert!(
        matches!(stage, PartitionHandoverStage::GivenUp(why) if why.contains(words)),
        "{stage:?}"
    );
    assert_eq!((bench.open(EU), bench.open(US)), (vec!["emea".into()], vec!["amer".into()]));
}

#[test]
fn the_owner_writes_on_until_it_is_ready() {
    let mut bench = Bench::steady();
    done(bench.ask_to_move("emea", US));
    assert_eq!(bench.order(EU).task, SiteTask::Check { value: 1, drain_ms: 500 });
    assert_eq!(bench.open(EU), ["emea"]);
    unchanged(bench.report(US, SiteReportItem::Ready));
    done(bench.report(EU, SiteReportItem::Ready));
    assert_eq!(bench.order(EU).task, SiteTask::Shut { value: 1, drain_ms: 500, routers_ms: 200 });
    assert_eq!(bench.order(US).task, SiteTask::Hold);
    assert!(bench.open(EU).is_empty());
}

#[test]
fn one_receipt_assigns_nothing_and_the_second_one_assigns_under_a_new_epoch() {
    let (shut, holds) = ((EU, SiteReportItem::Shut), (US, SiteReportItem::Holds));
    for [first, second] in [[shut.clone(), holds.clone()], [holds, shut]] {
        let mut bench = Bench::shutting();
        let barrier = bench.pair().epoch;
        done(bench.report(first.0, first.1.clone()));
        unchanged(bench.report(first.0, first.1));
        assert_eq!((bench.owner("emea"), bench.open(US)), (EU, vec!["amer".into()]));
        done(bench.report(second.0, second.1));
        assert_eq!(bench.open(US), ["emea", "amer"]);
        assert_eq!(bench.order(US).gates[0].barrier, barrier);
        assert!(bench.open(EU).is_empty() && bench.pair().grants["emea"].epoch > barrier);
    }
}

#[test]
fn a_site_cannot_give_the_receipt_of_the_other_one() {
    let mut bench = Bench::shutting();
    unchanged(bench.report(US, SiteReportItem::Shut));
    unchanged(bench.report(EU, SiteReportItem::Holds));
}

#[test]
fn a_receipt_for_an_old_order_does_not_count_for_the_next_hand_over() {
    let mut bench = Bench::shutting();
    let late = bench.answer(EU, SiteReportItem::Shut);
    done(bench.report(US, SiteReportItem::Refused("no subscription".into())));
    done(bench.report(EU, SiteReportItem::Confirmed));
    done(bench.ask_to_move("emea", US));
    done(bench.report(EU, SiteReportItem::Ready));
    done(bench.report(US, SiteReportItem::Holds));
    unchanged(bench.send(EU, "a", late));
    assert_eq!(bench.owner("emea"), EU);
}

#[test]
fn a_receipt_of_a_standby_or_of_a_person_is_refused() {
    let mut bench = Bench::shutting();
    done(bench.report(US, SiteReportItem::Holds));
    let shut = bench.answer(EU, SiteReportItem::Shut);
    refused(bench.send(EU, "b", shut.clone()), "is not the primary");
    refused(bench.change(PairChange::Report(shut)), "is not the primary");
    assert_eq!(bench.owner("emea"), EU);
}

#[test]
fn a_role_change_in_either_site_voids_the_receipt_that_is_there() {
    for changes in PairSide::BOTH {
        let mut bench = Bench::shutting();
        done(bench.report(EU, SiteReportItem::Shut));
        bench.fail_over(changes);
        done(bench.report(US, SiteReportItem::Holds));
        is_given_up(&bench, &format!("the primary of {} changes", site(changes)));
    }
}

#[test]
fn a_receipt_of_the_former_primary_is_refused_under_either_epoch() {
    let mut bench = Bench::shutting();
    let late = bench.answer(US, SiteReportItem::Holds);
    bench.fail_over(US);
    refused(bench.send(US, "a", late.clone()), "is not the primary");
    let role = bench.role(US).epoch;
    refused(bench.send(US, "a", SiteReport { role, ..late }), "is not the primary");
}

#[test]
fn the_owner_opens_again_under_a_new_epoch_when_a_hand_over_is_refused() {
    let mut bench = Bench::shutting();
    let barrier = bench.pair().epoch;
    done(bench.report(EU, SiteReportItem::Refused("a prepared transaction".into())));
    is_given_up(&bench, "a prepared transaction");
    assert!(bench.pair().grants["emea"].epoch > barrier);
    refused(bench.ask_to_move("emea", US), "is not accepting writes for it yet");
}

#[test]
fn no_hand_over_opens_until_each_site_hears_the_present_primary_of_the_other() {
    let mut bench = Bench::steady();
    bench.fail_over(EU);
    refused(bench.ask_to_move("emea", US), "eu is not connected to the primary of us");
    bench.flows(EU);
    refused(bench.ask_to_move("emea", US), "us is not connected to the primary of eu");
    done(bench.report(
        US,
        SiteReportItem::Stream(SiteReplicationState::Stalled {
            heartbeat: None,
            why: "a lock".into(),
        }),
    ));
    refused(bench.ask_to_move("emea", US), "a lock");
    bench.flows(US);
    done(bench.ask_to_move("emea", US));
    refused(bench.ask_to_move("amer", EU), "emea is being handed over");
}

#[test]
fn a_move_to_the_owner_changes_nothing() {
    unchanged(Bench::steady().ask_to_move("emea", EU));
}

#[test]
fn a_broken_stream_ends_the_hand_over_and_orders_a_refill_of_the_foreign_partitions() {
    for both in [false, true] {
        let mut bench = Bench::shutting();
        done(bench.report(US, SiteReportItem::Broken { why: "no slot".into(), both }));
        is_given_up(&bench, "must be refilled");
        refused(bench.ask_to_move("emea", US), "has not finished loading the other site's data");
        assert_eq!(bench.refill(US), Some(vec![1]));
        assert_eq!(matches!(bench.order(EU).subscription, SubscriptionState::Refill { .. }), both);
    }
}

#[test]
fn the_leader_gives_each_stage_its_own_time_and_then_gives_the_hand_over_up() {
    let mut bench = Bench::steady();
    done(bench.ask_to_move("emea", US));
    assert_eq!((bench.lead_after(0), bench.lead_after(STAGE_MS - 1)), (0, 0));
    done(bench.report(EU, SiteReportItem::Ready));
    assert_eq!(
        (bench.lead_after(1), bench.lead_after(STAGE_MS - 1), bench.lead_after(1)),
        (0, 0, 1)
    );
    is_given_up(&bench, "has not answered");
}

#[test]
fn a_new_leader_waits_anew() {
    let mut bench = Bench::shutting();
    assert_eq!((bench.lead_after(0), bench.lead_after(STAGE_MS - 1)), (0, 0));
    bench.leader = PairDecider::default();
    assert_eq!((bench.lead_after(1), bench.lead_after(STAGE_MS)), (0, 1));
}

#[test]
fn the_leader_gives_a_hand_over_up_as_soon_as_a_site_is_fenced() {
    let mut bench = Bench::shutting();
    bench.open_fence(US, FenceKind::Switchover { to: None });
    assert_eq!(bench.lead_after(0), 1);
    is_given_up(&bench, "the primary of us changes");
}

#[test]
fn below_the_level_of_operations_only_the_cluster_gives_a_hand_over_up() {
    let mut bench = Bench::steady_at(crate::state::version::OPERATIONS_LEVEL - 1);
    done(bench.ask_to_move("emea", US));
    let hand_over = bench.pair().handover_in_progress().unwrap().id;
    refused(bench.change(PairChange::GiveUp { hand_over, reason: "a test".into() }), "");
    assert!(bench.pair().handover_in_progress().is_some());
}

#[test]
fn the_record_of_a_hand_over_has_its_requester_and_an_operator_can_abort_it() {
    let mut bench = Bench::shutting();
    let (key, record) = bench.state.operation_records().last_key_value().unwrap();
    assert_eq!((record.kind.as_str(), record.stage()), ("hand-over", "shuts"));
    assert!(!record.by.is_empty() && !record.reason.is_empty(), "{record:?}");
    let abort = bench.state.abort_command(key.clone(), record.family, "too slow".into()).unwrap();
    done(bench.apply_as(&super::bench::person("ann"), abort));
    is_given_up(&bench, "too slow");
    assert_eq!(bench.state.operation_records().values().last().unwrap().stage(), "given-up");
}

#[test]
fn a_known_difference_of_rows_refuses_a_hand_over_until_a_verification_finds_none() {
    let mut bench = Bench::steady();
    bench.state.state_agent_levels(&site(EU));
    for (aspects, is_refused) in
        [(&[DatabaseAspect::Rights][..], false), (&[DatabaseAspect::Rows], true), (&[], false)]
    {
        let (pair, effort) = (bench.pair().spec.name.clone(), VerifyEffort::default());
        done(bench.apply(StateCommand::Verify(
            pair.clone(),
            DataVerificationCommand::Begin { effort, reason: "why".into() },
        )));
        let one = |aspect: &DatabaseAspect| Difference {
            at: site(US).to_string(),
            aspect: *aspect,
            object: "app: public.t".into(),
            detail: String::new(),
        };
        let findings = VerifyFindings {
            differences: aspects.iter().map(one).collect(),
            ..VerifyFindings::default()
        };
        let row = bench.state.verifications()[&pair].clone();
        let report = DataVerificationCommand::Report {
            id: row.id,
            headway: Box::new(VerifyProgress::Done(findings)),
        };
        done(
            bench.apply_as(
                &agent(EU, row.runner.as_str()),
                StateCommand::Verify(pair.clone(), report),
            ),
        );
        assert_eq!(bench.state.pair_data_difference(&pair).is_some(), is_refused);
        if is_refused {
            refused(bench.ask_to_move("emea", US), "the sites differ in app: public.t");
        }
    }
    done(bench.ask_to_move("emea", US));
}
