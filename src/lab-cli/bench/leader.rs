//! Implements `regent bench leader`. It repeatedly kills or suspends a lab's Raft leader, or
//! transfers the leadership, and measures how long writes fail and whether any lease is lost.
//!
//! Each coordinator has one dedicated writer with its own session, which writes continuously with a
//! 20 ms timeout. A round's gap is the longest time after the fault in which no writer succeeded.
//! The client library holds the leases, with the shortest TTL that the cluster allows.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use regent_core::id::ElectionName;
use regent_lab::process::ProcessSignal as Act;
use regent_lab::{Lab, LabCoordinatorConnections, LabStatus};
use regent_rpc::calls::CoordinatorRpcConnection;
use regent_rpc::client::{CampaignOptions, Lease, Session, SessionOptions};
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use super::CommonArgs;
use super::renewer::BenchSessionRenewer;
use super::report::{BenchReport, micros_to_ms, new_histogram, record_latency};
use super::setup::{self, BenchLeaseHolder};
use super::target::{BenchTarget, lab_admin_connections};
use crate::connect::error_from_call;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::from_lab_error;
use crate::render::progress;

/// Timeout of one write attempt.
const WRITE_TIMEOUT: Duration = Duration::from_millis(20);
/// A round counts as failed if writes have not recovered within this time after the fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to keep measuring after the first successful write. That write may be a deposed leader's
/// last answer, and a longer outage may follow.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Maximum wait for all coordinators to agree on a Raft leader again.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// What is done to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum RaftLeaderFault {
    /// SIGKILL
    #[default]
    Kill,
    /// SIGSTOP, then SIGCONT after its leases have expired
    Stop,
    /// A planned transfer of the leadership
    Transfer,
}

impl RaftLeaderFault {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Stop => "stop",
            Self::Transfer => "transfer",
        }
    }
}

/// Options of `bench leader`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent lab up --dir /tmp/lab --nodes-only
  regent bench leader --dir /tmp/lab --rounds 20 --fault kill -o json
")]
pub struct BenchLeaderArgs {
    /// Directory of a test cluster from `regent lab up`; the benchmark kills and restarts its
    /// processes
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Number of times to repeat the measurement
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rounds: usize,
    /// How to take the leading coordinator out of its role
    #[arg(long, value_enum, default_value_t)]
    pub fault: RaftLeaderFault,
    /// Number of leases that test clients keep renewing during the test, each with the shortest TTL
    /// that the cluster allows
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub leases: usize,
}

/// Counts the writers' successes and errors, and tracks the longest write outage since the fault.
#[derive(Default)]
struct WriteTracker {
    outage: Mutex<WriteOutage>,
    count: AtomicU64,
    errors: AtomicU64,
    stop: AtomicBool,
}

#[derive(Clone, Copy, Default)]
struct WriteOutage {
    fault_at: Option<Instant>,
    last_success_at: Option<Instant>,
    /// Completion time of the first successful write that began after the fault.
    first_success_at: Option<Instant>,
    longest_gap: Duration,
}

impl WriteTracker {
    async fn record_success(&self, begun: Instant, done: Instant) {
        self.count.fetch_add(1, Ordering::Relaxed);
        let mut silence = self.outage.lock().await;
        if let Some(fault) = silence.fault_at {
            if begun >= fault && silence.first_success_at.is_none() {
                silence.first_success_at = Some(done);
            }
            let from = silence.last_success_at.map_or(fault, |last| last.max(fault));
            silence.longest_gap = silence.longest_gap.max(done.saturating_duration_since(from));
        }
        silence.last_success_at = Some(done);
    }

    async fn record_fault(&self, fault: Instant) {
        let mut silence = self.outage.lock().await;
        *silence = WriteOutage {
            fault_at: Some(fault),
            last_success_at: silence.last_success_at,
            ..WriteOutage::default()
        };
    }

