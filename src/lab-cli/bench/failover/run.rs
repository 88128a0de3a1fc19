//! One run of the failover benchmark. It starts a writer, injects a fault, waits for the next
//! acknowledged write, heals the lab, and checks the stored rows.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::Lab;
use regent_lab::databases::{REDUNDANCY_TIMEOUT, wait_for_primary_and_standbys};
use regent_lab::writer::{
    ClientTiming, LabTestTable, SteadyWriter, TableVerdict, WriteLedger, WriteOutcomeCounts,
    WriteProber, verify_table_against_ledger,
};
use regent_rpc::client::Client;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::BenchFailoverArgs;
use super::local_clients::{
    PrimaryHostClients, PrimaryHostClientsReport, RUN_TIMEOUT, duration_ms, lost_rows_span,
};
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{LabOperator, from_lab_error};

/// Time for which the writer runs before the fault, unless `--undisturbed` is given.
const WARM_UP_TIME: Duration = Duration::from_secs(1);
/// Time to wait between the first acknowledged write and healing the lab, because a second outage
/// may follow.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// The result of one run of the failover benchmark.
pub struct FailoverRun {
    /// True if writes were acknowledged again after the fault, by a different instance if the fault
    /// requires a new primary.
    pub resumed: bool,
    /// Longest time without an acknowledged write, as seen by the prober if the run used one,
    /// otherwise by the steady writer.
    pub gap: Duration,
    /// Longest time without an acknowledged write, as seen by the steady writer.
    steady_writer_gap: Duration,
    /// Results of the clients on the old primary's machine. `None` unless the fault was a network
    /// partition.
    local_clients: Option<PrimaryHostClientsReport>,
    /// Descriptions of the guarantees that were violated.
    pub violations: Vec<String>,
    /// Time from the fault to the first acknowledgement of a row sent after the fault. `None` if no
    /// such row was acknowledged.
    time_to_first_ack: Option<Duration>,
    /// Time from the start of healing until all standbys stream again.
    rejoin_time: Duration,
    old_primary: String,
    new_primary: Option<String>,
    fencing_proof: Option<String>,
    rows: WriteOutcomeCounts,
    /// Result of comparing the table's rows with the responses that the writer received.
    pub verdict: TableVerdict,
    /// The writer's most frequent error, or `None` if it had no errors.
    pub most_frequent_error: Option<String>,
}

impl FailoverRun {
    /// Returns the number of rows that are duplicated, or were stored although they were rejected.
    pub fn wrong_row_count(&self) -> usize {
        self.verdict.twice.len() + self.verdict.refused_but_there.len()
    }

    /// Returns the number of rows that were acknowledged to any client but are missing.
    pub fn lost_row_count(&self) -> usize {
        self.verdict.lost.len()
            + self.local_clients.as_ref().map_or(0, |side| side.verdict.lost.len())
    }

    pub fn to_json(&self) -> Value {
        json!({
            "resumed": self.resumed,
            "gap_ms": duration_ms(self.gap),
            "steady_gap_ms": duration_ms(self.steady_writer_gap),
            "first_ack_ms": self.time_to_first_ack.map(duration_ms),
            "rejoin_ms": duration_ms(self.rejoin_time),
            "from": self.old_primary,
            "to": self.new_primary,
            "proof": self.fencing_proof,
            "acked": self.rows.acked,
            "failed": self.rows.failed,
            "unknown": self.rows.unknown,
            "unknown_and_there": self.verdict.unknown_and_there,
            "lost": self.verdict.lost,
            "twice": self.verdict.twice,
            "refused_but_there": self.verdict.refused_but_there,
            "trouble": self.most_frequent_error,
            "side": self.local_clients.as_ref().map(PrimaryHostClientsReport::to_json),
            "broken": self.violations,
        })
    }
}

