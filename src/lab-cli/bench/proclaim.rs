//! `regent bench proclaim`: measures the throughput and latency of replicated writes. Each client
//! wins its own election and then repeatedly updates that election's value, sending its epoch and a
//! request id as a real lease holder does.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Map, json};

use super::load::{REQUEST_TIMEOUT, run_clients};
use super::renewer::BenchSessionRenewer;
use super::report::BenchReport;
use super::target::{BenchTarget, usage_json};
use super::{CommonArgs, setup};
use crate::context::CommandContext;
use crate::error::CliResult;

/// Runs the write benchmark and prints its report.
pub async fn run(context: &CommandContext, common: CommonArgs) -> CliResult {
    let value = setup::filler_value(common.value_bytes)?;
    let target = BenchTarget::open(context, &common).await?;
    // Keep session renewals infrequent, so that they do not distort the measurement.
    let renewer = BenchSessionRenewer::start(&target.channels, 1, Duration::from_millis(500));
    let holders = setup::create_lease_holders(context, &target, common.clients, &renewer).await?;
    let sessions = holders.iter().map(|holder| (holder.session, holder.nonce)).collect();
    let elections = holders.iter().map(|holder| holder.election.clone()).collect();
    let before = Arc::new(Mutex::new(Vec::new()));
    let begun = Arc::clone(&before);
    let totals = run_clients(
        context.out,
        holders,
        common.duration(),
        || *begun.lock().expect("nobody panics with it") = target.coordinator_resource_usage(),
        move |mut holder| {
            let message = holder.next_proclaim_request(value.clone());
            async move {
                let result = holder.proclaim(message, REQUEST_TIMEOUT).await;
                (holder, result)
            }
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
        name: "proclaim",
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
