//! `regent bench read`: measures the throughput and latency of linearizable reads of an election's
//! leader.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use regent_rpc::calls::method;
use regent_rpc::pb::v1;
use serde_json::{Map, json};

use super::load::{REQUEST_TIMEOUT, await_response, run_clients};
use super::renewer::BenchSessionRenewer;
use super::report::BenchReport;
use super::target::{BenchTarget, usage_json};
use super::{CommonArgs, setup};
use crate::context::CommandContext;
use crate::error::CliResult;

/// Runs the read benchmark and prints its report.
pub async fn run(context: &CommandContext, common: CommonArgs) -> CliResult {
    let target = BenchTarget::open(context, &common).await?;
    let renewer = BenchSessionRenewer::start(&target.channels, 1, Duration::from_millis(500));
    let holders = setup::create_lease_holders(context, &target, 1, &renewer).await?;
    let sessions = holders.iter().map(|holder| (holder.session, holder.nonce)).collect();
    let elections: Vec<String> = holders.iter().map(|holder| holder.election.clone()).collect();
    let clients = (0..common.clients)
        .map(|at| {
            let request = v1::LeaderRequest { election: elections[0].clone(), read: None };
            (target.unary_channel(at), request)
        })
        .collect();
    let before = Arc::new(Mutex::new(Vec::new()));
    let begun = Arc::clone(&before);
    let totals = run_clients(
        context.out,
        clients,
        common.duration(),
        || *begun.lock().expect("nobody panics with it") = target.coordinator_resource_usage(),
        |(calls, request)| async move {
            let call = calls.unary(method::LEADER, request.clone(), REQUEST_TIMEOUT);
            let result = await_response::<v1::LeaderResponse>(call, REQUEST_TIMEOUT).await;
            ((calls, request), result)
        },
    )
    .await;
    let seconds = totals.elapsed.as_secs_f64();
    let before = before.lock().expect("nobody panics with it").clone();
    let mut extra = Map::new();
    extra.insert("clients".into(), json!(common.clients));
    extra.insert("connections".into(), json!(common.connections));
    extra.insert("seconds".into(), json!(common.seconds));
    extra.insert("leader_only".into(), json!(common.leader_only));
    extra.insert(
        "servers".into(),
        usage_json(&before, &target.coordinator_resource_usage(), seconds),
    );
    BenchReport {
        name: "read",
        ops_s: totals.latencies.len() as f64 / seconds,
        latencies: totals.latencies,
        errors: totals.errors,
        sample_error: totals.sample_error,
        extra,
    }
    .print(context);
    setup::clean_up(&target, sessions, elections).await;
    Ok(())
}
