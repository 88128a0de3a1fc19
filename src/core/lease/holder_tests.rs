//! Step-by-step tests of how a lease holder times its renewals and the end of its lease.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const EPOCH: Epoch = Epoch { incarnation: 1, revision: Revision(50) };
const TTL_MS: u64 = 10_000;
/// `ttl·(1−rho) − fence budget`.
const LENGTH_MS: u64 = 9_650;

fn at(ms: u64) -> ClockReading {
    ClockReading::at_us(ms * 1_000)
}

fn clock() -> HolderClock {
    let of = HolderSession {
        session: SessionId(7),
        nonce: Nonce(1),
        incarnation: 1,
        ttl_ms: TTL_MS,
        renew_interval_ms: 500,
        fence_budget_ms: 250,
    };
    HolderClock::new(of, ClockMargins::PRODUCTION)
}

fn extended(number: u64, grant: u64) -> RenewalReply {
    let number = RenewalNumber(number);
    RenewalReply::Outcome(RenewalOutcome::Extended { number, grant: Revision(grant) })
}

/// A clock that holds EPOCH by renewal 2, sent at 1000 ms.
fn holding() -> HolderClock {
    let mut clock = clock();
    assert_eq!(clock.next_renewal(at(0)).known_grant, Revision(0));
    assert!(clock.handle_reply(RenewalNumber(1), extended(1, 50), at(100)));
    let second = clock.next_renewal(at(1_000));
    assert_eq!((second.acked, second.known_grant), (RenewalNumber(1), Revision(50)));
    assert!(clock.handle_reply(RenewalNumber(2), extended(2, 50), at(1_100)));
    clock
}

#[test]
fn a_grant_is_held_only_after_an_acknowledged_renewal_named_it() {
    let mut clock = clock();
    clock.next_renewal(at(0));
    assert_eq!(clock.epoch_status(at(50), EPOCH), EpochStatus::Unconfirmed);
    clock.handle_reply(RenewalNumber(1), extended(1, 50), at(100));
    // The acknowledgement told of the grant; renewal 1 did not name it.
    assert_eq!(clock.epoch_status(at(100), EPOCH), EpochStatus::Unconfirmed);
    clock.next_renewal(at(200));
    assert!(!clock.is_held(at(201), EPOCH));
    clock.handle_reply(RenewalNumber(2), extended(2, 50), at(250));
    assert!(clock.is_held(at(250), EPOCH));
}

#[test]
fn the_renewal_rate_changes_when_a_renewal_is_due_but_never_how_long_the_lease_lasts() {
    let mut clock = holding();
    let lasts = clock.valid_until();
    assert_eq!(clock.next_renewal_at(), Some(at(1_500)));
    assert!(
        clock.set_renewal_rate(RenewalRate::Rest(at(4_000)))
            && !clock.set_renewal_rate(RenewalRate::Rest(at(4_000)))
    );
    assert_eq!(clock.next_renewal_at(), Some(at(4_000)));
    assert!(clock.set_renewal_rate(RenewalRate::Soon));
    assert_eq!(clock.next_renewal_at(), Some(ClockReading::at_us(1_062_500)));
    assert!(clock.set_renewal_rate(RenewalRate::Usual));
    assert_eq!((clock.next_renewal_at(), clock.valid_until()), (Some(at(1_500)), lasts));
    assert_eq!(clock.valid_until_if_renewed(at(2_000)), at(2_000 + LENGTH_MS));
}

#[test]
fn a_renewal_goes_along_with_another_message_only_if_it_is_nearly_due() {
    let mut clock = holding();
    assert!(!clock.piggyback_renewal(at(1_250)));
    assert_eq!(clock.next_renewal_at(), Some(at(1_500)));
    assert!(clock.piggyback_renewal(at(1_251)));
    assert_eq!(clock.next_renewal_at(), Some(at(1_000)));
    clock.next_renewal(at(1_251));
    assert_eq!(clock.next_renewal_at(), Some(at(1_751)));
    clock.set_renewal_rate(RenewalRate::Rest(at(4_000)));
    clock.piggyback_renewal(at(3_900));
    assert_eq!(clock.next_renewal_at(), Some(at(4_000)), "a rest is not cut short");
}

