//! Tests the takeover after `eu`, one half of an active-active pair, is lost. The tests cover the
//! approval request, its loss bound, the votes, the fencing proof, the survivor's durable promise
//! and the return of `eu`.

use super::bench::{
    Bench, EU, HEARD, HOLD_MS, INSTANCES, US, done, person, refused, service, site, unchanged,
};
use super::roles::BOOT;
use crate::authz::Principal;
use crate::command::{Expect, RoleCommand, ServiceCommand, StateCommand};
use crate::lease::ClockMargins;
use crate::reply::Reply;
use crate::role::{FenceKind, LeaseHolderInstant, MachineBoot};
use crate::site::{
    LostTransactionExport, PairSide, SiteHeartbeat, SiteRecordedState, SiteReplicationState,
    SiteReportItem, SiteTask, SubscriptionState,
};
use crate::state::pair::PairChange;
use crate::state::pair::row::{SiteTakeoverStage, Takeover};
use crate::state::role::approval_request::VoteChoice;

/// The newest beat that `us` has. The last renewal of `eu` is 400 ms younger.
const HEARTBEAT: SiteHeartbeat = SiteHeartbeat { boot: BOOT, at: LeaseHolderInstant(600_000) };

impl Bench {
    fn stalls(&mut self, heartbeat: Option<SiteHeartbeat>) {
        done(self.report(
            US,
            SiteReportItem::Stream(SiteReplicationState::Stalled {
                heartbeat,
                why: "no beat".into(),
            }),
        ));
    }

    fn ask(&mut self) -> Reply {
        self.change(PairChange::Ask { lost: site(EU), reason: "it burns".into() })
    }

    fn takeover(&self) -> Takeover {
        self.pair().takeover.clone().unwrap()
    }

    pub fn vote(&mut self, by: &str, say: VoteChoice) -> Reply {
        let question = self.takeover().asked.id;
        self.change_as(&person(by), PairChange::Vote { question, say, reason: "a test".into() })
    }

    /// `eu` is silent, and the leader has asked people.
    pub fn asked(mut self) -> Self {
        self.expire(EU);
        self.stalls(Some(HEARTBEAT));
        assert_eq!((self.lead_after(0), self.lead_after(2_999), self.lead_after(1)), (0, 0, 1));
        self
    }

    pub fn promise_detach(&mut self) -> Reply {
        self.report(US, SiteReportItem::DetachPromised { heard: HEARD, heartbeat: Some(HEARTBEAT) })
    }
}

fn fenced() -> Bench {
    let mut bench = Bench::steady().asked();
    done(bench.vote("ann", VoteChoice::Yes));
    bench
}

fn taken() -> Bench {
    let mut bench = fenced();
    bench.lapse_hold(EU);
    assert_eq!(bench.lead_after(0), 1);
    done(bench.promise_detach());
    bench
}

fn with_two_approvers() -> Bench {
    let (mut bench, mut spec) = (Bench::steady(), service("eu"));
    (spec.policy.approvals.needed, spec.policy.approvals.two_person) = (2, true);
    done(bench.put(spec));
    bench
}

#[test]
fn the_leader_asks_about_a_silent_site_and_moves_nothing_by_itself() {
    let mut bench = Bench::steady().asked();
    assert!(bench.takeover().is_automatic());
    assert_eq!((bench.lead_after(60_000), bench.takeover().stage), (0, SiteTakeoverStage::Asked));
    assert_eq!(bench.open(EU), ["emea"]);
}

#[test]
fn the_failover_that_ends_a_takeover_records_the_loss_of_the_takeover() {
    let mut bench = taken();
    let loss = |bench: &Bench| bench.state.role_operations_of(&site(EU)).last().unwrap().1.loss;
    bench.fail_over(EU);
    assert_eq!(loss(&bench), bench.takeover().asked.loss);
}

#[test]
fn a_request_says_that_a_paused_site_could_still_fail_over() {
    let mut bench = Bench::steady();
    let pause = RoleCommand::SetPause { paused: true, reason: "work".into() };
    done(bench.apply(StateCommand::Role(site(EU), pause)));
    let question = |bench: Bench| bench.asked().takeover().asked.question.to_string();
    assert!(question(bench).contains("regent status eu"));
    assert!(!question(Bench::steady()).contains("regent status eu"));
}