/// Performs one run of the benchmark. The lab is healthy both before and after the run.
pub async fn measure_failover(
    lab: &mut Lab,
    admin: &Client,
    args: &BenchFailoverArgs,
    to_region: Option<&str>,
) -> CliResult<FailoverRun> {
    let not_well = |error| from_lab_error("the lab is not healthy", error);
    let view = wait_for_primary_and_standbys(lab, REDUNDANCY_TIMEOUT, &|_| {})
        .await
        .map_err(|error| not_well(error.into()))?;
    let databases = lab.databases.clone().ok_or_else(|| CliError::internal("no databases"))?;
    let primary = view
        .primary()
        .and_then(|seen| databases.instance(&seen.id))
        .ok_or_else(|| CliError::internal("the test cluster has no primary"))?;
    let old = databases.instances.iter().position(|one| one.id == primary.id).unwrap_or(0);
    let operator = LabOperator::for_lab(lab)?;
    let before = operator.latest_operation().await.map_or(0, |one| one.id);

    let access = args.through.database_access(&databases)?;
    let table = LabTestTable::unique("bench");
    table.create(&access, RUN_TIMEOUT).await.or_internal(|| "cannot create a table".to_owned())?;
    let writer = SteadyWriter::start(access.clone(), table.clone(), ClientTiming::STEADY);
    let local_clients = match args.fault.is_partition() {
        true => Some(PrimaryHostClients::open(lab, &databases, primary).await?),
        false => None,
    };
    let probed = LabTestTable::unique("probed");
    if args.fault.needs_prober() {
        probed
            .create(&access, RUN_TIMEOUT)
            .await
            .or_internal(|| "cannot create a table".to_owned())?;
    }
    let beside = match args.with_node {
        Some(role) => Some(role.assign_in_primary_zone(lab, admin, primary).await?),
        None => None,
    };
    warm_up(&writer, args.undisturbed).await?;

    let fault = Instant::now();
    match (to_region, &beside) {
        (Some(_), _) => operator.switchover(to_region, "bench failover").await?,
        (None, Some(node)) => args.fault.inject_with_coordinator(lab, primary, node)?,
        (None, None) => args.fault.inject(lab, primary).await?,
    }
    // Start the prober only after the fault, because fifty logins per second to each host would
    // load a small machine.
    let prober = args
        .fault
        .needs_prober()
        .then(|| WriteProber::start(access.clone(), probed.clone(), ClientTiming::PROBE));
    let elsewhere = args.fault.changes_primary().then_some(old);
    let first = wait_for_first_ack(&writer, fault, elsewhere).await;
    // The steady writer recovers later than the prober, so the prober can stop here. Its gap is
    // measured up to now, so that a request that still hangs on a dead host does not count.
    let ended = Instant::now();
    let probes = match prober {
        Some(prober) => Some((prober.stop().await, ended)),
        None => None,
    };
    tokio::time::sleep(SETTLE_TIME).await;
    let settled = fault + args.fault.min_duration(args.hold);
    tokio::time::sleep(settled.saturating_duration_since(Instant::now())).await;
    let mended = Instant::now();
    let (healed, view, _) = regent_lab::heal(&args.dir).await.map_err(not_well)?;
    *lab = healed;
    let done = Instant::now();

    let ledger = writer.stop().await;
    let verdict = verify_table_against_ledger(&access, &table, &ledger, RUN_TIMEOUT)
        .await
        .or_internal(|| "cannot read the rows back".to_owned())?;
    let operation = operator.latest_operation().await.filter(|one| one.id > before);
    // Errors are ignored, because the next run uses a new table.
    let _ = table.drop(&access, RUN_TIMEOUT).await;
    let local_clients = match local_clients {
        Some(local_clients) => {
            Some(local_clients.stop_and_verify(fault, operation.as_ref()).await?)
        }
        None => None,
    };
    let steady_writer_gap = ledger.longest_gap(fault, done).length();
    let mut promises = DurabilityChecker {
        mode: databases.mode,
        loss_bound: reported_loss_bound(operation.as_ref()),
        violations: Vec::new(),
    };
    promises.check(&verdict, lost_rows_span(&ledger, &verdict));
    let mut gap = steady_writer_gap;
    if let Some((probes, ended)) = &probes {
        gap = probes.longest_gap(fault, *ended).length();
        let seen = verify_table_against_ledger(&access, &probed, probes, RUN_TIMEOUT)
            .await
            .or_internal(|| "cannot read the rows back".to_owned())?;
        promises.check(&seen, lost_rows_span(probes, &seen));
        let _ = probed.drop(&access, RUN_TIMEOUT).await;
    }
    if let Some(local_clients) = &local_clients {
        promises.check(&local_clients.verdict, local_clients.lost_span);
        if !local_clients.acked_after_grant.is_empty() {
            let count = local_clients.acked_after_grant.len();
            promises.violations.push(format!(
                "the old primary acknowledged {count} rows after the new primary was chosen"
            ));
        }
    }
    Ok(FailoverRun {
        resumed: first.is_some(),
        gap,
        steady_writer_gap,
        local_clients,
        violations: promises.violations,
        time_to_first_ack: first.map(|at| at.saturating_duration_since(fault)),
        rejoin_time: done.saturating_duration_since(mended),
        old_primary: primary.id.clone(),
        new_primary: view.databases.as_ref().and_then(|all| Some(all.primary()?.id.clone())),
        fencing_proof: operation.map(|one| one.out).filter(|out| !out.is_empty()),
        rows: ledger.outcome_counts(),
        most_frequent_error: most_frequent_error(&ledger),
        verdict,
    })
}