    /// Waits until writes have recovered, and returns the longest time without a successful write.
    /// Returns `None` if they do not recover in time.
    async fn measure_gap(&self) -> Option<Duration> {
        let fault = self.outage.lock().await.fault_at?;
        loop {
            let silence = *self.outage.lock().await;
            let now = Instant::now();
            if silence
                .first_success_at
                .is_some_and(|first| now.duration_since(first) >= SETTLE_TIME)
            {
                return Some(silence.longest_gap);
            }
            if now.duration_since(fault) > RECOVERY_TIMEOUT {
                return None;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

pub async fn run(context: &CommandContext, args: BenchLeaderArgs) -> CliResult {
    let common = CommonArgs {
        clients: 0,
        seconds: 0,
        connections: 3,
        dir: Some(args.dir.clone()),
        leader_only: false,
        value_bytes: 8,
    };
    let target = BenchTarget::open(context, &common).await?;
    let mut lab = crate::lab::open(&args.dir)?;
    if lab.nodes.len() < 3 && args.fault != RaftLeaderFault::Transfer {
        return Err(CliError::usage("cannot inject a coordinator failure in this test cluster")
            .with_cause_text("the remaining coordinators would not be a majority")
            .hint("create a lab with 3 or 5 coordinators"));
    }
    let to_nodes = lab_admin_connections(&lab)?;
    wait_until_healthy(&lab, &to_nodes).await?;
    let leases = Leases::open(&target, args.leases).await?;
    let renewer = BenchSessionRenewer::start(&target.channels, 1, Duration::from_millis(500));
    let holders = setup::create_lease_holders(context, &target, lab.nodes.len(), &renewer).await?;
    let cleanup: Vec<_> =
        holders.iter().map(|h| (h.session, h.nonce, h.election.clone())).collect();
    let successes = Arc::new(WriteTracker::default());
    let mut writers = tokio::task::JoinSet::new();
    for (holder, node) in holders.into_iter().zip(&lab.nodes) {
        let channel = to_nodes.channel(node.id).expect("one per node");
        let calls = CoordinatorRpcConnection::new(channel);
        writers.spawn(run_writer(BenchLeaseHolder { calls, ..holder }, Arc::clone(&successes)));
    }
    let bar = progress::count_bar(context.out, "rounds", args.rounds as u64);
    let mut gaps = new_histogram();
    let (mut failed, mut list) = (0u64, Vec::new());
    for _ in 0..args.rounds {
        let gap = run_round(&mut lab, &to_nodes, &successes, args.fault, leases.ttl).await?;
        match gap {
            Some(gap) => {
                record_latency(&mut gaps, gap);
                list.push(json!((gap.as_micros() as f64) / 1_000.0));
            }
            None => {
                failed += 1;
                list.push(Value::Null);
            }
        }
        bar.inc(1);
        bar.set_message(format!("leases lost {}", leases.lost_count()));
    }
    bar.finish_and_clear();
    successes.stop.store(true, Ordering::Relaxed);
    while writers.join_next().await.is_some() {}
    let lost = leases.lost_count();
    let mut extra = Map::new();
    extra.insert("fault".into(), json!(args.fault.as_str()));
    extra.insert("profile".into(), json!(lab.profile.as_str()));
    extra.insert("rounds".into(), json!(args.rounds));
    extra.insert("gaps_ms".into(), json!(list));
    extra.insert("min_ms".into(), json!(micros_to_ms(gaps.min())));
    extra.insert("writes".into(), json!(successes.count.load(Ordering::Relaxed)));
    extra.insert("failed_tries".into(), json!(successes.errors.load(Ordering::Relaxed)));
    extra.insert("leases".into(), json!(args.leases));
    extra.insert("lease_ttl_ms".into(), json!(leases.ttl.as_millis() as u64));
    extra.insert("leases_lost".into(), json!(lost));
    BenchReport {
        name: "leader",
        ops_s: 0.0,
        latencies: gaps,
        errors: failed + lost,
        sample_error: (failed > 0).then(|| "no write succeeded for 30 s".to_owned()),
        extra,
    }
    .print(context);
    let mut elections = leases.close().await;
    let sessions = cleanup.iter().map(|(session, nonce, _)| (*session, *nonce)).collect();
    elections.extend(cleanup.into_iter().map(|(_, _, election)| election));
    setup::clean_up(&target, sessions, elections).await;
    Ok(())
}

/// Writes continuously through one coordinator until the benchmark stops.
async fn run_writer(mut holder: BenchLeaseHolder, successes: Arc<WriteTracker>) {
    while !successes.stop.load(Ordering::Relaxed) {
        let message = holder.next_proclaim_request(bytes::Bytes::from_static(b"bench"));
        let begun = Instant::now();
        match holder.proclaim(message, WRITE_TIMEOUT).await {
            Ok(()) => successes.record_success(begun, Instant::now()).await,
            Err(_) => {
                successes.errors.fetch_add(1, Ordering::Relaxed);
            }
        }
        // Throttle the writes, so that their load does not slow down the Raft election.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

async fn run_round(
    lab: &mut Lab,
    to_nodes: &LabCoordinatorConnections,
    successes: &WriteTracker,
    fault: RaftLeaderFault,
    ttl: Duration,
) -> CliResult<Option<Duration>> {
    let view = wait_until_healthy(lab, to_nodes).await?;
    let leader = view.leader;
    let node = lab.coordinator(leader).cloned().ok_or_else(|| {
        CliError::internal(format!("the leader, coordinator {leader}, is not part of this lab"))
    })?;
    let failed = |error| from_lab_error("cannot inject the fault on the leader", error);
    successes.record_fault(Instant::now()).await;
    match fault {
        RaftLeaderFault::Kill => {
            regent_lab::signal_coordinator(&node, Act::Kill).map_err(failed)?;
        }
        RaftLeaderFault::Stop => {
            regent_lab::signal_coordinator(&node, Act::Freeze).map_err(failed)?;
        }
        RaftLeaderFault::Transfer => {
            let channel = to_nodes.channel(leader).expect("one per node");
            let request = v1::TransferLeaderRequest { to: 0 };
            method::TRANSFER_LEADER.call(channel, &request).await.map_err(|status| {
                crate::connect::error_from_status("transfer the leadership", &node.grpc, &status)
            })?;
        }
    }
    let gap = successes.measure_gap().await;
    match fault {
        RaftLeaderFault::Kill => {
            if let Some(process) = &node.process {
                process.wait_for_exit(Duration::from_secs(5)).await;
            }
            regent_lab::restart_coordinator(lab, leader).map_err(failed)?;
        }
        RaftLeaderFault::Stop => {
            // Keep the old leader suspended for a full TTL, so that every lease deadline it
            // remembers has passed when it resumes.
            tokio::time::sleep(ttl).await;
            regent_lab::signal_coordinator(&node, Act::Thaw).map_err(failed)?;
        }
        RaftLeaderFault::Transfer => {}
    }
    wait_until_healthy(lab, to_nodes).await?;
    Ok(gap)
}

async fn wait_until_healthy(
    lab: &Lab,
    to_nodes: &LabCoordinatorConnections,
) -> CliResult<LabStatus> {
    regent_lab::wait_ready(lab, to_nodes, READY_TIMEOUT)
        .await
        .map_err(|error| from_lab_error("the lab is not healthy", error))
}

/// Leases that the benchmark holds throughout, to verify that no leader fault makes them expire.
struct Leases {
    ttl: Duration,
    held: Vec<Arc<Lease>>,
    sessions: Vec<Session>,
    lost: Arc<AtomicU64>,
    watchers: tokio::task::JoinSet<()>,
}

impl Leases {
    async fn open(target: &BenchTarget, count: usize) -> CliResult<Self> {
        let client = target.cluster.library_client()?;
        let status =
            client.status().await.map_err(|e| error_from_call("read the cluster status", &e))?;
        let ttl = Duration::from_millis(status.least_ttl_ms);
        let run: u32 = rand::random();
        let lost = Arc::new(AtomicU64::new(0));
        let (mut held, mut sessions) = (Vec::new(), Vec::new());
        let mut watchers = tokio::task::JoinSet::new();
        for at in 0..count {
            let options =
                SessionOptions { ttl, label: "bench leader".into(), ..SessionOptions::default() };
            let session = Session::open(&client, options)
                .await
                .map_err(|error| error_from_call("open a session at the smallest ttl", &error))?;
            let name = ElectionName::parse(&format!("bench/{run:08x}/lease-{at}"))
                .expect("digits and a few letters are a name");
            let lease = session
                .campaign(&name, b"", CampaignOptions::default())
                .await
                .or_internal(|| "cannot win a new election".to_owned())?;
            let lease = Arc::new(lease);
            let (watched, lost) = (Arc::clone(&lease), Arc::clone(&lost));
            watchers.spawn(async move {
                watched.lost().await;
                lost.fetch_add(1, Ordering::Relaxed);
            });
            held.push(lease);
            sessions.push(session);
        }
        Ok(Self { ttl, held, sessions, lost, watchers })
    }

    fn lost_count(&self) -> u64 {
        let not_held = self.held.iter().filter(|lease| !lease.is_held()).count() as u64;
        self.lost.load(Ordering::Relaxed).max(not_held)
    }

    /// Closes the leases' sessions, and returns the names of their elections.
    async fn close(mut self) -> Vec<String> {
        self.watchers.shutdown().await;
        let elections = self.held.drain(..).map(|lease| lease.election().to_string()).collect();
        for session in self.sessions {
            // Ignore errors, because a session that is not closed expires by itself.
            let _ = session.close().await;
        }
        elections
    }
}