#[test]
fn the_leader_leaves_a_site_alone_that_has_a_lease_or_still_sends_changes() {
    let (mut stalled, mut lapsed) = (Bench::steady(), Bench::steady());
    stalled.stalls(Some(HEARTBEAT));
    lapsed.expire(EU);
    for mut bench in [stalled, lapsed] {
        assert_eq!((bench.lead_after(0), bench.lead_after(60_000)), (0, 0));
    }
}

#[test]
fn the_loss_bound_spans_from_the_newest_heartbeat_to_the_end_of_failsafe_mode() {
    let bound_ms = 400 + ClockMargins::PRODUCTION.shortened_ttl(HOLD_MS).0.div_ceil(1_000);
    assert_eq!(Bench::steady().asked().takeover().asked.loss.ms, Some(bound_ms));
}

#[test]
fn the_loss_is_unbounded_without_a_heartbeat_of_this_boot_or_while_the_primary_renews() {
    let of_before = SiteHeartbeat { boot: MachineBoot(1), ..HEARTBEAT };
    for (site_heartbeat, is_lapsed) in
        [(None, true), (Some(of_before), true), (Some(HEARTBEAT), false)]
    {
        let mut bench = Bench::steady();
        bench.stalls(site_heartbeat);
        if is_lapsed {
            bench.expire(EU);
        }
        done(bench.ask());
        assert_eq!(bench.takeover().asked.loss.ms, None);
    }
}

#[test]
fn no_approval_is_requested_unless_the_other_site_is_complete_and_has_a_primary() {
    let mut bench = Bench::steady();
    bench.expire(US);
    refused(bench.ask(), "us has no primary");
    let mut bench = Bench::surveying();
    done(bench.report(US, SiteReportItem::Inventoried(SiteRecordedState::default())));
    refused(bench.ask(), "us does not have a complete copy");
}

#[test]
fn a_renewal_outdates_the_question_and_the_leader_withdraws_it() {
    let mut bench = Bench::steady().asked();
    bench.start(EU, "a");
    assert!(bench.renew(EU));
    refused(bench.vote("ann", VoteChoice::Yes), "eu has a primary again");
    assert_eq!(bench.lead_after(0), 1);
    assert!(matches!(bench.takeover().stage, SiteTakeoverStage::Withdrawn(_)));
}

#[test]
fn a_larger_bound_outdates_the_question_and_a_smaller_one_does_not() {
    let mut bench = Bench::steady().asked();
    bench.stalls(Some(SiteHeartbeat { at: LeaseHolderInstant(500_000), ..HEARTBEAT }));
    refused(bench.vote("ann", VoteChoice::Yes), "larger than the approval request showed");
    bench.stalls(Some(SiteHeartbeat { at: LeaseHolderInstant(700_000), ..HEARTBEAT }));
    done(bench.vote("ann", VoteChoice::Yes));
}

#[test]
fn the_yes_fences_the_primary_for_good_and_shuts_its_gates() {
    let mut bench = Bench::steady();
    done(bench.ask());
    done(bench.vote("ann", VoteChoice::Yes));
    assert!(!bench.renew(EU) && bench.open(EU).is_empty());
    assert_eq!(bench.order(EU).task, SiteTask::Close);
    let (service, fence) = (site(EU), bench.fence(EU));
    refused(
        bench.apply(StateCommand::Role(
            service,
            RoleCommand::CloseFence { fence, reason: "a test".into() },
        )),
        "has declared this site lost",
    );
}

#[test]
fn the_yes_ends_an_open_hand_over_and_waits_for_a_switchover() {
    let mut bench = Bench::shutting();
    done(bench.ask());
    done(bench.vote("ann", VoteChoice::Yes));
    assert!(bench.pair().handover_in_progress().is_none() && bench.owner("emea") == EU);
    let mut bench = Bench::steady();
    done(bench.ask());
    bench.open_fence(EU, FenceKind::Switchover { to: None });
    refused(bench.vote("ann", VoteChoice::Yes), "a switchover of eu is in progress");
}

