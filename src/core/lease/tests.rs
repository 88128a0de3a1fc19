//! Property test of the lease holder shutdown invariant (I14), over a small model of real time. For
//! any clock drift within the bound (rho), any pause within the margin and any delay, a holder has
//! stopped before a coordinator may reassign its lease, and no coordinator advertises it beyond
//! that point. The same property must fail when any one rule is weakened.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::holder::{HolderSession, RenewalReply};
use super::{ClockMargins, CoordinatorLeaseTimers, HolderClock};
use crate::effect::LeaseClockEvent;
use crate::id::{Epoch, Nonce, Revision, SessionId};
use crate::reply::RenewalOutcome;
use crate::time::{ClockReading, Micros};

const SESSION: SessionId = SessionId(7);
const EPOCH: Epoch = Epoch { incarnation: 1, revision: Revision(50) };
const FENCE_MS: u64 = 250;
const MS: u64 = 1_000;

/// A machine's clocks as a function of real time.
#[derive(Clone, Copy, Debug)]
struct Machine {
    /// Rates against real time, in parts per million.
    boot_ppm: i64,
    raw_ppm: i64,
    /// Both clocks stand still for this long from this instant (a hypervisor pause).
    pause_at: u64,
    pause: u64,
    /// Only the raw clock stands still (a suspend).
    suspend_at: u64,
    suspend: u64,
}

impl Machine {
    fn read(&self, real_us: u64) -> ClockReading {
        let run = |ppm: i64, stops: &[(u64, u64)]| {
            let lost: u64 =
                stops.iter().map(|(at, len)| real_us.saturating_sub(*at).min(*len)).sum();
            let ran = i128::from(real_us - lost);
            u64::try_from(ran + ran * i128::from(ppm) / 1_000_000).unwrap()
        };
        ClockReading {
            boottime_us: run(self.boot_ppm, &[(self.pause_at, self.pause)]),
            raw_us: run(
                self.raw_ppm,
                &[(self.pause_at, self.pause), (self.suspend_at, self.suspend)],
            ),
        }
    }

    /// The first real instant at which `reached` is true of this machine's reading.
    fn first(&self, from: u64, reached: impl Fn(ClockReading) -> bool) -> u64 {
        let (mut low, mut high) = (from, from + 100_000_000);
        while low < high {
            let mid = low + (high - low) / 2;
            if reached(self.read(mid)) { high = mid } else { low = mid + 1 }
        }
        low
    }
}

/// One renewal in real time: sent, committed, applied by the node, answered.
#[derive(Clone, Copy, Debug)]
struct Trip {
    gap: u64,
    to_commit: u64,
    to_apply: u64,
    to_answer: Option<u64>,
}

#[derive(Clone, Debug)]
struct Story {
    ttl_ms: u64,
    holder: Machine,
    node: Machine,
    trips: Vec<Trip>,
    /// The node restarts this long after it applied the last renewal, as another leader would.
    restart_after: Option<u64>,
    /// Read index rounds of the node: sent, and how long until the answer was made.
    rounds: Vec<(u64, u64)>,
}

/// What a test may weaken.
#[derive(Clone, Copy, Debug)]
struct Weak {
    rules: ClockMargins,
    /// The holder takes its time to stop, but does not plan for it.
    ignore_fence_budget: bool,
    /// Counts from the answer instead of the transmission.
    count_from_answer: bool,
    /// A node that starts takes its sessions for renewed long ago.
    no_restart_of_timers: bool,
    /// A renewal is believed from its application, without a read index.
    believe_at_apply: bool,
}

const SOUND: Weak = Weak {
    rules: ClockMargins::PRODUCTION,
    ignore_fence_budget: false,
    count_from_answer: false,
    no_restart_of_timers: false,
    believe_at_apply: false,
};

fn machine() -> impl Strategy<Value = Machine> {
    let rate = || prop_oneof![Just(-10_000_i64), Just(10_000), Just(0), -10_000..=10_000_i64];
    let pause = prop_oneof![Just(0), Just(249 * MS), 0..249 * MS];
    (rate(), rate(), 0..20_000 * MS, pause, 0..20_000 * MS, prop_oneof![Just(0), 0..9_000 * MS])
        .prop_map(|(boot_ppm, raw_ppm, pause_at, pause, after, suspend)| Machine {
            boot_ppm,
            raw_ppm,
            pause_at,
            pause,
            suspend_at: pause_at + pause + after,
            suspend,
        })
}

