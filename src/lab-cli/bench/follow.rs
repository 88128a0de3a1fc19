//! Implements `regent bench follow`. It declares many services, starts one route watcher for each,
//! and repeatedly changes one service. It measures the notification delay, the coordinators' CPU
//! cost, and whether watchers of other services are notified needlessly.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::stream::{StreamExt as _, TryStreamExt as _};
use regent_core::command::Expect;
use regent_rpc::client::Client;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Map, json};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::CommonArgs;
use super::declared::{self, bench_service_spec};
use super::load::REQUEST_TIMEOUT;
use super::report::{BenchReport, micros_to_ms, new_histogram, record_latency};
use super::target::{self, BenchTarget, usage_json};
use crate::connect::error_from_call;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::progress;

/// Number of services that are declared concurrently.
const DECLARE_CONCURRENCY: usize = 64;
/// Duration of the phase without changes, which measures the baseline CPU cost of the watchers.
const IDLE_DURATION: Duration = Duration::from_secs(5);
/// Maximum wait for all watchers to receive their first routes.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Options of `bench follow`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent lab up --dir /tmp/lab --nodes-only
  regent bench follow --dir /tmp/lab --clients 10000 --connections 48 --seconds 10 -o json

--clients is the number of services, with three instances each. They stay declared afterwards.
")]
pub struct BenchFollowArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    /// Time between two test changes that the benchmark makes
    #[arg(long, value_name = "TIME", default_value = "50ms", value_parser = crate::duration::parse)]
    pub interval: Duration,
}

/// Counts the notifications that the route watchers have received.
#[derive(Default)]
struct FollowCounts {
    ready: AtomicU64,
    /// Number of route updates, after the initial one, received for services that did not change.
    spurious_updates: AtomicU64,
    /// Number of updates received by the watcher of the service that the benchmark changes.
    changes: AtomicU64,
    changed: Notify,
}

async fn declare(client: &Client, at: usize, version: u64) -> CliResult {
    let spec = bench_service_spec("bench", at, version)?;
    let applied = client.apply_service(&spec, Expect::Any, false).await;
    applied.map(drop).map_err(|error| error_from_call("declare a service", &error))
}

pub async fn run(context: &CommandContext, args: BenchFollowArgs) -> CliResult {
    let common = &args.common;
    let target = BenchTarget::open(context, common).await?;
    let Some(lab) = &target.lab else {
        return Err(CliError::usage("cannot declare the benchmark's services outside a lab")
            .hint("measure a lab: --dir DIR"));
    };
    let client = declared::lab_admin_client(context, lab)?;
    let bar = progress::count_bar(context.out, "services", common.clients as u64);
    futures::stream::iter(0..common.clients)
        .map(|at| declare(&client, at, 0))
        .buffer_unordered(DECLARE_CONCURRENCY)
        .try_for_each(|()| async {
            bar.inc(1);
            Ok(())
        })
        .await?;
    bar.finish_and_clear();
    let counts = Arc::new(FollowCounts::default());
    let mut tasks = JoinSet::new();
    for at in 0..common.clients {
        let service = bench_service_spec("bench", at, 0)?.name.to_string();
        tasks.spawn(watch_routes(target.channel(at), service, at == 0, counts.clone()));
    }
    wait_for_watchers(&counts, common.clients as u64).await?;
    let before = target.coordinator_resource_usage();
    tokio::time::sleep(IDLE_DURATION).await;
    let idle =
        target::cpu_ms(&before, &target.coordinator_resource_usage()) / IDLE_DURATION.as_secs_f64();

    let (mut known, mut writes) = (new_histogram(), new_histogram());
    let (mut errors, mut rounds) = (0, 0_u64);
    let before = target.coordinator_resource_usage();
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(common.seconds) {
        rounds += 1;
        let all = counts.changes.load(Ordering::Acquire);
        let sent = Instant::now();
        let waits = async {
            while counts.changes.load(Ordering::Acquire) == all {
                counts.changed.notified().await;
            }
            sent.elapsed()
        };
        let written = async {
            declare(&client, 0, rounds).await?;
            CliResult::Ok(sent.elapsed())
        };
        let (written, heard) = tokio::join!(written, tokio::time::timeout(REQUEST_TIMEOUT, waits));
        record_latency(&mut writes, written?);
        match heard {
            Ok(took) => record_latency(&mut known, took),
            Err(_) => errors += 1,
        }
        tokio::time::sleep(args.interval).await;
    }
    let seconds = begun.elapsed().as_secs_f64();
    let after = target.coordinator_resource_usage();
    let per_change = (target::cpu_ms(&before, &after) - idle * seconds) / rounds as f64;
    let mut extra = Map::new();
    extra.insert("services".into(), json!(common.clients));
    extra.insert("rounds".into(), json!(rounds));
    extra.insert("write_p50_ms".into(), json!(micros_to_ms(writes.value_at_quantile(0.5))));
    extra.insert("told_to_others".into(), json!(counts.spurious_updates.load(Ordering::Relaxed)));
    extra.insert("idle_cpu_ms_per_s".into(), json!((idle * 10.0).round() / 10.0));
    extra.insert("cpu_ms_per_change".into(), json!((per_change * 1_000.0).round() / 1_000.0));
    extra.insert("servers".into(), usage_json(&before, &after, seconds));
    BenchReport { name: "follow", ops_s: 0.0, latencies: known, errors, sample_error: None, extra }
        .print(context);
    Ok(())
}

async fn wait_for_watchers(counts: &FollowCounts, expected: u64) -> CliResult {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let ready = counts.ready.load(Ordering::Acquire);
        if ready >= expected {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(CliError::unreachable("cannot start the watchers of the services")
                .with_cause_text(format!("{ready} of {expected} watchers got an answer in time"))
                .hint(
                    "raise --connections, because each connection carries a limited number of \
                     streams",
                ));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn watch_routes(
    channel: Channel,
    service: String,
    is_changed: bool,
    counts: Arc<FollowCounts>,
) {
    let ask = v1::WatchRoutesRequest { service, router: String::new(), client: None };
    let Ok(opened) = method::WATCH.open(channel, &ask).await else { return };
    let mut stream = opened.into_inner();
    let mut is_first = true;
    while let Ok(Some(message)) = stream.message().await {
        if message.routes.is_none() {
            continue;
        }
        if std::mem::take(&mut is_first) {
            counts.ready.fetch_add(1, Ordering::AcqRel);
        } else if is_changed {
            counts.changes.fetch_add(1, Ordering::AcqRel);
            counts.changed.notify_one();
        } else {
            counts.spurious_updates.fetch_add(1, Ordering::Relaxed);
        }
    }
}
