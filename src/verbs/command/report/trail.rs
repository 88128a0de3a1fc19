//! Finds the audit records of an operation.
//!
//! An operation knows revisions, and the chain is read by record numbers. Both only grow, so a bisection
//! finds the first record without reading a chain of years.

use regent_rpc::pb::v1;

use super::sources::ReportSources;
use crate::audit;
use crate::connect::ClusterClient;
use crate::error::{CliError, CliResult};
use crate::render::json;

/// Records in one request.
const BATCH_SIZE: u64 = 1_000;
/// A long operation in a busy cluster must not export the whole chain.
const MAX_BATCHES: usize = 50;
/// Nobody reads more records in a report.
const MAX_RECORDS: usize = 500;

/// The records about an operation's services, from its first entry to its last, and its measured losses.
#[derive(Debug, Default)]
pub struct AuditTrail {
    pub records: Vec<v1::AuditRecord>,
    /// No record was left out for a limit, or is gone from the nodes.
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
    let whole = async { search(sources, audit::head(cluster).await?.number, list).await };
    match tokio::time::timeout(cluster.settings().timeout, whole).await {
        Ok(trail) => trail.map_err(|error| CliError { what: what(), ..error }),
        Err(_) => {
            Err(CliError::unreachable(what()).because("the search took longer than --timeout"))
        }
    }
}

/// `list(from, limit)` reads a chain whose newest record has the number `head`.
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
    // The old primary may return, and have its loss counted, long after the operation.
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
    // An election may have the name of a service.
    let is_of_service = !record.what.starts_with("election.")
        && record.resource.split('/').next().is_some_and(|name| sources.concerns(name));
    is_of_service
        || row.history.iter().any(|stage| stage.revision == record.revision)
        || row.service.is_empty() && record.what.starts_with("move.")
}