#[test]
fn an_idle_session_renews_seldom_until_it_hears_of_a_grant() {
    let mut clock = clock();
    clock.set_renewal_rate(RenewalRate::Idle);
    clock.next_renewal(at(0));
    assert_eq!(clock.next_renewal_at(), Some(at(1_125)));
    clock.handle_reply(RenewalNumber(1), RenewalReply::Resend, at(10));
    assert_eq!(clock.next_renewal_at(), Some(ClockReading::at_us(62_500)));
    clock.next_renewal(at(70));
    clock.record_grant(EPOCH);
    assert_eq!(clock.next_renewal_at(), Some(at(70)));
}

/// Found by the simulator (databases, rogue, quorum, seed 11264): an instance was granted a role under its
/// former session, heard of it, and named it in renewals of the present one, which the log does not watch.
#[test]
fn a_grant_of_another_session_is_not_held_by_naming_it() {
    let mut clock = clock();
    clock.record_grant(EPOCH);
    for number in 1..4 {
        let now = number * 1_000;
        assert_eq!(clock.next_renewal(at(now)).known_grant, EPOCH.revision);
        assert!(clock.handle_reply(RenewalNumber(number), extended(number, 0), at(now + 10)));
        assert_eq!(clock.epoch_status(at(now + 20), EPOCH), EpochStatus::Unconfirmed);
    }
    // Nor by an answer that says nothing of grants.
    clock.next_renewal(at(4_000));
    let stale = RenewalReply::Outcome(RenewalOutcome::NumberStale { have: RenewalNumber(4) });
    assert!(clock.handle_reply(RenewalNumber(4), stale, at(4_010)));
    assert_eq!(clock.epoch_status(at(4_020), EPOCH), EpochStatus::Unconfirmed);
}

#[test]
fn it_counts_from_the_first_transmission_and_ends_early() {
    let mut clock = holding();
    assert_eq!(clock.valid_until(), Some(at(1_000 + LENGTH_MS)));
    assert!(clock.is_held(at(1_000 + LENGTH_MS - 1), EPOCH));
    assert!(!clock.is_held(at(1_000 + LENGTH_MS), EPOCH));
}

#[test]
fn either_clock_ends_it() {
    let end_us = (1_000 + LENGTH_MS) * 1_000;
    for (boottime_us, raw_us) in [(end_us, 2_000_000), (2_000_000, end_us)] {
        assert!(!holding().is_held(ClockReading { boottime_us, raw_us }, EPOCH));
    }
}

#[test]
fn an_acknowledgement_of_a_number_never_sent_or_seen_twice_extends_nothing() {
    let mut clock = holding();
    let before = clock.valid_until();
    assert!(!clock.handle_reply(RenewalNumber(9), extended(9, 50), at(1_200)));
    assert!(!clock.handle_reply(RenewalNumber(2), extended(2, 50), at(1_200)));
    assert!(!clock.handle_reply(RenewalNumber(1), extended(1, 50), at(1_200)));
    assert_eq!(clock.valid_until(), before);
}

#[test]
fn an_acknowledgement_that_overtook_another_wins() {
    let mut clock = holding();
    clock.next_renewal(at(1_500));
    clock.next_renewal(at(2_000));
    assert!(clock.handle_reply(RenewalNumber(4), extended(4, 50), at(2_100)));
    assert!(!clock.handle_reply(RenewalNumber(3), extended(3, 50), at(2_200)));
    assert_eq!(clock.valid_until(), Some(at(2_000 + LENGTH_MS)));
}

#[test]
fn a_stale_number_proves_the_one_that_was_applied() {
    let mut clock = holding();
    clock.next_renewal(at(1_500));
    clock.next_renewal(at(2_000));
    let stale = RenewalReply::Outcome(RenewalOutcome::NumberStale { have: RenewalNumber(4) });
    assert!(clock.handle_reply(RenewalNumber(3), stale, at(2_100)));
    assert_eq!(clock.valid_until(), Some(at(2_000 + LENGTH_MS)));
    assert_eq!(clock.next_renewal(at(2_500)).acked, RenewalNumber(4));
}

#[test]
fn an_epoch_that_lapsed_never_comes_back_but_a_new_one_can_be_held() {
    let mut clock = holding();
    let lapsed_at = 1_000 + LENGTH_MS;
    clock.next_renewal(at(lapsed_at - 100));
    // The answer arrives after the old deadline, but before the new one.
    assert!(clock.handle_reply(RenewalNumber(3), extended(3, 50), at(lapsed_at + 100)));
    assert_eq!(clock.epoch_status(at(lapsed_at + 100), EPOCH), EpochStatus::Over);
    let newer = Epoch { incarnation: 1, revision: Revision(60) };
    clock.record_grant(newer);
    clock.next_renewal(at(lapsed_at + 200));
    assert!(clock.handle_reply(RenewalNumber(4), extended(4, 60), at(lapsed_at + 300)));
    assert!(clock.is_held(at(lapsed_at + 300), newer));
    assert!(!clock.is_held(at(lapsed_at + 300), EPOCH));
}

