//! Fetches the data for each screen of the web console, in the same JSON format as the
//! corresponding CLI command.

use std::cmp::Reverse;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::coordinators::{CoordinatorMonitor, SelectedCoordinator};
use super::fleet::{self, PAGE_ROWS, PageQuery, STALE_READ};
use crate::command::drill::schedule;
use crate::command::status::gather::{self, ClusterStatus};
use crate::command::status::screen;
use crate::command::windows;
use crate::command::{explain, explanation, recovery, report, role_change, routes};
use crate::connect::ClusterClient;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::render::{drill, json, role};

/// Number of days covered by the recovery statistics, as in `regent slo report`.
pub const SLO_PERIOD_DAYS: u32 = 30;
/// Number of operations listed on a service's screen.
const RECENT_OPERATIONS: usize = 5;

/// Returns the coordinators' status as JSON, or `None` if none is reachable. `unknown` is the error
/// from fetching the services' health, if that failed.
pub fn coordinators(nodes: &CoordinatorMonitor, unknown: Option<&CliError>) -> Option<Value> {
    let mut newest_view = nodes.newest_status().ok()?;
    // A coordinator that has just lost its majority still reports a leader for a few seconds.
    if unknown.is_some_and(|why| why.kind == CliErrorKind::Unreachable) {
        newest_view.leader = 0;
    }
    let views = nodes.member_statuses(&newest_view.members);
    let member = |it: &v1::Member| {
        let own = views
            .iter()
            .find(|view| view.is_from(it.id))
            .and_then(|view| view.answer.as_ref().ok());
        let mut value = json::member(it);
        value["leader"] = json!(it.id == newest_view.leader);
        value["own"] = json!(own.map(json::coordinator_status));
        value
    };
    let members = Value::from_iter(newest_view.members.iter().map(member));
    let (roles, windows, last_known) = Default::default();
    let status = ClusterStatus {
        service: None,
        newest_view,
        views,
        health: Ok(Vec::new()),
        roles,
        windows,
        last_known,
    };
    Some(json!({
        "cluster": status.newest_view.cluster,
        "members": members,
        "outlook": screen::coordinators_summary(&status),
        "warnings": screen::warnings(&status),
    }))
}

pub async fn service(source: SelectedCoordinator, name: &str) -> CliResult<Value> {
    let cluster = &*source.cluster;
    let request = v1::GetServiceRequest { name: name.to_owned(), read: STALE_READ.to_wire() };
    let declared = cluster.call("read the service", method::GET_SERVICE, &request);
    let explained = async { explanation::fetch(source.require_leader()?, name).await };
    let foreseen = async {
        gather::health(source.require_leader().ok()?, name).await.ok()?.pop()?.next_failover
    };
    let (declared, explained, next_failover, recent) =
        tokio::join!(declared, explained, foreseen, operations(cluster, name, false));
    let spec = declared?.service.and_then(|it| it.spec).unwrap_or_default();
    let seen = match explained {
        Ok(seen) => seen,
        Err(why) => {
            let role =
                role_change::try_fetch_roles(cluster, name, &STALE_READ).await.ok_or(why)?.pop();
            v1::ExplainResponse { role, ..Default::default() }
        }
    };
    let mut value = explain::as_json(&seen);
    let health = seen
        .health
        .unwrap_or_else(|| fleet::health_from_replicated_state(&spec, seen.role.as_ref()));
    value["health"] = fleet::summary(&v1::ServiceHealth { next_failover, ..health });
    value["description"] = json!(spec.description);
    value["operations"] =
        recent?.iter().take(RECENT_OPERATIONS).map(role::operation_json).collect();
    Ok(value)
}

/// Returns the operations of one service, or of all if `service` is empty. Running operations come
/// first, then the others from newest to oldest.
pub async fn operations(
    cluster: &ClusterClient,
    service: &str,
    only_open: bool,
) -> CliResult<Vec<v1::Operation>> {
    let open_since = only_open.then_some(u64::MAX);
    let all = crate::command::operations::fetch(cluster, service, open_since, STALE_READ.to_wire())
        .await?;
    let mut rows = all.operations;
    rows.sort_by_key(|it| (it.over, Reverse(it.id)));
    Ok(rows)
}

