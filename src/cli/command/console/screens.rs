//! The data of each screen, in the JSON of the verb that shows the same on a terminal.

use std::cmp::Reverse;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::fleet::{self, ANY_AGE, PAGE_ROWS, Page};
use super::nodes::{Nodes, Source};
use crate::command::drill::schedule;
use crate::command::status::gather::{self, Status};
use crate::command::status::screen;
use crate::command::windows;
use crate::command::{explain, explanation, recovery, report, role_change, routes};
use crate::connect::Cluster;
use crate::error::{CliError, Kind, Outcome};
use crate::render::{drill, json, role};

/// The period of the recovery figures, as in `regent slo report`.
pub const DAYS: u32 = 30;
/// The screen of a service lists so many operations.
const RECENT_OPERATIONS: usize = 5;

/// `unknown` says why no leader has judged the services.
pub fn coordinators(nodes: &Nodes, unknown: Option<&CliError>) -> Option<Value> {
    let mut best = nodes.best().ok()?;
    // A node that has just lost its majority still names a leader for some seconds.
    if unknown.is_some_and(|why| why.kind == Kind::Unreachable) {
        best.leader = 0;
    }
    let views = nodes.views(&best.members);
    let member = |it: &v1::Member| {
        let own =
            views.iter().find(|view| view.is_of(it.id)).and_then(|view| view.answer.as_ref().ok());
        let mut value = json::member(it);
        value["leader"] = json!(it.id == best.leader);
        value["own"] = json!(own.map(json::status));
        value
    };
    let members = Value::from_iter(best.members.iter().map(member));
    let (roles, windows, last_known) = Default::default();
    let status =
        Status { service: None, best, views, health: Ok(Vec::new()), roles, windows, last_known };
    Some(json!({
        "cluster": status.best.cluster,
        "members": members,
        "outlook": screen::coordinators(&status),
        "warnings": screen::warnings(&status),
    }))
}

pub async fn service(source: Source, name: &str) -> Outcome<Value> {
    let cluster = &*source.cluster;
    let request = v1::GetServiceRequest { name: name.to_owned(), read: ANY_AGE.to_wire() };
    let declared = cluster.call("read the service", method::GET_SERVICE, &request);
    let explained = async { explanation::ask(source.leader()?, name).await };
    let foreseen =
        async { gather::health(source.leader().ok()?, name).await.ok()?.pop()?.next_failover };
    let (declared, explained, next_failover, recent) =
        tokio::join!(declared, explained, foreseen, operations(cluster, name, false));
    let spec = declared?.service.and_then(|it| it.spec).unwrap_or_default();
    let seen = match explained {
        Ok(seen) => seen,
        Err(why) => {
            let role = role_change::roles(cluster, name, &ANY_AGE).await.ok_or(why)?.pop();
            v1::ExplainResponse { role, ..Default::default() }
        }
    };
    let mut value = explain::as_json(&seen);
    let health = seen.health.unwrap_or_else(|| fleet::unjudged(&spec, seen.role.as_ref()));
    value["health"] = fleet::summary(&v1::ServiceHealth { next_failover, ..health });
    value["description"] = json!(spec.description);
    value["operations"] = recent?.iter().take(RECENT_OPERATIONS).map(role::operation).collect();
    Ok(value)
}

/// The operations of one service or of all: those under way, and then the newest.
pub async fn operations(
    cluster: &Cluster,
    service: &str,
    only_open: bool,
) -> Outcome<Vec<v1::Operation>> {
    let open_since = only_open.then_some(u64::MAX);
    let all =
        crate::command::operations::fetch(cluster, service, open_since, ANY_AGE.to_wire()).await?;
    let mut rows = all.operations;
    rows.sort_by_key(|it| (it.over, Reverse(it.id)));
    Ok(rows)
}

pub fn history(rows: &[v1::Operation], page: &Page) -> Value {
    let words =
        |it: &v1::Operation| format!("{} {} {} {} {}", it.service, it.id, it.kind, it.phase, it.by);
    page.of(rows, words, role::operation)
}

pub async fn operation(source: Source, service: &str, operation: u64) -> Outcome<Value> {
    let (service, read) = (service.to_owned(), ANY_AGE.to_wire());
    let request = v1::ShowOperationRequest { service, operation, read, all_kinds: true };
    let answer = source.cluster.call("show the operation", method::SHOW_OPERATION, &request);
    Ok(role::operation(&answer.await?.operation.unwrap_or_default()))
}

pub async fn report(source: Source, service: &str, id: u64) -> Outcome<Value> {
    let page =
        report::draft(source.leader()?, (!service.is_empty()).then_some(service), id).await?;
    Ok(json!({ "html": page.html(), "md": page.markdown(), "json": page.json().to_string() }))
}

/// The services that have missed a target come first.
pub fn recoveries(all: &[v1::Recovery], page: &Page) -> Value {
    let mut rows = Vec::from_iter(all);
    rows.sort_by_key(|it| {
        Reverse((it.outages.iter().any(|one| !one.missed.is_empty()), it.drill_due, it.down_ms))
    });
    page.of(rows, |it| it.service.clone(), recovery::as_json)
}

pub async fn recovery(source: Source, service: &str) -> Outcome<Value> {
    let cluster = source.leader()?;
    let request = v1::ListDrillsRequest { service: service.to_owned() };
    let drills = cluster.call("list the drills", method::LIST_DRILLS, &request);
    let (figures, drills, schedules, health) = tokio::join!(
        recovery::fetch(cluster, service, DAYS),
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

pub async fn routes(source: Source, service: &str) -> Outcome<Value> {
    // The list waits for silent nodes, so the routes are read after it.
    let followers = routes::routers(&source.cluster, service).await?;
    let table = routes::resolve(&source.cluster, service, None).await?.routes.unwrap_or_default();
    let router = |it: &v1::Router| {
        let mut value = routes::router(it);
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

/// One page of records, backwards from number `newest`. 0 names the head of the chain.
pub async fn audit(source: Source, newest: u64) -> Outcome<Value> {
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
    // A node answers with later records where it has deleted or lost the requested ones.
    records.retain(|record| newest == 0 || record.number <= newest);
    Ok(records.iter().rev().map(json::audit).collect())
}