#[test]
fn a_grant_first_confirmed_after_a_lapse_was_never_held_and_is_no_revival() {
    let mut clock = clock();
    clock.next_renewal(at(0));
    clock.handle_reply(RenewalNumber(1), extended(1, 0), at(10));
    let late = LENGTH_MS + 1_000;
    clock.record_grant(EPOCH);
    clock.next_renewal(at(late));
    assert!(clock.handle_reply(RenewalNumber(2), extended(2, 50), at(late + 10)));
    assert!(clock.is_held(at(late + 10), EPOCH));
}

#[test]
fn a_late_acknowledgement_makes_nothing_valid() {
    let mut clock = clock();
    clock.record_grant(EPOCH);
    clock.next_renewal(at(0));
    assert!(!clock.handle_reply(RenewalNumber(1), extended(1, 50), at(LENGTH_MS)));
    assert!(!clock.is_held(at(LENGTH_MS), EPOCH));
}

#[test]
fn whatever_voids_the_session_voids_it_for_good() {
    for outcome in [RenewalOutcome::SessionGone, RenewalOutcome::NonceStale] {
        let mut clock = holding();
        clock.next_renewal(at(1_500));
        clock.handle_reply(RenewalNumber(3), RenewalReply::Outcome(outcome), at(1_600));
        clock.next_renewal(at(2_000));
        clock.handle_reply(RenewalNumber(4), extended(4, 50), at(2_100));
        assert_eq!(clock.epoch_status(at(2_100), EPOCH), EpochStatus::Over);
        assert_eq!((clock.valid_until(), clock.next_renewal_at()), (None, None));
    }
    let mut clock = holding();
    clock.invalidate(VoidReason::ClockChanged);
    clock.invalidate(VoidReason::Closed);
    assert_eq!(clock.session_end_reason(), Some(VoidReason::ClockChanged));
    assert!(!clock.is_held(at(1_200), EPOCH));
}

#[test]
fn an_epoch_of_another_incarnation_or_before_the_session_is_not_ours() {
    let mut clock = holding();
    let other = Epoch { incarnation: 2, revision: Revision(50) };
    clock.record_grant(other);
    assert!(!clock.is_held(at(1_200), other));
    let older = Epoch { incarnation: 1, revision: Revision(7) };
    assert!(!clock.is_held(at(1_200), older));
}

#[test]
fn what_was_given_up_stays_given_up() {
    let mut clock = holding();
    clock.mark_resigned(EPOCH);
    clock.record_grant(EPOCH);
    clock.next_renewal(at(1_500));
    clock.handle_reply(RenewalNumber(3), extended(3, 50), at(1_600));
    assert_eq!(clock.epoch_status(at(1_600), EPOCH), EpochStatus::Over);
    for revision in 100..100 + 2 * MAX_RESIGNED_EPOCHS as u64 {
        clock.mark_resigned(Epoch { incarnation: 1, revision: Revision(revision) });
    }
    assert_eq!(clock.epoch_status(at(1_600), EPOCH), EpochStatus::Over);
}

#[test]
fn the_next_renewal_is_due_sooner_after_a_resend_and_after_a_new_grant() {
    let mut clock = clock();
    assert!(clock.next_renewal_at().is_some_and(|due| due == at(0)));
    clock.next_renewal(at(0));
    assert_eq!(clock.next_renewal_at(), Some(at(500)));
    clock.handle_reply(RenewalNumber(1), RenewalReply::Resend, at(10));
    assert_eq!(clock.next_renewal_at(), Some(ClockReading::at_us(62_500)));
    clock.next_renewal(at(70));
    assert_eq!(clock.next_renewal_at(), Some(at(570)));
    clock.record_grant(EPOCH);
    assert_eq!(clock.next_renewal_at(), Some(at(70)));
    // A resend of an old number says nothing: a newer one is under way.
    clock.next_renewal(at(140));
    clock.handle_reply(RenewalNumber(2), RenewalReply::Resend, at(150));
    assert_eq!(clock.next_renewal_at(), Some(at(640)));
}

