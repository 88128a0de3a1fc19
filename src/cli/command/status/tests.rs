//! Compares the output of `regent status` with golden files, which `UPDATE=1` rewrites. The core
//! crate's tests cover which situation produces which health summary.
#![allow(clippy::unwrap_used)]

use regent_core::decide::summary::{
    Code, DataLossExposure, HealthProblem, InstanceState, InstanceSummary, ProblemSeverity,
    ServiceSummary, StandbyReceiveLag, WriteAvailability,
};
use regent_core::id::Locality;
use regent_core::reason;
use regent_core::reason::Reason;
use regent_core::role::logical_slots::{SlotCheck, SlotReadiness};
use regent_core::role::observe::{InstanceVersions, RestorableRanges, ServerRunState};
use regent_core::spec::EngineKind;
use regent_core::time::WallMs;
use regent_rpc::convert::summary::summary_to_proto;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::policy::CoordinatorLoss::{self, Hold, Stop};

use super::gather::{ClusterStatus, CoordinatorStatusReply};
use super::leaderless::LastKnownService;
use super::screen;
use crate::error::CliError;

const NOW: u64 = 1_800_000_000_000;

/// `orders` has pg1 and pg2 in `eu`, and pg3 in `us`. `billing` is always well.
struct Scene {
    orders: ServiceSummary,
    dead_nodes: u64,
}

fn well(service: &str) -> ServiceSummary {
    let instance = |(name, region, zone): (&str, &str, &str)| InstanceSummary {
        name: name.parse().unwrap(),
        locality: Locality { region: region.into(), zone: zone.into(), host: String::new() },
        is_old_primary: false,
        relay: None,
        ca_bundle_hash: None,
        versions: None,
        is_sync: name == "pg2",
        state: if name == "pg1" {
            InstanceState::Runs(ServerRunState::Primary)
        } else {
            InstanceState::Streaming
        },
        report_age_ms: Some(100),
        lag: Some(StandbyReceiveLag::default()),
        replay_bytes: Some(0),
        logical_slots: None,
        stop_check: regent_core::state::permits::StopCheckResult::Safe,
    };
    let mut summary = ServiceSummary {
        service: service.parse().unwrap(),
        engine: EngineKind::Postgres,
        writes: WriteAvailability::Ok,
        since: WallMs(NOW - 134_000),
        is_since_exact: true,
        primary: Some("pg1".parse().unwrap()),
        instances: [("pg1", "eu", "a"), ("pg2", "eu", "b"), ("pg3", "us", "a")]
            .map(instance)
            .into(),
        regions: Default::default(),
        primary_loss: DataLossExposure::Nothing,
        region_loss: DataLossExposure::Unknown,
        restorable: Some(RestorableRanges {
            windows: Vec::new(),
            newest_backup: Some(WallMs(NOW - 15_000_000)),
            highest_timeline: None,
            backup_age_limit_ms: None,
        }),
        problems: Vec::new(),
    };
    set_lag(&mut summary, 300);
    summary
}

fn last_known((service, holder, on_loss): (&str, &str, CoordinatorLoss)) -> LastKnownService {
    let (service, holder, on_coordinator_loss) = (service.into(), holder.into(), on_loss.into());
    let set = Some(v1::SyncSet { k: 1, ..Default::default() });
    LastKnownService {
        role: v1::Role { service, holder, set, ..Default::default() },
        policy: v1::Policy { on_coordinator_loss, ttl_ms: Some(10_000), ..Default::default() },
    }
}

fn set_lag(summary: &mut ServiceSummary, ms: u64) {
    let lag = StandbyReceiveLag { ms, bytes: ms * 90, is_lower_bound: false };
    (summary.instances[2].lag, summary.region_loss) = (Some(lag), DataLossExposure::About(lag));
    summary.regions.insert("us".into(), Some(lag));
}

impl Scene {
    fn new() -> Self {
        Self { orders: well("orders"), dead_nodes: 0 }
    }

    fn with(mut self, severity: ProblemSeverity, what: Reason, next: Reason) -> Self {
        self.orders
            .problems
            .push(HealthProblem { severity, ..HealthProblem::new(Code::StandbyIdle, what, next) });
        self
    }

    fn down(mut self, what: Reason, next: Reason) -> Self {
        self.orders.writes = WriteAvailability::Down;
        if self.orders.instances[0].state != InstanceState::Runs(ServerRunState::Primary) {
            let lag =
                StandbyReceiveLag { is_lower_bound: true, ..self.orders.instances[2].lag.unwrap() };
            (self.orders.instances[2].lag, self.orders.region_loss) =
                (Some(lag), DataLossExposure::About(lag));
            self.orders.regions.insert("us".into(), Some(lag));
            if self.orders.primary_loss != DataLossExposure::Nothing {
                self.orders.primary_loss = DataLossExposure::About(lag);
            }
        }
        self.with(ProblemSeverity::Critical, what, next)
    }

