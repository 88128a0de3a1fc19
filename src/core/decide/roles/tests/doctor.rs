//! Tests the findings of `regent doctor`. Each test introduces one defect into a healthy service,
//! and expects the matching finding to be the only new one.

mod pauses;

use super::bench::*;
use super::drills::Site;
use super::regions::over_regions;
use crate::authz::{AccessRole, Principal};
use crate::calendar::DAY_MS;
use crate::command::{ClusterCommand, DrillCommand, RoleCommand, SessionCommand, StateCommand};
use crate::decide::doctor::{
    DoctorFinding, DoctorInputs, FindingSeverity, LatencyBaselines, examine_voters,
};
use crate::decide::roles::LeaderView;
use crate::decide::summary::HealthSummarizer;
use crate::decide::voters::Voter;
use crate::drill::{
    DrillAbortMetrics, DrillPlan, DrillStep, RecoveryTargets, SwitchoverDestination,
};
use crate::id::{Locality, NodeId, Nonce};
use crate::lease::skew::SkewVerdict;
use crate::reply::Reply;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{InstanceGauges, InstanceStatusReport, RestorableRanges};
use crate::role::{AgentStartReport, FencerGuarantee};
use crate::spec::{
    OnLossBoundViolation, ReplicationMode, ServiceSpec, SurvivalTarget, SyncStandbyScope,
};
use crate::state::recovery::TierRecoveryTargets;
use crate::state::windows::WindowKind;
use crate::time::WallMs;

const MANUAL: &str = include_str!("../../../../../docs/doctor.md");
const PROBLEMS: &str = include_str!("../../../../../docs/problems.md");
/// A service in one region that was never drilled, has the default policy, and has been observed
/// for less than an hour, has these.
const USUAL: [&str; 5] = [
    "note drill_old",
    "note fence_waiver_implicit",
    "note pause_history_short",
    "note restore_untested",
    "note single_point_region",
];

type Plant = fn(&mut InstanceStatusReport);

struct Clinic {
    bench: Bench,
    summaries: HealthSummarizer,
    baselines: LatencyBaselines,
    voters: Vec<Voter>,
    term: u64,
    /// How far the doctor's wall clock is ahead.
    later_ms: u64,
}

/// Severity and code, which the manual must list together.
fn label(finding: &DoctorFinding) -> String {
    let (code, severity) = finding.code_and_severity();
    let mut rows = MANUAL.lines().chain(PROBLEMS.lines());
    let row = rows.find(|line| line.starts_with(&format!("| `{code}` |")));
    assert!(row.is_some_and(|row| row.contains(severity.as_str())), "{code} is not in the manual");
    let advice = finding.advice("s");
    assert!(!advice.description.is_empty() && !advice.fix.is_empty());
    if severity > FindingSeverity::Note {
        println!("{code}: {}; fix: {}", advice.description, advice.fix);
    }
    format!("{} {code}", severity.as_str())
}

/// Each word is the region, zone and host of a voter in three letters. The first one leads; `-` is down.
fn voters(places: &str) -> Vec<Voter> {
    let voter = |(id, word): (u64, &str)| {
        let [region, zone, host] = [0, 1, 2].map(|at| word[at..=at].to_owned());
        let (locality, is_current) = (Locality { region, zone, host }, !word.ends_with('-'));
        Voter { node: NodeId(id), locality, is_leader: id == 1, is_current }
    };
    (1..).zip(places.split(' ')).map(voter).collect()
}

impl Clinic {
    fn of(bench: Bench) -> Self {
        let (summaries, baselines, voters) = Default::default();
        let mut clinic = Self { bench, summaries, baselines, voters, term: 1, later_ms: 0 };
        clinic.run(17_000);
        clinic
    }

    fn with(mode: ReplicationMode, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut spec = spec(mode);
        change(&mut spec);
        Self::of(Bench::established(spec))
    }