pub fn history(rows: &[v1::Operation], page: &PageQuery) -> Value {
    let words =
        |it: &v1::Operation| format!("{} {} {} {} {}", it.service, it.id, it.kind, it.phase, it.by);
    page.paginate(rows, words, role::operation_json)
}

pub async fn operation(
    source: SelectedCoordinator,
    service: &str,
    operation: u64,
) -> CliResult<Value> {
    let (service, read) = (service.to_owned(), STALE_READ.to_wire());
    let request = v1::ShowOperationRequest { service, operation, read, all_kinds: true };
    let answer = source.cluster.call("show the operation", method::SHOW_OPERATION, &request);
    Ok(role::operation_json(&answer.await?.operation.unwrap_or_default()))
}

pub async fn report(source: SelectedCoordinator, service: &str, id: u64) -> CliResult<Value> {
    let page =
        report::generate(source.require_leader()?, (!service.is_empty()).then_some(service), id)
            .await?;
    Ok(json!({ "html": page.html(), "md": page.markdown(), "json": page.json().to_string() }))
}

/// Returns one page of per-service recovery statistics, starting with the services that missed a
/// target.
pub fn recovery_stats_page(all: &[v1::Recovery], page: &PageQuery) -> Value {
    let mut rows = Vec::from_iter(all);
    rows.sort_by_key(|it| {
        Reverse((it.outages.iter().any(|one| !one.missed.is_empty()), it.drill_due, it.down_ms))
    });
    page.paginate(rows, |it| it.service.clone(), recovery::as_json)
}

pub async fn recovery_stats(source: SelectedCoordinator, service: &str) -> CliResult<Value> {
    let cluster = source.require_leader()?;
    let request = v1::ListDrillsRequest { service: service.to_owned() };
    let drills = cluster.call("list the drills", method::LIST_DRILLS, &request);
    let (figures, drills, schedules, health) = tokio::join!(
        recovery::fetch_outage_reports(cluster, service, SLO_PERIOD_DAYS),
        drills,
        schedule::list(cluster, service),
        gather::health(cluster, service)
    );
    Ok(json!({
        "figures": figures?.first().map(recovery::as_json),
        "drills": Value::from_iter(drills?.drills.iter().rev().map(drill::as_json)),
        "schedules": windows::as_json(&schedules?),
        "health": health.unwrap_or_default().first().map(fleet::summary),
    }))
}

pub async fn routes(source: SelectedCoordinator, service: &str) -> CliResult<Value> {
    // Read the routes last so that they are fresh, because listing the routers waits for
    // unresponsive coordinators.
    let followers = routes::list_routers(&source.cluster, service).await?;
    let table =
        routes::fetch_routes(&source.cluster, service, None).await?.routes.unwrap_or_default();
    let router = |it: &v1::Router| {
        let mut value = routes::router_json(it);
        value["state"] = json!(routes::router_state(it, table.epoch));
        value["current"] =
            json!(it.refused.is_empty() && it.epoch.is_some() && it.epoch == table.epoch);
        value
    };
    Ok(json!({
        "routes": routes::as_json(&table),
        "routers": Value::from_iter(followers.routers.iter().map(router)),
        "silent_nodes": followers.silent_nodes,
    }))
}

/// Returns one page of audit records, going backwards from record number `newest`. 0 selects the
/// latest record.
pub async fn audit_records_page(source: SelectedCoordinator, newest: u64) -> CliResult<Value> {
    let rows = PAGE_ROWS as u64;
    let request = match newest {
        0 => v1::ListAuditRequest { from: 0, limit: 0, last: rows },
        _ => v1::ListAuditRequest {
            from: newest.saturating_sub(rows) + 1,
            limit: rows.min(newest),
            last: 0,
        },
    };
    let mut records = Vec::new();
    let each = |record| {
        records.push(record);
        Ok(())
    };
    crate::audit::stream(&source.cluster, request, each).await?;
    // A coordinator returns later records if it has deleted or lost the requested ones.
    records.retain(|record| newest == 0 || record.number <= newest);
    Ok(records.iter().rev().map(json::audit_record).collect())
}