    /// The problem that was added last is minor.
    fn minor(mut self) -> Self {
        self.orders.problems.last_mut().unwrap().is_minor = true;
        self
    }

    fn runs(mut self, which: &[usize], run: ServerRunState) -> Self {
        which.iter().for_each(|at| self.orders.instances[*at].state = InstanceState::Runs(run));
        self
    }

    fn silent(mut self, which: &[usize]) -> Self {
        for at in which {
            let it = &mut self.orders.instances[*at];
            (it.state, it.report_age_ms) = (InstanceState::Silent, Some(NOW - self.orders.since.0));
            (it.lag, it.replay_bytes) = (None, None);
            match at {
                0 => self.orders.restorable = None,
                _ => self.orders.primary_loss = self.orders.region_loss,
            }
        }
        self
    }

    fn status(&self, service: Option<&str>) -> ClusterStatus {
        let member = |(id, region): (u64, &str)| v1::Member {
            id,
            voter: true,
            locality: Some(v1::Locality { region: region.into(), ..Default::default() }),
            ..Default::default()
        };
        let members = [(1, "eu"), (2, "us"), (3, "ap")].map(member).into();
        let leader = if self.dead_nodes < 2 { 3 } else { 0 };
        let newest_view = v1::StatusResponse { leader, members, ..Default::default() };
        let view = |id| {
            let endpoint = format!("node{id}:7400");
            let node = Some(v1::NodeStatus { id, warns_of_expiry: true, ..Default::default() });
            let answer = match id > self.dead_nodes {
                true => Ok(v1::StatusResponse { node, ..newest_view.clone() }),
                false => Err(CliError::unreachable("")
                    .with_cause_text(format!("{endpoint}: tcp connect error"))),
            };
            CoordinatorStatusReply { endpoint, answer }
        };
        let mut billing = well("billing");
        for (it, name) in billing.instances.iter_mut().zip(["db1", "db2", "db3"]) {
            (it.name, it.locality.region) = (name.parse().unwrap(), "us".into());
        }
        (billing.primary, billing.regions) = ("db1".parse().ok(), Default::default());
        let all = [billing, self.orders.clone()].map(|it| summary_to_proto(&it, WallMs(NOW)));
        let health = match leader {
            0 => Err(CliError::unreachable("the coordinators have no leader")),
            _ => Ok(all[usize::from(service.is_some())..].to_vec()),
        };
        let known = [("billing", "db1", Stop), ("orders", "pg1", Hold)].map(last_known);
        let last_known = known.into_iter().skip(usize::from(service.is_some())).collect();
        let (service, views) = (service.map(str::to_owned), (1..=3).map(view).collect());
        ClusterStatus {
            service,
            views,
            newest_view,
            health,
            roles: Vec::new(),
            windows: Vec::new(),
            last_known,
        }
    }

