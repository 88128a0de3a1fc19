//! Finds the audit records of an operation.
//!
//! An operation refers to Raft log revisions, but the audit log is read by record number. Both only
//! increase, so a binary search finds the first record without reading years of history.

use regent_rpc::pb::v1;

use super::sources::ReportSources;
use crate::audit;
use crate::connect::ClusterClient;
use crate::error::{CliError, CliResult};
use crate::render::json;

/// Number of audit records fetched per request.
const BATCH_SIZE: u64 = 1_000;
/// Limit on the number of batches, so that a long operation in a busy cluster does not read the
/// entire audit log.
const MAX_BATCHES: usize = 50;
/// Maximum number of audit records in a report.
const MAX_RECORDS: usize = 500;

/// The audit records about an operation's services while it ran, plus the records of its measured
/// losses.
#[derive(Debug, Default)]
pub struct AuditTrail {
    pub records: Vec<v1::AuditRecord>,
    /// True if no record is missing because of a limit or because the coordinators no longer retain
    /// it.
    pub is_complete: bool,
}

pub async fn read(cluster: &ClusterClient, sources: &ReportSources) -> CliResult<AuditTrail> {
    let list = |from, limit| async move {
        let mut records = Vec::new();
        let request = v1::ListAuditRequest { from, limit, last: 0 };
        let read = audit::stream(cluster, request, |record| {
            records.push(record);
            Ok(())
        });
        read.await?;
        Ok(records)
    };
    let what = || "cannot read the audit log".to_owned();
    let whole =
        async { search(sources, audit::fetch_audit_head(cluster).await?.number, list).await };
    match tokio::time::timeout(cluster.settings().timeout, whole).await {
        Ok(trail) => trail.map_err(|error| CliError { what: what(), ..error }),
        Err(_) => {
            Err(CliError::unreachable(what())
                .with_cause_text("the search took longer than --timeout"))
        }
    }
}

/// Searches the audit log for the operation's records. `head` is the number of the newest record,
/// and `list(from, limit)` fetches a range of records.
pub async fn search<F: Future<Output = CliResult<Vec<v1::AuditRecord>>>>(
    sources: &ReportSources,
    head: u64,
    list: impl Fn(u64, u64) -> F,
) -> CliResult<AuditTrail> {
    let row = &sources.operation;
    let (mut next, mut high) = (1, head);
    while next + BATCH_SIZE < high {
        let middle = next.midpoint(high);
        match list(middle, 1).await?.first() {
            Some(record) if record.revision < row.id => next = record.number,
            _ => high = middle,
        }
    }
    let last =
        sources.final_phase().map(|stage| stage.revision).filter(|it| *it > 0).unwrap_or(u64::MAX);
    let mut trail = AuditTrail { records: Vec::new(), is_complete: true };
    // The old primary may return and report its discarded transactions long after the operation has
    // ended.
    let mut loss_count = 0;
    for _ in 0..MAX_BATCHES {
        for record in list(next, BATCH_SIZE).await? {
            trail.is_complete &= record.number == next || record.revision < row.id;
            next = record.number + 1;
            if record.revision > last && loss_count >= row.measured_losses.len() {
                return Ok(trail);
            }
            let is_loss = is_loss_of(&record, row.id);
            loss_count += usize::from(is_loss);
            if is_loss || (row.id..=last).contains(&record.revision) && is_about(&record, sources) {
                if trail.records.len() == MAX_RECORDS {
                    return Ok(AuditTrail { is_complete: false, ..trail });
                }
                trail.records.push(record);
            }
        }
        if next > head {
            return Ok(trail);
        }
    }
    Ok(AuditTrail { is_complete: false, ..trail })
}

fn is_loss_of(record: &v1::AuditRecord, id: u64) -> bool {
    record.what == "loss.measured"
        && record.why_reason.as_ref().is_some_and(|why| json::reason(why)["fields"]["id"] == id)
}

fn is_about(record: &v1::AuditRecord, sources: &ReportSources) -> bool {
    let row = &sources.operation;
    // Exclude elections, because an election can have the same name as a service.
    let is_of_service = !record.what.starts_with("election.")
        && record
            .resource
            .split('/')
            .next()
            .is_some_and(|name| sources.affects_service_or_pair(name));
    is_of_service
        || row.history.iter().any(|stage| stage.revision == record.revision)
        || row.service.is_empty() && record.what.starts_with("move.")
}
