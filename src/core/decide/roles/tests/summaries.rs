//! Tests the health summaries of services, and the recording of outages and data loss.

use regent_formats::Format;

use super::bench::*;
use super::drills::Site;
use super::regions::over_regions;
use crate::authz::{AccessRole, Principal};
use crate::calendar::TimeSpan;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{
    DataLossExposure, HealthSummarizer, InstanceState, ProblemSeverity, ServiceSummary,
    WriteAvailability,
};
use crate::id::{Nonce, SessionId};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{DiscardedCommits, ServerRunState};
use crate::role::{AgentStartReport, FenceAckKind, FencerGuarantee, Lsn, Receipt, RpoGuarantee};
use crate::spec::{ReplicationMode, SyncStandbyScope};
use crate::state::ReplicatedState;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::LAST_COPY_LEVEL;
use crate::state::windows::WindowKind;
use crate::time::WallMs;

pub struct Watched {
    pub bench: Bench,
    pub summaries: HealthSummarizer,
    term: u64,
}

impl Watched {
    pub fn new(bench: Bench) -> Self {
        let mut watched = Self { bench, summaries: HealthSummarizer::default(), term: 1 };
        let first = watched.after(3_000);
        assert_eq!((first.writes, first.problems), (WriteAvailability::Ok, Vec::new()));
        watched
    }

    /// The summary that a new leader would give, whatever the state of the service.
    pub fn once(bench: Bench) -> ServiceSummary {
        Self { bench, summaries: HealthSummarizer::default(), term: 1 }.now()
    }

    /// The same for a leader that has led for long enough to read silence.
    pub fn settled(bench: Bench) -> ServiceSummary {
        Self::since_long(bench).now()
    }

    /// Such a leader.
    pub fn since_long(mut bench: Bench) -> Self {
        bench.now -= 3_000;
        let mut watched = Self { bench, summaries: HealthSummarizer::default(), term: 1 };
        watched.now();
        watched.bench.now += 3_000;
        watched
    }

    fn now(&mut self) -> ServiceSummary {
        let Bench { state, facts, now, .. } = &self.bench;
        let (term, skew) = (Some(self.term), SkewVerdict::Agrees);
        let view = LeaderView { state, facts, term, skew, now: at(*now), wall: WallMs(*now) };
        self.summaries.sample(&view);
        self.summaries
            .summarize_all(&view, state.services().values().map(AsRef::as_ref))
            .next()
            .unwrap()
    }

    pub fn after(&mut self, ms: u64) -> ServiceSummary {
        for _ in 0..ms / TICK {
            self.bench.tick();
            self.now();
        }
        self.now()
    }
}

fn codes(summary: &ServiceSummary) -> Vec<&str> {
    summary.problems.iter().map(|it| it.what.code().unwrap()).collect()
}

#[test]
fn a_lost_region_is_down_since_its_last_commit_and_a_new_leader_knows_a_lower_bound() {
    let mut it = Watched::new(Bench::in_two_regions(|_| {}));
    let lost_at = it.bench.now;
    it.bench.cut(&["a", "b"], true, 0);
    let found = it.after(10_000);
    assert_eq!(
        (found.writes, found.since.0, found.is_since_exact),
        (WriteAvailability::Down, lost_at, true)
    );
    assert_eq!(codes(&found), ["health_region_silent", "health_failover_asks", "health_silent"]);
    assert_eq!((found.instances[1].state, found.instances[1].lag), (InstanceState::Silent, None));
    assert!(found.regions["us"].unwrap().is_lower_bound);
    it.term += 1;
    assert_eq!(it.now().writes, WriteAvailability::Unknown);
    let found = it.after(3_000);
    assert!(found.since.0 < lost_at + 3_000 && !found.is_since_exact, "{found:?}");
    assert_eq!(
        (found.writes, found.region_loss),
        (WriteAvailability::Down, DataLossExposure::Unknown)
    );
    it.bench.cut(&["a", "b"], false, 0);
    assert_eq!(it.after(3_000).severity(), ProblemSeverity::Ok);
}

#[test]
fn a_standby_that_receives_nothing_lags_by_the_primarys_clock() {
    let mut it = Watched::new(Bench::in_two_regions(|policy| policy.placement.rpo_ms = 5_000));
    it.bench.agents.get_mut("c").unwrap().starves = true;
    let found = it.after(20_000);
    let lag = found.regions["us"].unwrap();
    assert_eq!((lag.ms, lag.bytes, lag.is_lower_bound), (20_000, 4_000, false));
    assert_eq!(
        (found.primary_loss, found.region_loss),
        (DataLossExposure::Nothing, DataLossExposure::About(lag))
    );
    assert_eq!(codes(&found), ["health_region_behind", "health_not_replicating"]);
    it.bench.agents.get_mut("c").unwrap().starves = false;
    assert_eq!(it.after(1_000).severity(), ProblemSeverity::Ok);
    assert_eq!(it.bench.lines.last().unwrap(), "s: the leader has no action pending");
}