    fn shows(&self, name: &str, severity: &str) {
        let (all, one) = (self.status(None), self.status(Some("orders")));
        assert_eq!(screen::overall_severity(&all).0, severity, "{name}");
        let [all, one] = [&all, &one].map(screen::as_text);
        let text = format!("$ regent status\n{all}\n$ regent status orders\n{one}");
        let mut rows = text.lines().filter(|line| line.trim_start().contains("  "));
        assert!(rows.all(|row| row.len() <= 100), "{text}");
        let path = format!("{}/testdata/screens/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert_eq!(text, std::fs::read_to_string(path).unwrap(), "run `make fix`");
    }
}

#[test]
fn screens_of_services_that_take_writes() {
    Scene::new().shows("well", "ok");
    let (id, region, instances) = (1570_u64, "us", "pg2");
    Scene::new()
        .with(ProblemSeverity::Ok, reason!(health_drill, id), reason!(next_drill_show, id))
        .shows("drill", "ok");
    let behind = reason!(health_region_behind, region, lag_ms = 21_000_u64, rpo_ms = 5_000_u64);
    let mut scene =
        Scene::new().with(ProblemSeverity::Warning, behind, reason!(next_check_link, region));
    set_lag(&mut scene.orders, 21_000);
    scene.shows("region-behind", "warning");
    Scene::new()
        .silent(&[1])
        .with(ProblemSeverity::Warning, reason!(health_unprotected), reason!(next_start_standby))
        .with(
            ProblemSeverity::Warning,
            reason!(health_silent, instances),
            reason!(next_check_hosts, instances),
        )
        .shows("unprotected", "warning");
}

#[test]
fn screen_of_logical_slots() {
    let check = |readiness| SlotCheck { slots: vec![("cdc".into(), readiness)], is_complete: true };
    let why = check(SlotReadiness::Temporary).warning().unwrap();
    let (what, next) = (reason!(health_slots_at_risk, why), reason!(next_see_logical_slots));
    let mut scene = Scene::new().with(ProblemSeverity::Warning, what, next);
    scene.orders.instances[1].logical_slots = Some(check(SlotReadiness::Ready));
    scene.orders.instances[2].logical_slots = Some(check(SlotReadiness::Temporary));
    scene.shows("logical-slots", "warning");
}

#[test]
fn screens_of_outages() {
    let (service, primary, instances, have, need) = ("orders", "pg1", "pg2", 0_u64, 1_u64);
    let mut scene = Scene::new();
    scene.orders.since = WallMs(NOW - 900);
    let wait = reason!(next_wait_or_explain, service, kind = "failover");
    (scene.silent(&[0]).runs(&[1, 2], ServerRunState::Standby))
        .down(reason!(health_host_silent, primary), wait.clone())
        .with(ProblemSeverity::Ok, reason!(health_role_change, kind = "failover"), wait)
        .minor()
        .shows("failover", "critical");
    let paused = reason!(health_paused, by = "operator/ann", why = "disk swap");
    (Scene::new().runs(&[0], ServerRunState::Down).runs(&[1, 2], ServerRunState::Standby))
        .down(reason!(health_not_running, primary, state = "down"), reason!(next_resume, service))
        .with(ProblemSeverity::Warning, paused, reason!(next_resume, service))
        .shows("paused", "critical");
    let degrade = reason!(next_degrade, service);
    let slow =
        reason!(health_fencer_slow, instance = "pg3", took_ms = 192_u64, budget_ms = 250_u64);
    (Scene::new().silent(&[1]))
        .down(
            reason!(health_lacks_standbys, primary, have, need, members = instances),
            reason!(next_replace_standby, service, standby = "pg2", degrade),
        )
        .with(
            ProblemSeverity::Warning,
            reason!(health_silent, instances),
            reason!(next_check_hosts, instances),
        )
        .with(ProblemSeverity::Warning, slow, reason!(next_raise_budget, ms = 384_u64))
        .minor()
        .shows("no-standby", "critical");
}

#[test]
fn screens_of_outages_that_wait_for_an_operator() {
    let (service, primary, instances, have) = ("orders", "pg1", "pg2", 0_u64);
    let approve = reason!(next_approve, service, id = 1570_u64, to = "pg3");
    let (kind, detail) = ("writes_refused", "cannot execute UPDATE in a read-only transaction");
    Scene::new()
        .down(
            reason!(health_condition, instance = primary, kind, detail),
            reason!(next_fix_condition, primary),
        )
        .shows("read-only", "critical");
    let asks = reason!(health_failover_asks, to = "pg3", region = "us", have, need = 2_u64);
    (Scene { dead_nodes: 1, ..Scene::new() }.silent(&[0, 1]).runs(&[2], ServerRunState::Standby))
        .down(reason!(health_region_silent, region = "eu", primary), approve.clone())
        .with(ProblemSeverity::Warning, asks, approve)
        .with(
            ProblemSeverity::Warning,
            reason!(health_silent, instances),
            reason!(next_check_hosts, instances),
        )
        .shows("approval", "critical");
    (Scene::new().runs(&[0], ServerRunState::Stopping))
        .down(reason!(health_cutover, kind = "upgrade"), reason!(next_database_show, service))
        .shows("upgrade", "critical");
}

#[test]
fn screens_of_other_engines_have_none_of_the_terms_of_postgresql() {
    for (engine, name) in [(EngineKind::Driver, "driver"), (EngineKind::Exec, "program")] {
        let mut scene = Scene::new();
        (scene.orders.engine, scene.orders.restorable) = (engine, None);
        scene.orders.primary_loss = DataLossExposure::About(StandbyReceiveLag::default());
        for it in &mut scene.orders.instances[1..] {
            it.is_sync = false;
            it.state = if engine == EngineKind::Exec { InstanceState::Ready } else { it.state };
        }
        scene.shows(name, "ok");
        let text = screen::as_text(&scene.status(Some("orders"))).to_lowercase();
        assert!(!text.contains("commit") && !text.contains("replay"), "{text}");
    }
}

#[test]
fn screens_without_evidence() {
    let (what, next) = (
        reason!(health_agent_silent, primary = "pg1"),
        reason!(next_check_agent, instance = "pg1"),
    );
    let mut scene = Scene::new().silent(&[0]).with(ProblemSeverity::Unknown, what, next);
    (scene.orders.writes, scene.orders.region_loss) =
        (WriteAvailability::Unknown, DataLossExposure::Unknown);
    scene.orders.regions.insert("us".into(), None);
    scene.orders.instances.iter_mut().for_each(|it| it.lag = None);
    scene.shows("agent-silent", "unknown");
    Scene { dead_nodes: 2, ..Scene::new() }.shows("no-leader", "critical");
}

#[test]
fn a_lower_bound_of_zero_is_shown_as_unknown() {
    let mut scene = Scene::new().silent(&[0]).runs(&[1, 2], ServerRunState::Standby);
    set_lag(&mut scene.orders, 0);
    let scene = scene.down("the primary is gone".into(), Reason::NONE);
    let words = |service| {
        let text = screen::as_text(&scene.status(service));
        Vec::from_iter(text.split_whitespace()).join(" ")
    };
    let (all, one) = (words(None), words(Some("orders")));
    assert!(one.contains("pg3 us/a standby disconnected unknown unknown"), "{one}");
    assert!(all.contains("us: lag unknown"), "{all}");
}

#[test]
fn the_check_does_not_say_that_a_following_service_takes_writes() {
    let mut scene = Scene::new();
    assert_eq!(screen::overall_severity(&scene.status(None)).1, "2 services take writes.");
    scene.orders.writes = WriteAvailability::Follows;
    let line = "1 services take writes, and 1 replicate from an external primary.";
    assert_eq!(screen::overall_severity(&scene.status(None)), ("ok", line.into()));
}

#[test]
fn a_lost_coordinator_is_a_warning_of_the_cluster_and_not_of_a_service() {
    let scene = Scene { dead_nodes: 1, ..Scene::new() };
    assert_eq!(screen::overall_severity(&scene.status(None)).0, "warning");
    assert_eq!(
        screen::overall_severity(&scene.status(Some("orders"))),
        ("ok", "orders takes writes.".into())
    );
}

#[test]
fn each_problem_code_is_on_the_screen_and_in_the_json_and_decides_the_check() {
    for code in Code::all() {
        let mut scene = Scene::new();
        scene.orders.problems.push(HealthProblem::new(code, "the fact".into(), "the step".into()));
        let (status, severity) = (scene.status(Some("orders")), code.severity().as_str());
        assert_eq!(screen::overall_severity(&status).0, severity, "{code:?}");
        let text = screen::as_text(&status);
        assert!(text.contains("the fact") && text.contains("the step"), "{code:?}: {text}");
        let json = crate::render::health::as_json(&status.health.unwrap()[0]);
        let listed = ["code", "severity", "runbook"].map(|key| json["problems"][0][key].clone());
        assert_eq!(listed[..2], [code.as_str(), severity]);
        assert!(listed[2].as_str().unwrap().ends_with(code.runbook_section()), "{listed:?}");
    }
}

#[test]
fn the_screen_counts_versions_only_while_they_differ() {
    let status = |fencer: &str| {
        let mut scene = Scene::new();
        let versions =
            |fencer: &str| Some(InstanceVersions { agent: "9+a".into(), fencer: fencer.into() });
        scene.orders.instances[0].versions = versions("9+a");
        scene.orders.instances[1].versions = versions(fencer);
        let mut status = scene.status(None);
        let nodes = status.views.iter_mut().filter_map(|it| it.answer.as_mut().ok()?.node.as_mut());
        nodes.for_each(|it| it.version = "9+a".into());
        status
    };
    assert!(!screen::as_text(&status("9+a")).contains("Versions"));
    let (text, table) = (screen::as_text(&status("")), super::versions::table(&status("")));
    let line =
        "Versions differ: 9+a (2 agents, 3 coordinators, 1 fencer), before 0.3.0 (1 fencer).";
    assert!(text.contains(line), "{text}");
    let words = Vec::from_iter(table.split_whitespace()).join(" ");
    assert!(words.ends_with("pg2 9+a before 0.3.0 orders pg3 unknown unknown"), "{table}");
}

#[test]
fn without_a_leader_a_hard_rpo_depends_on_each_remote_standby() {
    let mut service = last_known(("orders", "pg1", CoordinatorLoss::Hold));
    service.policy.placement.get_or_insert_default().set_on_rpo(v1::placement::OnRpo::Block);
    let screen = super::leaderless::as_json(&[service]).to_string();
    assert!(screen.contains("commits block if any remote standby that was keeping up"), "{screen}");
}