fn story() -> impl Strategy<Value = Story> {
    let delay = || prop_oneof![Just(0_u64), 0..50 * MS, 0..4_000 * MS];
    let trip = (1..3_000 * MS, delay(), delay(), prop::option::weighted(0.7, delay())).prop_map(
        |(gap, to_commit, to_apply, to_answer)| Trip { gap, to_commit, to_apply, to_answer },
    );
    (
        prop_oneof![Just(2_000_u64), Just(10_000), 1_000..30_000_u64],
        machine(),
        machine(),
        prop::collection::vec(trip, 1..8),
        prop::option::of(delay()),
        prop::collection::vec((0..20_000 * MS, delay()), 0..12),
    )
        .prop_map(|(ttl_ms, holder, node, trips, restart_after, rounds)| Story {
            ttl_ms,
            holder,
            node,
            trips,
            restart_after,
            rounds,
        })
}

/// What reaches the node's clock.
enum Happening {
    /// The renewal of this place in the story.
    Applied(usize),
    /// A read index round: when it was asked, what it was answered.
    Answered(u64, Revision),
}

struct Instants {
    /// Real instant at which the holder has surely stopped acting; `None`: it never acted.
    stopped: Option<u64>,
    /// First real instant at which the node may take the lease, having seen the last renewal.
    taken: u64,
    /// Last real instant, exclusive, at which the node names the holder.
    named: Option<u64>,
    /// First real instant at which any node whatever could take the lease.
    taken_by_fastest: u64,
}

fn tell(story: &Story, weak: &Weak) -> Instants {
    let mut holder = HolderClock::new(
        HolderSession {
            session: SESSION,
            nonce: Nonce(1),
            incarnation: 1,
            ttl_ms: story.ttl_ms,
            renew_interval_ms: 500,
            fence_budget_ms: if weak.ignore_fence_budget { 0 } else { FENCE_MS },
        },
        weak.rules,
    );
    let mut node = CoordinatorLeaseTimers::new(weak.rules);
    let fastest_machine = Machine {
        boot_ppm: 10_000,
        raw_ppm: 10_000,
        pause_at: 0,
        pause: 0,
        suspend_at: 0,
        suspend: 0,
    };
    let mut fastest = CoordinatorLeaseTimers::new(weak.rules);
    holder.record_grant(EPOCH);

    // Real instants. A later renewal is committed and applied after the ones before.
    let (mut sent_at, mut committed_at, mut applied_at) = (0, 0, 0);
    let mut commits = Vec::new();
    let mut answers = Vec::new();
    for trip in &story.trips {
        sent_at += trip.gap;
        let renewal = holder.next_renewal(story.holder.read(sent_at));
        committed_at = (sent_at + trip.to_commit).max(committed_at + 1);
        applied_at = (committed_at + trip.to_apply).max(applied_at);
        commits.push((committed_at, applied_at));
        if let Some(delay) = trip.to_answer {
            answers.push((committed_at + delay, renewal));
        }
    }
    // Rounds and applications reach the node's clock in their real order.
    let index = |number: usize| Revision(100 + number as u64);
    let mut events = Vec::new();
    for (number, (_, applied)) in commits.iter().enumerate() {
        events.push((*applied, Happening::Applied(number)));
    }
    for (asked, delay) in &story.rounds {
        let made = asked + delay;
        let known = commits.iter().filter(|(committed, _)| *committed <= made).count();
        let answer = Revision(99 + known as u64);
        events.push((made, Happening::Answered(*asked, answer)));
    }
    // At one instant answers come first: they are the riskier to believe.
    events.sort_by_key(|(at, what)| (*at, matches!(what, Happening::Applied(_))));
    for (at, what) in events {
        match what {
            Happening::Applied(number) => {
                let now = story.node.read(at);
                if weak.believe_at_apply {
                    node.record_read_index(now, Revision(0));
                }
                let effect = [LeaseClockEvent::Renewed(SESSION)];
                node.apply(index(number), &effect, now, |_| Some(story.ttl_ms));
            }
            Happening::Answered(asked, answer) => {
                node.record_read_index(story.node.read(asked), answer);
            }
        }
    }
    for (number, (committed, _)) in commits.iter().enumerate() {
        let now = fastest_machine.read(*committed);
        fastest.apply(index(number), &[LeaseClockEvent::Renewed(SESSION)], now, |_| {
            Some(story.ttl_ms)
        });
    }

    // The last instant at which any answer, seen in whatever order, lets the holder act.
    answers.sort_by_key(|(at, _)| *at);
    let mut stopped = None;
    for (at, renewal) in answers {
        let number = renewal.number;
        if weak.count_from_answer {
            holder = HolderClock::new(*holder.session(), weak.rules);
            holder.record_grant(EPOCH);
            while holder.next_renewal(story.holder.read(at)).number < number {}
        }
        let outcome = RenewalOutcome::Extended { number, grant: EPOCH.revision };
        holder.handle_reply(number, RenewalReply::Outcome(outcome), story.holder.read(at));
        if holder.is_held(story.holder.read(at), EPOCH) {
            let until = holder.valid_until().unwrap().plus(Micros::from_ms(FENCE_MS));
            // It acts until its own clock, either of them, shows the end.
            let end = story.holder.first(at, |now| {
                now.boottime_us >= until.boottime_us || now.raw_us >= until.raw_us
            });
            stopped = stopped.max(Some(end));
        }
    }

    let named = node
        .may_advertise_holder(SESSION, story.node.read(applied_at))
        .then(|| story.node.first(applied_at, |now| !node.may_advertise_holder(SESSION, now)));
    let mut since = applied_at;
    if let Some(after) = story.restart_after {
        since += after;
        let begin = if weak.no_restart_of_timers {
            ClockReading::default()
        } else {
            story.node.read(since)
        };
        node.reset(index(commits.len()), [(SESSION, story.ttl_ms)], begin);
    }
    let taken = story.node.first(since, |now| node.may_expire(SESSION, now));
    let taken_by_fastest =
        fastest_machine.first(committed_at, |now| fastest.may_expire(SESSION, now));
    Instants { stopped, taken, named, taken_by_fastest }
}

