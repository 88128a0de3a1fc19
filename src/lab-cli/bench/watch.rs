//! `regent bench watch`: measures how long one change takes to reach the last of many watchers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observe_response::Event;
use serde_json::{Map, json};
use tokio::sync::Notify;
use tonic::transport::Channel;

use super::load::REQUEST_TIMEOUT;
use super::renewer::BenchSessionRenewer;
use super::report::{BenchReport, new_histogram, record_latency};
use super::target::{BenchTarget, usage_json};
use super::{CommonArgs, setup};
use crate::connect::error_from_status;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::progress;

/// Options of `bench watch`.
#[derive(Debug, clap::Args)]
pub struct BenchWatchArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    /// Time between two test changes that the benchmark makes
    #[arg(
        long,
        value_name = "TIME",
        default_value = "100ms",
        value_parser = crate::duration::parse
    )]
    pub interval: Duration,
}

/// Progress of the current change, which all watchers wait for.
#[derive(Default)]
struct WatchRound {
    /// Sequence number of the current change. Each watcher counts a change only once.
    number: AtomicU64,
    pending_watchers: AtomicUsize,
    ready_watchers: AtomicUsize,
    all_received: Notify,
    broken_watches: AtomicU64,
}

/// Runs the watch benchmark and prints its report.
pub async fn run(context: &CommandContext, args: BenchWatchArgs) -> CliResult {
    let common = &args.common;
    let watchers = common.clients;
    let target = BenchTarget::open(context, common).await?;
    let renewer = BenchSessionRenewer::start(&target.channels, 1, Duration::from_millis(500));
    let mut holder = setup::create_lease_holders(context, &target, 1, &renewer).await?.remove(0);
    let round = Arc::new(WatchRound::default());
    let mut tasks = tokio::task::JoinSet::new();
    for at in 0..watchers {
        let round = Arc::clone(&round);
        tasks.spawn(watch(target.channel(at), holder.election.clone(), round));
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while round.ready_watchers.load(Ordering::Acquire) < watchers {
        if Instant::now() >= deadline {
            let ready = round.ready_watchers.load(Ordering::Acquire);
            return Err(CliError::unreachable("cannot start the watchers")
                .with_cause_text(format!("{ready} of {watchers} watchers got an answer in time"))
                .hint(
                    "raise --connections, because each connection carries a limited number of \
                     streams",
                ));
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (mut last, mut writes) = (new_histogram(), new_histogram());
    let (mut errors, mut sample_error) = (0u64, None);
    let before = target.coordinator_resource_usage();
    let bar = progress::timed_bar(context.out, "seconds", common.duration());
    let begun = Instant::now();
    let mut number = 0u64;
    while begun.elapsed() < common.duration() {
        number += 1;
        round.pending_watchers.store(watchers, Ordering::Release);
        round.number.store(number, Ordering::Release);
        let everybody = round.all_received.notified();
        let message = holder.next_proclaim_request(number.to_string().into_bytes().into());
        let sent = Instant::now();
        if let Err(status) = holder.proclaim(message, REQUEST_TIMEOUT).await {
            errors += 1;
            sample_error.get_or_insert_with(|| status.to_string());
            tokio::time::sleep(args.interval).await;
            continue;
        }
        record_latency(&mut writes, sent.elapsed());
        if tokio::time::timeout(REQUEST_TIMEOUT, everybody).await.is_ok() {
            record_latency(&mut last, sent.elapsed());
        } else {
            errors += round.pending_watchers.load(Ordering::Acquire) as u64;
            sample_error.get_or_insert_with(|| format!("some watchers missed change {number}"));
        }
        tokio::time::sleep(args.interval).await;
    }
    drop(bar);
    let seconds = begun.elapsed().as_secs_f64();
    let mut extra = Map::new();
    extra.insert("watchers".into(), json!(watchers));
    extra.insert("connections".into(), json!(common.connections));
    extra.insert("rounds".into(), json!(number));
    extra.insert("seconds".into(), json!(common.seconds));
    extra.insert(
        "write_p50_ms".into(),
        json!(super::report::micros_to_ms(writes.value_at_quantile(0.5))),
    );
    extra.insert("broken_watches".into(), json!(round.broken_watches.load(Ordering::Relaxed)));
    extra.insert(
        "servers".into(),
        usage_json(&before, &target.coordinator_resource_usage(), seconds),
    );
    BenchReport {
        name: "watch",
        ops_s: (last.len() * watchers as u64) as f64 / seconds,
        latencies: last,
        errors: errors + round.broken_watches.load(Ordering::Relaxed),
        sample_error,
        extra,
    }
    .print(context);
    tasks.abort_all();
    let sessions = vec![(holder.session, holder.nonce)];
    setup::clean_up(&target, sessions, vec![holder.election]).await;
    Ok(())
}

/// Runs one watcher. A broken stream is counted and not reopened, so that every missing watcher
/// shows up in the result.
async fn watch(channel: Channel, election: String, round: Arc<WatchRound>) -> CliResult {
    let request = v1::ObserveRequest { election, prefix: String::new(), all: false, from: None };
    let mut stream = match method::OBSERVE.open(channel, &request).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            round.broken_watches.fetch_add(1, Ordering::Relaxed);
            return Err(error_from_status("watch the election", "the coordinator", &status));
        }
    };
    let mut seen = 0;
    while let Ok(Some(message)) = stream.message().await {
        match message.event {
            Some(Event::SnapshotEnd(_)) => {
                round.ready_watchers.fetch_add(1, Ordering::AcqRel);
            }
            Some(Event::Change(change)) => {
                let value = change.election.and_then(|row| row.holder).map(|holder| holder.value);
                let number = value
                    .and_then(|value| std::str::from_utf8(&value).ok()?.parse().ok())
                    .unwrap_or(0u64);
                // The change may arrive before `proclaim` returns, but never before its round
                // began.
                if number > seen && number == round.number.load(Ordering::Acquire) {
                    seen = number;
                    if round.pending_watchers.fetch_sub(1, Ordering::AcqRel) == 1 {
                        round.all_received.notify_one();
                    }
                }
            }
            _ => {}
        }
    }
    round.broken_watches.fetch_add(1, Ordering::Relaxed);
    Ok(())
}