#[test]
fn a_leader_that_never_saw_the_primary_takes_the_lag_from_the_log() {
    let mut it = Watched::new(Bench::in_two_regions(|_| {}));
    it.bench.agents.get_mut("c").unwrap().starves = true;
    it.after(20_000);
    it.bench.cut(&["a", "b"], true, 3_000);
    it.term += 1;
    let lag = it.after(3_000).regions["us"].unwrap();
    assert!(lag.is_lower_bound && (10_000..=20_000).contains(&lag.ms), "{lag:?}");
}

#[test]
fn a_new_leader_does_not_count_the_lag_of_a_standby_from_zero() {
    let mut it = Watched::new(Bench::in_two_regions(|policy| policy.placement.rpo_ms = 5_000));
    it.bench.agents.get_mut("c").unwrap().starves = true;
    it.after(20_000);
    it.term += 1;
    let found = it.after(1_000);
    let lag = found.regions["us"].unwrap();
    assert!(lag.is_lower_bound && (10_000..=21_000).contains(&lag.ms), "{lag:?}");
    assert!(codes(&found).contains(&"health_region_behind"), "{found:?}");
}

#[test]
fn a_standby_whose_agent_cannot_query_it_has_no_known_lag_or_backlog() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.says("b", |seen| (seen.position, seen.receiver) = (None, None));
    let standby = it.now().instances.remove(1);
    assert_eq!((standby.lag, standby.replay_bytes), (None, None));
}

#[test]
fn a_hard_rpo_limits_the_loss_of_a_region_only_while_a_witness_reports() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances[1..].iter_mut().for_each(|it| it.locality.region = "us".to_owned());
    let mut it = Watched::new(Bench::established(spec));
    it.bench.promises.rpo = Some(RpoGuarantee { ms: 5_000, witnesses: [name("b")].into() });
    for standby in ["b", "c"] {
        it.bench.agents.get_mut(standby).unwrap().starves = true;
    }
    assert_eq!(it.after(20_000).region_loss.known_ms(), Some(5_000));
    it.bench.cut(&["b"], true, 0);
    assert_eq!(it.after(3_000).region_loss.known_ms(), Some(23_000));
}

#[test]
fn a_hard_rpo_is_unproven_while_a_disarmed_primary_has_no_agent() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances[1..].iter_mut().for_each(|it| it.locality.region = "us".to_owned());
    spec.policy.placement.on_rpo = crate::spec::OnRpoExceeded::Block;
    spec.policy.placement.rpo_ms = 5_000;
    let mut bench = Bench::established(spec);
    bench.set_pause(true);
    bench.pause = bench.role().paused.as_ref().map(|pause| pause.since);
    bench.run(500);
    let mut it = Watched::since_long(bench);
    it.bench.decide_for(&["b", "c"], 2_500);
    let summary = it.now();
    assert!(codes(&summary).contains(&"health_rpo_unproven"), "{summary:#?}");
}

#[test]
fn a_lower_bound_is_no_figure_for_the_loss() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Lease)));
    assert_eq!(it.now().primary_loss.known_ms(), Some(0));
    it.bench.says("a", |seen| seen.run_state = ServerRunState::Down);
    assert_eq!(it.now().primary_loss.known_ms(), None);
}

#[test]
fn a_standby_that_receives_and_does_not_replay_is_a_warning_after_a_minute() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.says("b", |seen| seen.replay_lag_bytes = 10);
    for (ms, expected) in [(59_000, vec![]), (2_000, vec!["health_replay_stuck"])] {
        it.bench.decide_for(&["a", "b", "c"], ms);
        assert_eq!(codes(&it.now()), expected);
    }
    assert_eq!(it.after(200).severity(), ProblemSeverity::Ok);
}

#[test]
fn a_lock_on_the_agents_table_is_no_evidence_that_clients_cannot_write() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    for (is_test_commit_locked, writes) in
        [(true, WriteAvailability::Unknown), (false, WriteAvailability::Down)]
    {
        let waits = InstanceCondition::new(ConditionKind::CommitsWait, 5_000, "commits wait");
        it.bench.says("a", |seen| {
            seen.test_commit.as_mut().unwrap().succeeded = None;
            seen.conditions = vec![InstanceCondition { is_test_commit_locked, ..waits.clone() }];
        });
        assert_eq!((it.now().writes, codes(&it.now())), (writes, vec!["health_condition"]));
    }
}