#[test]
fn two_approvers_must_be_distinct_and_neither_may_be_the_requester() {
    let mut bench = with_two_approvers();
    done(bench.ask());
    refused(bench.vote("ann", VoteChoice::Yes), "cannot also approve it");
    done(bench.vote("bob", VoteChoice::Yes));
    unchanged(bench.vote("bob", VoteChoice::Yes));
    assert_eq!((bench.takeover().stage, bench.role(EU).fence), (SiteTakeoverStage::Asked, None));
    done(bench.vote("eve", VoteChoice::Yes));
    assert_eq!(bench.takeover().stage, SiteTakeoverStage::Fenced);
}

#[test]
fn a_denial_is_final_and_only_an_operator_can_request_approval_again() {
    let mut bench = Bench::steady().asked();
    done(bench.vote("ann", VoteChoice::No));
    refused(bench.vote("bob", VoteChoice::Yes), "has already denied this request");
    assert_eq!(bench.lead_after(600_000), 0);
    done(bench.ask());
    done(bench.vote("bob", VoteChoice::Yes));
}

#[test]
fn a_yes_that_is_withdrawn_before_the_proof_gives_the_site_its_partitions_back() {
    let mut bench = fenced();
    let closed = bench.pair().epoch;
    done(bench.vote("ann", VoteChoice::Withdraw));
    assert_eq!((bench.open(EU), bench.order(EU).task), (vec!["emea".into()], SiteTask::Confirm));
    assert!(bench.order(EU).epoch > closed);
    refused(taken().vote("ann", VoteChoice::Withdraw), "the takeover has already started");
}

#[test]
fn nothing_is_taken_over_before_the_proof_and_the_lost_site_is_heard_until_then() {
    let mut bench = fenced();
    let confirm = PairChange::ConfirmOut { question: bench.takeover().asked.id };
    refused(
        bench.change_as(&Principal::cluster_identity(), confirm),
        "has not confirmed that it has stopped",
    );
    unchanged(bench.promise_detach());
    assert_eq!((bench.lead_after(60_000), bench.owner("emea")), (0, EU));
    assert!(matches!(bench.order(US).subscription, SubscriptionState::From(_)));
}

#[test]
fn a_lapsed_hold_a_next_primary_or_shut_gates_prove_that_the_site_is_out() {
    let closes = |bench: &mut Bench, side| done(bench.report(side, SiteReportItem::Closed));
    for prove in [Bench::lapse_hold, Bench::fail_over, closes] {
        let mut bench = fenced();
        prove(&mut bench, EU);
        bench.lead_after(0);
        assert_eq!(
            (bench.order(US).task, bench.order(US).subscription),
            (SiteTask::PromiseDetach, SubscriptionState::Nothing)
        );
        assert_eq!(bench.open(US), ["amer"], "the pledge comes first");
    }
}

#[test]
fn the_proof_is_waived_only_by_all_the_approvers_that_are_needed() {
    let mut bench = with_two_approvers().asked();
    done(bench.vote("ann", VoteChoice::YesUnproven));
    done(bench.vote("bob", VoteChoice::Yes));
    assert_eq!(bench.takeover().stage, SiteTakeoverStage::Fenced);
    done(bench.vote("bob", VoteChoice::YesUnproven));
    assert_eq!(bench.takeover().stage, SiteTakeoverStage::Out);
}

#[test]
fn after_a_restore_nothing_proves_the_end_of_a_primary_that_has_not_reported() {
    let mut bench = Bench::steady();
    bench.restore();
    bench.adopt(US);
    done(bench.report(
        US,
        SiteReportItem::Inventoried(SiteRecordedState {
            is_whole: true,
            ..SiteRecordedState::default()
        }),
    ));
    done(bench.ask());
    done(bench.vote("ann", VoteChoice::Yes));
    assert_eq!(bench.lead_after(600_000), 0);
    done(bench.vote("ann", VoteChoice::YesUnproven));
    done(bench.promise_detach());
    assert_eq!(bench.open(US), ["emea", "amer"]);
}

