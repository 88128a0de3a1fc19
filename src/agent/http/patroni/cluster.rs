//! Patroni's `/cluster` endpoint, which lists all instances of the service as the Raft leader sees
//! them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::calendar::format_utc;
use regent_core::id::ServiceName;
use regent_core::role::Lsn;
use regent_core::role::condition::ConditionKind;
use regent_core::time::WallMs;
use regent_rpc::client::Client;
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::observe::replay_backlog_bytes;
use regent_rpc::convert::string_enums::WindowKind;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observation::Run;
use serde_json::{Value, json};

use super::instance::{replication_state, state};
use crate::roster::{RosterMember, tags_of, tags_to_json};
use crate::status::{PublishedStatus, StatusPage};

/// How long the coordinators' answer is cached, so that requests to this unauthenticated port
/// cannot overload them.
const CACHE_TTL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// An instance's report that is older than this is ignored. Standbys report more often than this,
/// even during idle polling.
const MAX_REPORT_AGE_MS: u64 = 5_000;

/// The coordinators' view of the service, and the declared time windows, from one query.
#[derive(Debug, Default)]
pub struct CoordinatorView {
    explained: v1::ExplainResponse,
    windows: Vec<v1::Window>,
}

/// Queries the coordinators when `/cluster` is requested, and caches the answer briefly.
pub struct CoordinatorViewCache {
    client: Client,
    service: ServiceName,
    last: tokio::sync::Mutex<Option<(Instant, Option<Arc<CoordinatorView>>)>>,
}

impl CoordinatorViewCache {
    pub fn new(client: Client, service: ServiceName) -> Self {
        Self { client: client.with_timeout(REQUEST_TIMEOUT), service, last: Default::default() }
    }

    pub(super) async fn fetch(&self) -> Option<Arc<CoordinatorView>> {
        let mut last = self.last.lock().await;
        if let Some((_, known)) = last.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return known.clone();
        }
        let windows = self.client.list_windows(Freshness::Linearizable);
        let both = tokio::try_join!(self.client.explain(&self.service), windows).ok();
        let known = both
            .map(|(explained, all)| Arc::new(CoordinatorView { explained, windows: all.windows }));
        *last = Some((Instant::now(), known.clone()));
        known
    }
}

impl CoordinatorView {
    fn recent_observation(&self, name: &str) -> Option<&v1::Observation> {
        let fact = self.explained.instances.iter().find(|it| it.instance == name)?.fact.as_ref()?;
        fact.observation
            .as_ref()
            .filter(|_| fact.lost_ms.is_none() && fact.age_ms <= MAX_REPORT_AGE_MS)
    }

    fn scheduled_switchover(&self, service: &str, from: &str) -> Option<Value> {
        let planned =
            self.windows.iter().filter_map(|it| Some((it.next?.from_ms, it.spec.as_ref()?)));
        let own = planned
            .filter(|(_, it)| it.kind() == WindowKind::Switchover && it.services == [service]);
        let (at_ms, spec) = own.min_by_key(|(at_ms, _)| *at_ms)?;
        let mut shown =
            json!({ "at": format_utc(WallMs(at_ms)).replace('Z', "+00:00"), "from": from });
        if !spec.to.is_empty() {
            shown["to"] = spec.to.as_str().into();
        }
        Some(shown)
    }
}

