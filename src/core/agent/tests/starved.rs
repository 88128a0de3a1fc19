//! A standby without a stream is killed only if its upstream could have served it.

use super::*;

const LOOK_MS: u64 = 100;

/// What the upstream does.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Upstream {
    Silent,
    /// Its port answers, and it refuses sessions.
    Starting,
    Primary,
    /// A primary whose answers come too late for the probes.
    Far,
}

/// A detached standby that was told to follow `p`, and never streams.
struct Standby {
    local: Local,
    now_ms: u64,
    backlog_bytes: u64,
}

impl Standby {
    fn new() -> Self {
        let mut local = Local::new(name("s"));
        local.started_standby(0, None);
        (local.has_slots, local.open) = (true, true);
        Self { local, now_ms: 0, backlog_bytes: 0 }
    }

    fn look(&mut self) -> Reading {
        self.now_ms += LOOK_MS;
        self.backlog_bytes = self.backlog_bytes.saturating_sub(1);
        let seen = Seen {
            in_recovery: true,
            position: at(2, 10_000),
            replay_lag_bytes: self.backlog_bytes,
            receiver: None,
            senders: Vec::new(),
            sync_names: String::new(),
            lowers_commits: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        let now = Reading::at_us(self.now_ms * 1_000);
        self.local.observed(now, seen, now);
        now
    }

    fn is_killed_within(&mut self, ms: u64, upstream: Upstream) -> bool {
        let mut notebook = Notebook::default();
        let order = Order::Follow { upstream: name("p") };
        notebook.take(&Directive { epoch: epoch(7), revision: Revision(9), order });
        let upstream_answers = matches!(upstream, Upstream::Starting | Upstream::Primary);
        let is_primary = matches!(upstream, Upstream::Primary | Upstream::Far);
        let told = LogView { accepted: true, upstream_answers, ..LogView::default() };
        (0..ms / LOOK_MS).any(|_| {
            let now = self.look();
            let step = next(&notebook, &self.local.world(&told, now));
            self.local.begins(&step);
            match &step {
                Step::Follow(name) if is_primary => self.local.follows(name.clone()),
                Step::AskUpstream(_) => self.local.asked_upstream(is_primary),
                _ => {}
            }
            step == Step::Kill
        })
    }
}

#[test]
fn a_standby_that_gets_no_stream_from_a_primary_is_killed_after_four_seconds() {
    let mut standby = Standby::new();
    assert!(!standby.is_killed_within(4_000, Upstream::Primary));
    assert!(standby.is_killed_within(500, Upstream::Primary));
}

#[test]
fn the_time_in_which_the_upstream_could_not_serve_does_not_count() {
    for upstream in [Upstream::Silent, Upstream::Starting] {
        for followed_ms in [0, 500] {
            let mut standby = Standby::new();
            assert!(!standby.is_killed_within(followed_ms, Upstream::Primary));
            assert!(!standby.is_killed_within(60_000, upstream), "{upstream:?}");
            assert!(!standby.is_killed_within(3_000, Upstream::Primary), "{upstream:?}");
            assert!(standby.is_killed_within(6_000, Upstream::Primary), "{upstream:?}");
        }
    }
}

#[test]
fn a_standby_that_still_replays_is_not_killed() {
    let mut standby = Standby { backlog_bytes: 60_000 / LOOK_MS, ..Standby::new() };
    assert!(!standby.is_killed_within(62_000, Upstream::Primary));
    assert!(standby.is_killed_within(3_000, Upstream::Primary));
}

#[test]
fn a_standby_far_from_its_primary_is_compared_too() {
    assert!(Standby::new().is_killed_within(35_000, Upstream::Far));
}

#[test]
fn a_report_separates_wal_that_has_not_arrived_from_wal_that_is_not_replayed() {
    let mut standby = Standby::new();
    (standby.backlog_bytes, standby.local.head) = (301, Lsn(15_000));
    let now = standby.look();
    let seen = standby.local.observation(&LogView::default(), &Notebook::default(), now);
    assert_eq!((seen.replay_lag_bytes, seen.unreceived_bytes), (300, 5_000));
    assert_eq!(standby.local.lag_bytes(), 5_300);
}