#[test]
fn only_a_recent_commit_of_an_open_primary_counts() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.says("a", |seen| seen.test_commit.as_mut().unwrap().age_ms = 4_501);
    assert_eq!(codes(&it.now()), ["health_no_commit"]);
    it.bench.says("a", |seen| seen.senders.clear());
    assert_eq!(
        (it.now().writes, codes(&it.now())),
        (WriteAvailability::Down, vec!["health_lacks_standbys"])
    );
    assert_eq!(it.after(200).writes, WriteAvailability::Ok);
    it.bench.says("a", |seen| seen.serving_epoch = Default::default());
    assert_eq!(
        (it.now().writes, codes(&it.now())),
        (WriteAvailability::Down, vec!["health_closed"])
    );
    // Clients write on while a new start of the agent waits for its first renewal.
    it.bench.says("a", |seen| seen.may_have_clients = true);
    assert_eq!(
        (it.now().writes, codes(&it.now())),
        (WriteAvailability::Unknown, vec!["health_agent_resumes"])
    );
}

#[test]
fn a_silent_agent_makes_writes_and_lags_unknown() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.decide_for(&["b", "c"], 2_500);
    let found = it.now();
    assert_eq!((found.writes, found.instances[1].lag), (WriteAvailability::Unknown, None));
    assert_eq!(codes(&found), ["health_agent_silent"]);
    it.bench.decide_for(&[], 2_500);
    assert_eq!(
        (it.now().writes, it.now().severity()),
        (WriteAvailability::Unknown, ProblemSeverity::Critical)
    );
}

#[test]
fn a_quarantine_is_named_instead_of_a_silent_host() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    for (who, disk, fresh, count) in [("c", 3, &["a", "b"][..], 1), ("a", 1, &[][..], 2)] {
        // The disk is from before the first start.
        let (reply, ..) = it.bench.present(who, disk, Nonce(99));
        assert!(matches!(reply, Reply::StartQuarantined { .. }), "{reply:?}");
        it.bench.decide_for(fresh, 2_500);
        let found = it.now();
        let named = codes(&found).into_iter().filter(|it| *it == "health_instance_quarantined");
        assert_eq!(named.count(), count, "{found:?}");
        let first = found.problems[0].what.to_string();
        assert!(first.starts_with(&format!("{who} is quarantined")), "{first}");
        let removes =
            found.problems.iter().any(|it| it.next.to_string().contains("remove its data_dir"));
        assert_eq!(removes, who == "c", "only beside a primary that runs");
    }
}

#[test]
fn the_way_back_of_a_last_copy_is_named_and_its_loss_is_unknown() {
    let summary =
        |bench| Watched { bench, summaries: HealthSummarizer::default(), term: 1 }.after(3_000);
    let found = summary(Bench::without_state(
        spec(ReplicationMode::Quorum),
        LAST_COPY_LEVEL,
        &["a", "b", "c"],
    ));
    assert_eq!(found.problems[0].next.code(), Some("next_last_copy"), "{found:?}");
    assert_eq!(
        summary(Bench::admitted(spec(ReplicationMode::Quorum), None)).primary_loss,
        DataLossExposure::Unknown
    );
}

#[test]
fn no_loss_is_promised_only_while_commits_wait_for_a_standby_that_reports() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    assert_eq!(
        (it.now().primary_loss, it.now().region_loss),
        (DataLossExposure::Nothing, DataLossExposure::NoStandby)
    );
    it.bench.says("a", |seen| seen.sync_commit_tampering = "synchronous_commit is off".into());
    assert!(matches!(it.now().primary_loss, DataLossExposure::About(_)));
    it.bench.cut(&["b", "c"], true, 0);
    assert_eq!(it.after(3_000).primary_loss, DataLossExposure::Unknown);
    let mut lease = Watched::new(Bench::established(spec(ReplicationMode::Lease)));
    assert!(matches!(lease.now().primary_loss, DataLossExposure::About(_)));
    let probe =
        crate::role::observe::LoginProbeResult::Failed { since_ms: 10_000, reason: "busy".into() };
    lease.bench.says("a", |seen| seen.probe = probe);
    assert_eq!(lease.now().primary_loss, DataLossExposure::Unknown, "its position is stale");
}

#[test]
fn the_loss_is_unknown_while_the_primary_may_run_without_its_agent() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.decide_for(&["b", "c"], 2_500);
    assert_eq!(it.now().primary_loss, DataLossExposure::Unknown);
}