/// Builds the `/cluster` response. If `known` is `None`, it contains only what this agent observes
/// itself.
pub fn cluster_json(
    page: &StatusPage,
    now: &PublishedStatus,
    known: Option<&CoordinatorView>,
) -> Value {
    let roster = &page.roster;
    let leader = roster.members.iter().find(|one| one.is_primary).map_or("", |one| &one.name);
    let leader_end =
        known.and_then(|it| it.recent_observation(leader)?.position).map_or(0, |at| at.end);
    // Omit instances whose agent is silent, as Patroni does, because monitoring checks count the
    // members.
    let is_listed = |one: &&RosterMember| {
        one.name == roster.me || known.is_none_or(|it| it.recent_observation(&one.name).is_some())
    };
    let members = roster.members.iter().filter(is_listed).map(|one| {
        let report = known.map(|it| it.recent_observation(&one.name));
        // Also use the instance's own report, because this agent probes a new primary only some
        // time after its promotion.
        let is_reachable = one.is_reachable
            || report
                .flatten()
                .is_some_and(|it| it.serving.is_some_and(|epoch| epoch.revision > 0));
        let mut shown = member(&RosterMember { is_reachable, ..one.clone() }, page, now);
        if let Some(report) = report {
            add_report(&mut shown, one, report, leader_end);
        }
        shown
    });
    let mut members = Vec::from_iter(members);
    members.sort_by(|one, other| one["name"].as_str().cmp(&other["name"].as_str()));
    let mut shown = json!({ "members": members, "scope": roster.service });
    let role = known.and_then(|it| it.explained.role.as_ref());
    if role.map_or(roster.is_paused(), |role| role.paused.is_some()) {
        shown["pause"] = true.into();
    }
    if let Some(planned) = known.and_then(|it| it.scheduled_switchover(&roster.service, leader)) {
        shown["scheduled_switchover"] = planned;
    }
    shown
}

fn member(one: &RosterMember, page: &StatusPage, now: &PublishedStatus) -> Value {
    let is_me = one.name == page.roster.me;
    let (host, port) = one.address.rsplit_once(':').unwrap_or((&one.address, ""));
    // Scripts send writes to the "leader", so never show one whose lease may have expired. This is
    // the route freshness rule (S8).
    let serves = if is_me { now.open } else { now.is_current && one.is_reachable };
    let role = match (one.is_primary, one.is_sync) {
        (true, _) if serves => "leader",
        (true, _) => "unknown",
        (false, true) => "quorum_standby",
        (false, false) => "replica",
    };
    let state = match (is_me, one.is_reachable) {
        (true, _) => replication_state(now).unwrap_or(state(now)),
        (false, true) => "running",
        (false, false) => "unknown",
    };
    let tags = match &page.roster.instruction {
        _ if is_me => page.roster.tags_json(),
        Some(instruction) => tags_to_json(&tags_of(instruction, &one.name)),
        None => json!({}),
    };
    let mut shown = json!({
        "name": one.name,
        "role": role,
        "state": state,
        "host": host.trim_matches(['[', ']']),
        "port": port.parse::<u16>().ok(),
        // The tool Ivory shows no members if any URL lacks a port. The instance's report later
        // supplies the real port.
        "api_url": format!("http://{host}:8008/patroni"),
        "timeline": if is_me { now.timeline } else { 0 },
        "tags": tags,
    });
    if !one.is_primary {
        let is_known = is_me && now.run == "standby";
        shown["lag"] = if is_known { now.lag_bytes.into() } else { "unknown".into() };
    }
    shown
}