/// Returns the data loss bound that the failover operation reports, or zero if it reports none.
fn reported_loss_bound(operation: Option<&v1::Operation>) -> Duration {
    let loss = operation.and_then(|one| one.loss).and_then(|loss| loss.ms);
    loss.map_or(Duration::ZERO, Duration::from_millis)
}

/// Checks the rows of a run against the durability guarantees of the replication mode, and collects
/// the violations.
struct DurabilityChecker {
    mode: ReplicationMode,
    loss_bound: Duration,
    violations: Vec<String>,
}

impl DurabilityChecker {
    /// Records the violations found in one table. `span` is the time between the first and the last
    /// lost row.
    fn check(&mut self, verdict: &TableVerdict, span: Duration) {
        let wrong = verdict.twice.len() + verdict.refused_but_there.len();
        if wrong > 0 {
            self.violations.push(format!(
                "{wrong} rows are duplicated, or were stored although they were rejected"
            ));
        }
        let lost = verdict.lost.len();
        if lost > 0 && (self.mode == ReplicationMode::Quorum || span > self.loss_bound) {
            let bound = self.loss_bound;
            let text = format!(
                "{lost} acknowledged rows, written over {span:?}, are lost; the loss bound is \
                 {bound:?} of writes (in quorum mode, no loss is allowed)"
            );
            self.violations.push(text);
        }
    }
}

fn most_frequent_error(ledger: &WriteLedger) -> Option<String> {
    let most = ledger.errors().iter().max_by_key(|(_, count)| **count);
    most.map(|(why, count)| format!("{why} ({count} times)"))
}

async fn warm_up(writer: &SteadyWriter, undisturbed: Option<Duration>) -> CliResult {
    let begun = Instant::now();
    writer.wait_for_ack_since(begun, RUN_TIMEOUT).await.ok_or_else(|| {
        CliError::unreachable("cannot measure")
            .with_cause_text("no row was acknowledged before the fault")
    })?;
    // Randomize the wait. Otherwise every fault would strike at the same phase of the agents'
    // timers.
    let wait =
        undisturbed.map_or(WARM_UP_TIME, |least| least.mul_f64(1.0 + rand::random::<f64>() / 2.0));
    tokio::time::sleep(wait).await;
    Ok(())
}

/// Waits until a host other than `not` acknowledges a row sent after the fault, and returns that
/// time. Returns `None` on timeout.
async fn wait_for_first_ack(
    writer: &SteadyWriter,
    fault: Instant,
    not: Option<usize>,
) -> Option<Instant> {
    let deadline = fault + RUN_TIMEOUT;
    loop {
        if let Some(attempt) = writer.ledger().first_ack_from_other_host(fault, not) {
            return Some(attempt.done);
        }
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
