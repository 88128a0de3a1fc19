//! Implements `regent bench keepalive`, which keeps many sessions open and measures their renewals.
//! Every lost session counts as an error.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use serde_json::{Map, json};

use super::renewer::BenchSessionRenewer;
use super::report::BenchReport;
use super::target::{BenchTarget, usage_json};
use super::{CommonArgs, setup};
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::progress;

/// Options of `bench keepalive`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent bench keepalive --dir /tmp/lab --clients 100000 --ttl 10s --seconds 600 -o json
")]
pub struct BenchKeepaliveArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    /// Time after which a client's session expires unless it is renewed
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = crate::duration::parse)]
    pub ttl: Duration,
    /// How often each session is renewed [default: slightly less than a third of --ttl]
    #[arg(long, value_parser = crate::duration::parse, value_name = "DURATION")]
    pub renew_interval: Option<Duration>,
    /// Number of gRPC streams over which the session renewals are sent
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub streams: usize,
    /// Let the sessions expire at the end, instead of closing them
    #[arg(long)]
    pub abandon: bool,
}

pub async fn run(context: &CommandContext, args: BenchKeepaliveArgs) -> CliResult {
    let common = &args.common;
    let target = BenchTarget::open(context, common).await?;
    let interval = args.renew_interval.unwrap_or(args.ttl * 3 / 10);
    let renewer = BenchSessionRenewer::start(&target.channels, args.streams, interval);
    let opening = Instant::now();
    let kept = setup::open_sessions(context, &target, common.clients, args.ttl, interval, &renewer)
        .await?;
    let opened_in = opening.elapsed();
    // Wait one renewal interval before measuring, so that the renewals have settled into their
    // schedule.
    tokio::time::sleep(interval).await;
    renewer.take_latencies().await;
    let counts = &renewer.counts;
    let (extended, resent) = (counts.extended.load(Relaxed), counts.resent.load(Relaxed));
    let before = target.coordinator_resource_usage();
    let begun = Instant::now();
    let bar = progress::count_bar(context.out, "seconds", common.seconds);
    while begun.elapsed() < common.duration() {
        let left = common.duration().saturating_sub(begun.elapsed());
        tokio::time::sleep(left.min(Duration::from_secs(1))).await;
        bar.set_position(begun.elapsed().as_secs());
        bar.set_message(format!("sessions lost {}", counts.lost.load(Relaxed)));
    }
    bar.finish_and_clear();
    let seconds = begun.elapsed().as_secs_f64();
    let renewals = counts.extended.load(Relaxed) - extended;
    let (lost, overdue) = (counts.lost.load(Relaxed), counts.overdue.load(Relaxed));
    let mut extra = Map::new();
    extra.insert("clients".into(), json!(common.clients));
    extra.insert("ttl_ms".into(), json!(args.ttl.as_millis() as u64));
    extra.insert("renew_interval_ms".into(), json!(interval.as_millis() as u64));
    extra.insert("streams".into(), json!(args.streams));
    extra.insert("seconds".into(), json!(common.seconds));
    extra.insert("opened_in_ms".into(), json!(opened_in.as_millis() as u64));
    extra.insert("lost".into(), json!(lost));
    extra.insert("overdue".into(), json!(overdue));
    extra.insert("resent".into(), json!(counts.resent.load(Relaxed) - resent));
    extra.insert("broken_streams".into(), json!(counts.broken.load(Relaxed)));
    extra.insert(
        "servers".into(),
        usage_json(&before, &target.coordinator_resource_usage(), seconds),
    );
    BenchReport {
        name: "keepalive",
        ops_s: renewals as f64 / seconds,
        latencies: renewer.take_latencies().await,
        errors: lost + overdue,
        sample_error: None,
        extra,
    }
    .print(context);
    if !args.abandon {
        let sessions = kept.iter().map(|kept| (kept.session, kept.nonce)).collect();
        setup::clean_up(&target, sessions, Vec::new()).await;
    }
    Ok(())
}