#[test]
fn a_fence_without_a_holder_proves_nothing_and_can_be_aborted_in_a_lost_site() {
    let mut bench = Bench::steady();
    let epoch = bench.role(EU).epoch;
    bench.restore();
    bench.adopt(US);
    done(bench.report(
        US,
        SiteReportItem::Inventoried(SiteRecordedState {
            is_whole: true,
            ..SiteRecordedState::default()
        }),
    ));
    INSTANCES.into_iter().for_each(|instance| bench.start_with(EU, instance, 2, epoch));
    let open = || StateCommand::Role(site(EU), RoleCommand::FenceFormer { reason: "gone".into() });
    done(bench.as_cluster(open()));
    done(bench.ask());
    done(bench.vote("ann", VoteChoice::Yes));
    let abort = RoleCommand::CloseFence { fence: bench.fence(EU), reason: "back".into() };
    done(bench.as_cluster(StateCommand::Role(site(EU), abort)));
    done(bench.as_cluster(open()));
    assert!(bench.state.takeover_fencing_proof(bench.pair()).unwrap().is_err());
}

#[test]
fn a_detach_promise_moves_all_partitions_and_no_later_primary_of_the_lost_site_opens() {
    let mut bench = taken();
    bench.fail_over(EU);
    assert_eq!(bench.open(US), ["emea", "amer"]);
    assert!(bench.open(EU).is_empty());
    assert!(
        PairSide::BOTH
            .into_iter()
            .all(|side| bench.order(side).subscription == SubscriptionState::Nothing)
    );
    refused(bench.ask_to_move("emea", EU), "has not returned");
}

#[test]
fn a_lost_site_exports_and_is_refilled_before_a_partition_comes_home() {
    let mut bench = taken();
    bench.fail_over(EU);
    assert_eq!(bench.order(EU).task, SiteTask::Export { after: HEARD });
    let export =
        LostTransactionExport { transaction_count: 2, row_count: 3, file: "lost.jsonl".into() };
    done(bench.report(EU, SiteReportItem::Exported(export.clone())));
    assert_eq!(bench.takeover().stage, SiteTakeoverStage::Returned(Some(export)));
    refused(bench.ask_to_move("emea", EU), "eu has not finished loading the other site's data");
    assert_eq!((bench.refill(US), bench.refill(EU)), (Some(Vec::new()), None));
    done(bench.report(US, SiteReportItem::Confirmed));
    PairSide::BOTH.into_iter().for_each(|side| bench.flows(side));
    done(bench.ask_to_move("emea", EU));
}

#[test]
fn operators_can_refill_a_lost_site_without_an_export_once_it_is_taken_over() {
    let refill = |side| PairChange::Refill { site: site(side), reason: "no slot".into() };
    refused(fenced().change(refill(EU)), "a takeover is in progress");
    let mut bench = taken();
    refused(bench.change(refill(US)), "a takeover is in progress");
    done(bench.change(refill(EU)));
    assert_eq!(bench.takeover().stage, SiteTakeoverStage::Returned(None));
}

#[test]
fn a_lost_site_that_never_returns_is_deleted_together_with_its_pair() {
    let delete = StateCommand::Service(site(EU), ServiceCommand::Delete { expect: Expect::Any });
    refused(fenced().apply(delete.clone()), "it is a site of shop");
    let mut bench = taken();
    done(bench.report(US, SiteReportItem::Confirmed));
    refused(
        bench.change(PairChange::Delete { expect: Expect::Any }),
        "eu does not have a complete copy",
    );
    done(bench.apply(delete));
    assert!(bench.state.pairs().is_empty());
}

#[test]
fn the_loss_has_no_bound_while_the_other_site_owes_a_refill() {
    let mut bench = Bench::steady();
    done(bench.change(PairChange::Refill { site: site(US), reason: "a test".into() }));
    assert_eq!(bench.asked().takeover().asked.loss.ms, None);
}
