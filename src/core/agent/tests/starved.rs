//! Tests that the agent kills a standby without a replication stream only if its upstream could
//! have served that stream.

use super::*;

const POLL_MS: u64 = 100;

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
    local: LocalInstanceState,
    now_ms: u64,
    backlog_bytes: u64,
}

impl Standby {
    fn new() -> Self {
        let mut local = LocalInstanceState::new(name("s"));
        local.record_standby_started(0, None);
        (local.has_slots, local.accepts_clients) = (true, true);
        Self { local, now_ms: 0, backlog_bytes: 0 }
    }

    fn poll(&mut self) -> ClockReading {
        self.now_ms += POLL_MS;
        self.backlog_bytes = self.backlog_bytes.saturating_sub(1);
        let seen = ServerSnapshot {
            in_recovery: true,
            position: at(2, 10_000),
            replay_lag_bytes: self.backlog_bytes,
            receiver: None,
            senders: Vec::new(),
            sync_names: String::new(),
            is_sync_commit_lowered: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        };
        let now = ClockReading::at_us(self.now_ms * 1_000);
        self.local.record_poll(now, seen, now);
        now
    }

    fn is_killed_within(&mut self, ms: u64, upstream: Upstream) -> bool {
        let mut agent_state = AgentState::default();
        let order = DesiredRole::Follow { upstream: name("p") };
        agent_state.accept_directive(&Directive { epoch: epoch(7), revision: Revision(9), order });
        let upstream_answers = matches!(upstream, Upstream::Starting | Upstream::Primary);
        let is_primary = matches!(upstream, Upstream::Primary | Upstream::Far);
        let log_view = AgentClusterView {
            is_start_accepted: true,
            upstream_answers,
            ..AgentClusterView::default()
        };
        (0..ms / POLL_MS).any(|_| {
            let now = self.poll();
            let step = next_step(&agent_state, &self.local.snapshot(&log_view, now));
            self.local.record_step_begun(&step);
            match &step {
                AgentStep::Follow(name) if is_primary => {
                    self.local.record_new_upstream(name.clone())
                }
                AgentStep::AskUpstream(_) => self.local.record_upstream_probe(is_primary),
                _ => {}
            }
            step == AgentStep::Kill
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
    let mut standby = Standby { backlog_bytes: 60_000 / POLL_MS, ..Standby::new() };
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
    (standby.backlog_bytes, standby.local.upstream_wal_end) = (301, Lsn(15_000));
    let now = standby.poll();
    let seen =
        standby.local.build_report(&AgentClusterView::default(), &AgentState::default(), now);
    assert_eq!((seen.replay_lag_bytes, seen.unreceived_bytes), (300, 5_000));
    assert_eq!(standby.local.lag_bytes(), 5_300);
}