    fn sound() -> Self {
        Self::with(ReplicationMode::Quorum, |_| {})
    }

    fn run(&mut self, ms: u64) -> &mut Self {
        self.plant(ms, "a", |_| {})
    }

    /// Runs while each agent in `hosts` reports something else than a sound host does.
    fn plant(
        &mut self,
        ms: u64,
        hosts: &str,
        plant: impl Fn(&mut InstanceStatusReport),
    ) -> &mut Self {
        for _ in 0..ms / 200 {
            self.bench.run(200);
            let wall = WallMs(self.bench.now);
            for who in ["a", "b", "c"] {
                if self.bench.agents[who].cut {
                    continue;
                }
                self.bench.says(who, |seen| {
                    seen.gauges = InstanceGauges {
                        commit_us: Some(2_000),
                        min_free_bytes: Some(2 << 30),
                        ..InstanceGauges::default()
                    };
                    let windows = vec![(WallMs(0), wall)];
                    seen.restore_windows = Some(RestorableRanges {
                        windows,
                        newest_backup: Some(wall),
                        ..RestorableRanges::default()
                    });
                    if hosts.contains(who) {
                        plant(seen);
                    }
                });
            }
            let view = view(&self.bench, self.term, 0);
            self.summaries.sample(&view);
            self.baselines.sample(&view);
        }
        self
    }

    fn findings(&self) -> Vec<DoctorFinding> {
        let view = &view(&self.bench, self.term, self.later_ms);
        let services = view.state.services().values().map(AsRef::as_ref);
        let summaries: Vec<_> = self.summaries.summarize_all(view, services).collect();
        let doctor = DoctorInputs {
            view,
            baselines: &self.baselines,
            voters: &self.voters,
            hook_timeout_ms: None,
        };
        doctor.examine(&summaries).into_iter().map(|(_, it)| it).collect()
    }

    fn labels(&self) -> Vec<String> {
        let mut all: Vec<_> = self.findings().iter().map(label).collect();
        all.sort();
        all
    }

    #[track_caller]
    fn finds(&self, expected: &[&str]) {
        let mut found = self.labels();
        found.retain(|it| !USUAL.contains(&it.as_str()));
        assert_eq!(found, expected);
    }

    fn target(&mut self, targets: TierRecoveryTargets) -> &mut Self {
        self.bench.apply(StateCommand::Cluster(ClusterCommand::SetTargets { tier: 1, targets }));
        self
    }

    /// The agent starts again, with a new fencer.
    fn restart(&mut self, who: &str, fencer: FencerGuarantee) {
        let (by, nonce) = (Principal::new(AccessRole::Agent, format!("s/{who}")), Nonce(99));
        let open = StateCommand::Session(SessionCommand::Open {
            ttl_ms: self.bench.session_ttl_ms(),
            renew_interval_ms: 300,
            fence_budget_ms: 250,
            nonce,
            label: who.into(),
        });
        let Reply::SessionOpened { session, .. } = self.bench.apply_as(&by, open) else { panic!() };
        let row = &self.bench.role().instances[&name(who)];
        let (boot, disk, seen) = (row.boot, row.disk, row.directive.number());
        let (wal, mut data) = (self.bench.agents[who].wal, row.data);
        data.iter_mut().for_each(|it| (it.epoch, it.position) = (wal.epoch, Some(wal)));
        let start = Box::new(AgentStartReport {
            session,
            nonce,
            boot,
            disk,
            seen,
            data,
            fencer,
            run: nonce,
        });
        let accept = RoleCommand::AcceptStart { instance: name(who), start, level: None };
        let reply = self.bench.apply_as(&by, StateCommand::Role(service(), accept));
        assert!(matches!(reply, Reply::StartAccepted { .. }), "{reply:?}");
    }
}

fn view(bench: &Bench, term: u64, later_ms: u64) -> LeaderView<'_> {
    let (Bench { state, facts, now, .. }, skew) = (bench, SkewVerdict::Agrees);
    LeaderView { state, facts, term: Some(term), skew, now: at(*now), wall: WallMs(now + later_ms) }
}