fn add_report(
    shown: &mut Value,
    one: &RosterMember,
    report: Option<&v1::Observation>,
    leader_end: u64,
) {
    let Some(report) = report else {
        shown["state"] = "unknown".into();
        return;
    };
    let has = |kind: ConditionKind| report.conditions.iter().any(|it| it.kind == kind.as_str());
    let streams = report.receiver.as_ref().is_some_and(|it| it.streams);
    shown["state"] = Value::from(match report.run() {
        Run::Standby if streams => "streaming",
        Run::Standby if has(ConditionKind::ReadsArchive) => "in archive recovery",
        Run::Primary | Run::Standby => "running",
        Run::Starting => "starting",
        Run::Stopping => "stopping",
        Run::Rebuilding => "creating replica",
        Run::Down => "stopped",
    });
    let host = one.address.rsplit_once(':').filter(|_| report.check.starts_with(':'));
    shown["api_url"] =
        format!("http://{}{}/patroni", host.map_or("", |it| it.0), report.check).into();
    if has(ConditionKind::RestartPending) {
        shown["pending_restart"] = true.into();
    }
    let at = report.position.filter(|_| matches!(report.run(), Run::Primary | Run::Standby));
    let Some(at) = at else { return };
    shown["timeline"] = at.timeline.into();
    if !one.is_primary {
        // As in Patroni, `lag` is the WAL not yet received. It is computed from two reports that
        // may differ in age.
        let unreceived = leader_end.saturating_sub(at.end);
        (shown["lag"], shown["receive_lag"]) = (unreceived.into(), unreceived.into());
        shown["replay_lag"] = unreceived.saturating_add(replay_backlog_bytes(report)).into();
        shown["lsn"] = Lsn(at.end).to_string().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tests::{page as shared, primary};

    fn view(name: &str, run: Run, end: u64, age_ms: u64) -> v1::InstanceView {
        let observation = v1::Observation {
            run: run.into(),
            position: Some(v1::Position { end, timeline: 3, ..Default::default() }),
            replay_lag_bytes: 500,
            unreceived_bytes: 500,
            check: ":8008".into(),
            conditions: vec![v1::Condition {
                kind: "restart_pending".into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let fact = v1::Fact { age_ms, observation: Some(observation), ..Default::default() };
        v1::InstanceView { instance: name.into(), fact: Some(fact), ..Default::default() }
    }

    fn shown(age_ms: u64) -> Value {
        let (shared, mut known) = (shared(primary()), CoordinatorView::default());
        known.explained.instances =
            vec![view("pg1", Run::Primary, 900, 0), view("pg2", Run::Standby, 100, age_ms)];
        known.explained.role =
            Some(v1::Role { paused: Some(Default::default()), ..Default::default() });
        let window = |service: &str, from_ms| v1::Window {
            spec: Some(v1::WindowSpec {
                kind: "switchover".into(),
                services: vec![service.into()],
                ..Default::default()
            }),
            next: Some(v1::TimeSpan { from_ms, until_ms: from_ms + 1 }),
            ..Default::default()
        };
        known.windows = vec![window("other", 0), window("orders", 60_000)];
        let own = shared.lock();
        cluster_json(&own, &own.status_at(regent_fencer::clock::now()), Some(&known))
    }

    #[test]
    fn the_page_has_pause_schedule_and_the_lag_of_a_standby_without_a_stream() {
        let (shown, at) = (shown(0), "1970-01-01T00:01:00.000+00:00");
        assert_eq!(
            (&shown["pause"], &shown["scheduled_switchover"]),
            (&json!(true), &json!({ "at": at, "from": "pg1" }))
        );
        let expected = json!({
            "name": "pg2", "role": "quorum_standby", "state": "running", "host": "pg2.example.org",
            "port": 5432, "api_url": "http://pg2.example.org:8008/patroni", "timeline": 3, "tags": {},
            "lag": 800, "receive_lag": 800, "replay_lag": 800,
            "lsn": "0/64", "pending_restart": true,
        });
        assert_eq!(shown["members"][1], expected);
    }

    #[test]
    fn a_primary_that_serves_is_the_leader_before_this_agent_has_probed_it() {
        let (shared, mut known) = (shared(primary()), CoordinatorView::default());
        let mut own = shared.lock();
        (own.roster.me, own.roster.members[0].is_reachable) = ("pg2".into(), false);
        for (revision, role) in [(0, "unknown"), (7, "leader")] {
            let serving = Some(v1::Epoch { revision, ..Default::default() });
            let mut view = view("pg1", Run::Primary, 900, 0);
            view.fact
                .iter_mut()
                .flat_map(|it| &mut it.observation)
                .for_each(|it| it.serving = serving);
            known.explained.instances = vec![view];
            let shown =
                cluster_json(&own, &own.status_at(regent_fencer::clock::now()), Some(&known));
            assert_eq!(shown["members"][0]["role"], role);
        }
    }

    #[test]
    fn a_member_with_an_old_report_is_not_listed() {
        let members = &shown(MAX_REPORT_AGE_MS + 1)["members"];
        assert!(
            members.as_array().expect("a list").iter().all(|it| it["name"] != "pg2"),
            "{members}"
        );
    }
}