#[test]
fn the_loss_is_unknown_to_a_leader_that_has_never_seen_the_primary() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.cut(&["a"], true, 0);
    (it.bench.facts, it.term) = (Default::default(), 2);
    assert_eq!(it.after(200).primary_loss, DataLossExposure::Unknown);
}

#[test]
fn a_crash_does_not_hide_that_commits_have_skipped_the_standbys() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.says("a", |seen| seen.sync_commit_tampering = "synchronous_commit is off".into());
    it.bench.says("a", |seen| {
        (seen.run_state, seen.sync_commit_tampering) = (ServerRunState::Down, String::new())
    });
    assert_ne!(it.now().primary_loss, DataLossExposure::Nothing);
}

#[test]
fn availability_is_of_the_time_in_which_the_service_was_watched() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.bench.window(WindowKind::Freeze, 0, 10_000);
    site.bench.cut(&["a"], true, 0);
    site.run(19_000);
    let period = TimeSpan { from: WallMs(0), until: WallMs(site.bench.now) };
    let found = site.bench.state.availability_summary(&spec(ReplicationMode::Quorum), period);
    assert!(
        (19_000..=20_000).contains(&found.observed_ms) && found.availability_ppm < 500_000,
        "{found:?}"
    );
}

#[test]
fn an_outage_keeps_its_first_cause_when_an_operator_ends_it() {
    let mut site = Site::new(over_regions(SyncStandbyScope::Region));
    site.bench.cut(&["a", "b"], true, 0);
    site.run(3_000);
    site.bench.fail_over_cross_region();
    assert_eq!(site.bench.vote("bob", VoteChoice::YesUnproven), "");
    site.run(2_000);
    site.bench.cut(&["a", "b"], false, 0);
    site.run(20_000);
    let outage = &site.bench.state.records()[&service()].outages[0];
    assert_eq!((site.bench.holder(), outage.cause.as_str()), ("c", "RegionDown"));
}

/// After a failover, `c` reports a rewind from its fork. `b` and the old primary `a` report other forks.
fn with_losses() -> Site {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.bench.cut(&["a"], true, 3_000);
    site.bench.cut(&["a"], false, 3_000);
    let present = site.bench.role().promoted.unwrap().timeline;
    for (who, timeline) in [("a", 0), ("b", 0), ("c", present)] {
        let discarded = DiscardedCommits {
            fork: Lsn(100),
            timeline,
            count: 30,
            is_partial: false,
            kept_in: "/wal".into(),
        };
        site.bench.says(who, |seen| seen.discarded = Some(discarded));
    }
    site.run(1_000);
    site
}

#[test]
fn a_measured_loss_is_recorded_once_and_only_with_the_failover_that_caused_it() {
    let Site { bench, .. } = with_losses();
    let all = bench.state.measured_losses(&service());
    let found: Vec<_> = all.iter().map(|it| (it.instance.as_str(), it.operation)).collect();
    assert_eq!(found, [("a", bench.role().operation), ("b", None), ("c", bench.role().operation)]);
}

#[test]
fn formats_of_measured_losses_are_read_and_written_as_each_release_did() {
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-losses",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("losses", with_losses().bench.state)]);
}

#[test]
fn an_agent_counts_as_refused_for_its_start_but_not_for_a_receipt_that_came_late() {
    let mut it = Watched::new(Bench::established(spec(ReplicationMode::Quorum)));
    it.bench.cut(&["c"], true, 1_000);
    let row = &it.bench.role().instances[&name("c")];
    let receipt = Box::new(Receipt {
        instance: name("c"),
        fence: it.bench.state.revision(),
        proof: FenceAckKind::Detached,
        position: None,
        boot: row.boot,
        nonce: row.nonce,
        generation: row.disk,
        is_proven: true,
    });
    let late = StateCommand::Role(service(), RoleCommand::RecordReceipt { receipt, stopped: None });
    let reply = it.bench.apply_as(&Principal::new(AccessRole::Agent, "s/c"), late);
    assert!(matches!(reply, Reply::Rejected(_)), "{reply:?}");
    assert!(!codes(&it.after(5_000)).contains(&"health_agent_refused"));

    let start = AgentStartReport {
        session: SessionId(it.bench.state.revision().next().0),
        nonce: Nonce(9),
        boot: 0,
        disk: 3,
        seen: Default::default(),
        data: None,
        fencer: FencerGuarantee::Armed,
        run: Nonce(0),
    };
    let start = RoleCommand::AcceptStart { instance: name("c"), start: start.into(), level: None };
    it.bench
        .apply_as(&Principal::new(AccessRole::Agent, "s/c"), StateCommand::Role(service(), start));
    assert!(codes(&it.after(1_000)).contains(&"health_agent_refused"));
}