#[test]
fn a_sound_service_has_only_notes() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        assert_eq!(Clinic::with(mode, |_| {}).labels(), USUAL);
    }
}

#[test]
fn the_explicit_fence_waiver_is_recommended_until_it_is_set() {
    let it = Clinic::with(ReplicationMode::Quorum, |it| {
        it.policy.approvals.explicit_fence_waiver = Some(true)
    });
    assert!(!it.labels().contains(&"note fence_waiver_implicit".to_owned()));
}

#[test]
fn each_problem_that_an_agent_reports_is_one_finding() {
    let mut it = Clinic::sound();
    let plants: [(&str, Plant); 10] = [
        ("note clone_replaces_data", |seen| {
            (seen.gauges.data_bytes, seen.disk_free_bytes) = (Some(9 << 30), 8 << 30)
        }),
        ("warning disk_low", |seen| seen.gauges.min_free_bytes = Some((2 << 30) - 1)),
        ("warning disk_low", |seen| {
            (seen.gauges, seen.disk_free_bytes) = (InstanceGauges::default(), 9)
        }),
        ("unchecked disk_unchecked", |seen| seen.gauges.min_free_bytes = None),
        ("warning fencer_slow", |seen| {
            (seen.fencer.slowest_fence_ms, seen.fencer.fence_budget_ms) = (126, 250)
        }),
        ("warning fencer_no_deadline", |seen| seen.fencer.has_kernel_deadline = Some(false)),
        ("critical commits_unprotected", |seen| seen.sync_commit_tampering = "so".into()),
        ("unchecked backups_unchecked", |seen| seen.restore_windows = None),
        ("critical backup_missing", |seen| {
            seen.restore_windows = Some(RestorableRanges::default())
        }),
        ("note archive_past_gap", |seen| {
            seen.restore_windows.as_mut().unwrap().windows.insert(0, (WallMs(0), WallMs(0)))
        }),
    ];
    for (expected, plant) in plants {
        it.plant(200, "a", plant).finds(&[expected]);
    }
    for (expected, kind) in [
        ("critical disk_full", ConditionKind::DiskFull),
        ("warning archive_gap", ConditionKind::ArchiveGap),
        ("critical backup_damaged", ConditionKind::BackupDamaged),
        ("critical archive_unreadable", ConditionKind::ArchiveUnreadable),
        ("critical archive_foreign", ConditionKind::ArchiveForeign),
        ("critical archive_fails", ConditionKind::ArchiveFails),
        ("warning certificate_expires", ConditionKind::CertificateExpires),
        ("warning service_degraded", ConditionKind::ConfigInvalid),
        ("critical writes_down", ConditionKind::WritesRefused),
    ] {
        let held = InstanceCondition::new(kind, 0, "the agent's words");
        it.plant(200, "a", |seen| seen.conditions = vec![held.clone()]).finds(&[expected]);
    }
    it.plant(200, "a", |seen| seen.test_commit = None).finds(&["warning writes_unknown"]);
    it.run(200).restart("b", FencerGuarantee::Weak);
    it.finds(&["warning fencer_weak"]);
}

#[test]
fn a_lost_standby_makes_both_other_instances_single_points_and_not_their_zones() {
    let mut it = Clinic::sound();
    it.bench.cut(&["c"], true, 0);
    it.run(20_000).finds(&[
        "unchecked instance_unchecked",
        "warning service_degraded",
        "warning single_point_instance",
        "warning single_point_instance",
    ]);
}

#[test]
fn a_primary_without_a_successor_is_critical() {
    Clinic::with(ReplicationMode::Quorum, |spec| {
        spec.instances[1..].iter_mut().for_each(|it| it.priority = 0)
    })
    .finds(&["critical single_point_instance"]);
}