/// I14 for one story.
fn holds(story: &Story, weak: &Weak) -> bool {
    let reported = tell(story, weak);
    let first_taken = reported.taken.min(reported.taken_by_fastest);
    reported.stopped.is_none_or(|stopped| stopped <= first_taken)
        && reported.named.is_none_or(|named| named <= reported.taken_by_fastest)
}

proptest! {
    #![proptest_config(Config { cases: 4_000, failure_persistence: None, ..Config::default() })]

    #[test]
    fn a_holder_has_stopped_before_any_node_may_take_its_lease(story in story()) {
        let reported = tell(&story, &SOUND);
        prop_assert!(holds(&story, &SOUND), "stopped {:?}, taken {} or {}, named until {:?}",
            reported.stopped, reported.taken, reported.taken_by_fastest, reported.named);
    }
}

/// Whether a few thousand stories, always the same ones, show that `weak` is wrong.
fn is_caught(weak: Weak) -> bool {
    let config = Config { cases: 20_000, failure_persistence: None, ..Config::default() };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    TestRunner::new_with_rng(config, rng)
        .run(&story(), |story| {
            prop_assert!(holds(&story, &weak));
            Ok(())
        })
        .is_err()
}

#[test]
fn a_margin_of_zero_for_the_rates_is_caught() {
    assert!(is_caught(Weak {
        rules: ClockMargins { max_drift_ppm: 0, ..ClockMargins::PRODUCTION },
        ..SOUND
    }));
}

#[test]
fn a_margin_of_zero_for_pauses_is_caught() {
    assert!(is_caught(Weak {
        rules: ClockMargins { pause_margin_ms: 0, ..ClockMargins::PRODUCTION },
        ..SOUND
    }));
}

#[test]
fn an_ignored_fence_budget_is_caught() {
    assert!(is_caught(Weak { ignore_fence_budget: true, ..SOUND }));
}

#[test]
fn counting_from_the_answer_is_caught() {
    assert!(is_caught(Weak { count_from_answer: true, ..SOUND }));
}

#[test]
fn a_new_leader_that_does_not_restart_its_timers_is_caught() {
    assert!(is_caught(Weak { no_restart_of_timers: true, ..SOUND }));
}

#[test]
fn believing_a_renewal_from_its_application_is_caught() {
    assert!(is_caught(Weak { believe_at_apply: true, ..SOUND }));
}

#[test]
fn margins_are_rounded_to_the_careful_side() {
    let rules = ClockMargins { max_drift_ppm: 10_000, pause_margin_ms: 250 };
    assert_eq!(rules.shortened_ttl(10_000), Micros::from_ms(9_900));
    assert_eq!(rules.extended_ttl(10_000), Micros(10_352_500));
    let odd = ClockMargins { max_drift_ppm: 1, pause_margin_ms: 0 };
    assert_eq!((odd.shortened_ttl(1), odd.extended_ttl(1)), (Micros(999), Micros(1_001)));
    assert_eq!(rules.extended_ttl(u64::MAX), Micros(u64::MAX));
    assert_eq!(rules.shortened_ttl(0), Micros(0));
}