#[test]
fn a_ttl_shorter_than_the_fence_budget_holds_nothing() {
    let of = HolderSession { ttl_ms: 200, ..*clock().session() };
    let mut clock = HolderClock::new(of, ClockMargins::PRODUCTION);
    clock.record_grant(EPOCH);
    clock.next_renewal(at(0));
    clock.handle_reply(RenewalNumber(1), extended(1, 50), at(0));
    assert!(!clock.is_held(at(0), EPOCH));
}

#[derive(Clone, Debug)]
enum Op {
    Pass(u64),
    Next,
    Answer { back: u64, grant: u64 },
    Stale { back: u64, have: u64 },
    Ask { behind: u64 },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        (0..4_000_u64).prop_map(Op::Pass),
        Just(Op::Next),
        (0..5_u64, 48..53_u64).prop_map(|(back, grant)| Op::Answer { back, grant }),
        (0..5_u64, 0..5_u64).prop_map(|(back, have)| Op::Stale { back, have }),
        (0..300_u64).prop_map(|behind| Op::Ask { behind }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000, failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn deadlines_only_rise_and_an_epoch_that_was_over_stays_over(
        ops in prop::collection::vec(op(), 1..120)
    ) {
        let mut clock = clock();
        let mut now = 0;
        let mut sent = 0;
        let mut deadline = None;
        let mut over = BTreeSet::new();
        let mut acted_until = BTreeMap::new();
        for op in ops {
            match op {
                Op::Pass(ms) => now += ms,
                Op::Next => sent = clock.next_renewal(at(now)).number.0,
                Op::Answer { back, grant } => {
                    let number = sent.saturating_sub(back);
                    clock.handle_reply(RenewalNumber(number), extended(number, grant), at(now));
                }
                Op::Stale { back, have } => {
                    let have = RenewalNumber(sent.saturating_sub(have));
                    let answer = RenewalReply::Outcome(RenewalOutcome::NumberStale { have });
                    clock.handle_reply(RenewalNumber(sent.saturating_sub(back)), answer, at(now));
                }
                Op::Ask { behind } => {
                    // A thread that was slow to hand in its reading learns nothing better.
                    let reading = at(now.saturating_sub(behind));
                    for revision in 48..53 {
                        let epoch = Epoch { incarnation: 1, revision: Revision(revision) };
                        match clock.epoch_status(reading, epoch) {
                            EpochStatus::Over => { over.insert(revision); }
                            EpochStatus::Held => {
                                prop_assert!(!over.contains(&revision), "{revision} came back");
                                let until = clock.valid_until().expect("it is held");
                                acted_until.insert(revision, until);
                            }
                            EpochStatus::Unconfirmed => {
                                prop_assert!(!acted_until.contains_key(&revision));
                            }
                        }
                    }
                }
            }
            if let Some(until) = clock.valid_until() {
                prop_assert!(deadline.is_none_or(|before: ClockReading| until.raw_us >= before.raw_us));
                deadline = Some(until);
            }
        }
    }
}

#[test]
fn a_resting_standby_renews_rarely_only_while_its_newest_renewal_is_acknowledged() {
    let mut clock = clock();
    clock.set_renewal_rate(RenewalRate::Rare(Micros::from_ms(1_220)));
    clock.next_renewal(at(0));
    assert_eq!(clock.next_renewal_at(), Some(at(1_220)));
    clock.handle_reply(RenewalNumber(1), extended(1, 0), at(100));
    assert_eq!(clock.next_renewal_at(), Some(at(9_340)));
    assert!(!clock.piggyback_renewal(at(1_160)));
    assert_eq!(clock.valid_until(), Some(at(LENGTH_MS)), "no right rests on the reports");
    assert_eq!(clock.session_alive_until(), Some(at(9_340 + LENGTH_MS)));

    clock.handle_coordinator_warning();
    assert_eq!(clock.next_renewal_at(), Some(at(1_220)));
    clock.next_renewal(at(2_000));
    assert_eq!(clock.session_alive_until(), Some(at(LENGTH_MS)), "the renewal has no answer");
    assert!(clock.piggyback_renewal(at(2_100)));
}

#[test]
fn a_former_primary_renews_with_each_report() {
    let mut clock = holding();
    clock.set_renewal_rate(RenewalRate::Rare(Micros::from_ms(1_220)));
    clock.next_renewal(at(2_000));
    clock.handle_reply(RenewalNumber(3), extended(3, 50), at(2_100));
    assert_eq!(
        (clock.next_renewal_at(), clock.session_alive_until()),
        (Some(at(3_220)), clock.valid_until())
    );
}