#[test]
fn a_shared_host_is_a_warning_and_a_shared_zone_beyond_the_goal_a_note() {
    Clinic::with(ReplicationMode::Quorum, |spec| {
        spec.instances[2].locality = spec.instances[1].locality.clone()
    })
    .finds(&["warning single_point_host"]);
    Clinic::with(ReplicationMode::Quorum, |spec| spec.instances[2].locality.zone = "z1".into())
        .finds(&["note single_point_zone"]);
    Clinic::with(ReplicationMode::Quorum, |spec| spec.instances[2].locality.zone.clear())
        .finds(&["unchecked zones_unchecked"]);
}

#[test]
fn an_area_with_the_primary_and_most_voters_is_a_single_point() {
    let mut it =
        Clinic::with(ReplicationMode::Quorum, |spec| spec.policy.survive = SurvivalTarget::Zone);
    it.voters = voters("ra1 rb2 rc3-");
    it.voters[0].locality.zone = "z0".into();
    it.finds(&[]);
    it.voters[1].locality.zone = "z0".into();
    it.finds(&["critical single_point_zone"]);

    let mut it =
        Clinic::with(ReplicationMode::Lease, |spec| spec.instances[2].locality.region = "u".into());
    it.voters = voters("ra1 ub2 xc3");
    it.finds(&[]);
    it.voters = voters("ra1 rb2 uc3");
    it.finds(&["warning single_point_region"]);
}

#[test]
fn the_voters_need_a_leader_a_spare_and_separate_places() {
    for (places, expected) in [
        ("ea1 ub2 xc3", ""),
        ("ea1 eb2 ec3", "note nodes_colocated"),
        ("ea1 eb2 uc3", "warning nodes_colocated"),
        ("ea1 ea2 ec3", "warning nodes_colocated"),
        ("ea1 ea1 ea1", "warning nodes_colocated"),
        ("ea1", "warning no_spare_node"),
        ("ea1 ub2 xc3-", "warning node_down, warning no_spare_node"),
        ("ea1 eb2 uc3 ud4 xe5-", "warning node_down, warning nodes_colocated"),
        ("ea1 ub2-", "warning node_down, critical no_leader"),
    ] {
        let found = examine_voters(&voters(places)).into_iter().map(DoctorFinding::Cluster);
        assert_eq!(Vec::from_iter(found.map(|it| label(&it))).join(", "), expected, "{places}");
    }
}

#[test]
fn a_freeze_and_a_pause_are_named_once() {
    let mut it = Clinic::sound();
    it.bench.window(WindowKind::Freeze, 0, DAY_MS);
    it.finds(&["warning frozen"]);
    let pause = RoleCommand::SetPause { paused: true, reason: "so".into() };
    it.bench.apply(StateCommand::Role(service(), pause));
    it.finds(&["unchecked failover_unchecked", "warning frozen", "warning paused"]);
}

#[test]
fn lease_mode_misses_targets_that_quorum_mode_meets() {
    for (rto_ms, rpo_ms) in [(Some(2_000), None), (None, Some(0))] {
        let targets = TierRecoveryTargets {
            recovery: RecoveryTargets { rto_ms, rpo_ms },
            ..Default::default()
        };
        Clinic::sound().target(targets).finds(&[]);
        Clinic::with(ReplicationMode::Lease, |_| {})
            .target(targets)
            .finds(&["warning policy_cannot_hold"]);
    }
}

#[test]
fn a_loss_bound_can_be_too_strict_or_too_lax() {
    Clinic::with(ReplicationMode::Lease, |spec| spec.policy.loss_bound.max_ms = 1_000)
        .finds(&["warning policy_cannot_hold", "warning single_point_instance"]);
    Clinic::with(ReplicationMode::Lease, |spec| {
        spec.policy.loss_bound.on_violation = OnLossBoundViolation::Accept
    })
    .finds(&["note policy_risky"]);
}

#[test]
fn a_hold_limit_cannot_hold_after_a_fencer_without_one() {
    let (mut it, mut limited) = (Clinic::sound(), spec(ReplicationMode::Quorum));
    limited.policy.placement.hold_limit_ms = 10_000;
    it.restart("a", FencerGuarantee::Armed);
    it.bench.put(limited.clone());
    it.finds(&["warning policy_cannot_hold"]);
    Clinic::of(Bench::established(limited)).finds(&[]);
}

#[test]
fn a_region_behind_its_rpo_is_found() {
    let mut spec = over_regions(SyncStandbyScope::Region);
    spec.policy.placement.rpo_ms = 2_000;
    let mut it = Clinic::of(Bench::established(spec));
    it.bench.agents.get_mut("c").unwrap().starves = true;
    assert!(it.run(4_000).labels().contains(&"warning rpo_exceeded".to_owned()));
}

#[test]
fn the_archive_and_the_backup_grow_old() {
    let mut it = Clinic::sound();
    it.later_ms = 3_600_000;
    it.finds(&[]);
    it.later_ms = 3 * DAY_MS / 2;
    it.finds(&["warning archive_behind"]);
    it.later_ms += 1;
    it.finds(&["warning archive_behind", "warning backup_old"]);
}

#[test]
fn the_age_at_which_a_backup_is_old_follows_the_schedule_of_the_primary() {
    for (limit_ms, expected) in [
        (600_000, &["warning backup_old"][..]),
        (7 * DAY_MS, &["warning archive_behind", "warning backup_old"]),
    ] {
        let mut it = Clinic::sound();
        it.plant(1_000, "a", |seen| {
            seen.restore_windows.as_mut().unwrap().backup_age_limit_ms = Some(limit_ms);
        });
        it.later_ms = limit_ms;
        it.finds(&expected[..expected.len() - 1]);
        it.later_ms += 1;
        it.finds(expected);
    }
}

#[test]
fn a_drill_counts_if_it_passed_and_is_younger_than_the_target() {
    let drilled = |rto_ms| {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        let plan = Box::new(DrillPlan {
            name: "x".into(),
            service: service(),
            window: None,
            targets: RecoveryTargets { rto_ms: Some(rto_ms), rpo_ms: None },
            guards: DrillAbortMetrics::DEFAULT,
            steps: vec![DrillStep::Switchover {
                to: SwitchoverDestination::Near,
                unprotected: false,
            }],
        });
        site.bench.apply(StateCommand::Drill(DrillCommand::Begin {
            plan,
            probe: Nonce(1),
            waits: false,
        }));
        site.run(40_000);
        let mut it = Clinic::of(site.bench);
        it.target(TierRecoveryTargets { max_drill_age_ms: Some(600_000), ..Default::default() });
        it
    };
    drilled(100).finds(&["warning drill_failed", "warning drill_old"]);
    let mut it = drilled(1_000);
    assert_eq!(it.labels(), USUAL[1..]);
    it.later_ms = 600_000;
    it.finds(&["warning drill_old"]);
}

#[test]
fn latency_and_lag_are_compared_with_a_past_that_a_new_leader_lacks() {
    let mut it = Clinic::sound();
    it.plant(30_000, "a", |seen| seen.gauges.commit_us = Some(40_000))
        .finds(&["warning commit_latency_unusual"]);
    it.plant(8_000, "b", |seen| seen.replay_lag_bytes = 2_000).finds(&["warning lag_unusual"]);
    it.plant(8_000, "a", |seen| seen.gauges.commit_us = None)
        .finds(&["unchecked baseline_unchecked"]);
    it.run(8_000).finds(&[]);
    it.term += 1;
    assert!(!it.run(1_000).baselines.is_report_collection_over(2));
    assert!(it.run(2_000).baselines.is_report_collection_over(2));
    it.finds(&["unchecked baseline_unchecked", "unchecked pauses_unchecked"]);
}
