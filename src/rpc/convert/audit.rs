//! Converts audit records to protobuf, and back for clients that verify the hash chain themselves.

use regent_core::id::Revision;
use regent_core::reason::Reason;
use regent_core::state::audit::{AuditHash, AuditRecord};
use regent_core::time::WallMs;

use super::InvalidField;
use super::reason::{reason_from_proto, reason_to_proto};
use crate::pb::v1;

pub fn record_to_proto(record: &AuditRecord) -> v1::AuditRecord {
    v1::AuditRecord {
        number: record.number,
        revision: record.revision.0,
        incarnation: record.incarnation,
        at_ms: record.at.0,
        who: record.who.clone(),
        what: record.what.clone(),
        resource: record.resource.clone(),
        why: record.why.recorded().into_owned(),
        outcome: record.outcome.recorded().into_owned(),
        why_reason: record.why.code().and_then(|_| reason_to_proto(&record.why)),
        outcome_reason: record.outcome.code().and_then(|_| reason_to_proto(&record.outcome)),
        before: record.before.to_vec().into(),
        hash: record.hash.to_vec().into(),
    }
}

/// Parses an audit record.
///
/// # Errors
/// [`InvalidField`] if a hash is not 32 bytes long.
pub fn record_from_proto(record: v1::AuditRecord) -> Result<AuditRecord, InvalidField> {
    Ok(AuditRecord {
        number: record.number,
        revision: Revision(record.revision),
        incarnation: record.incarnation,
        at: WallMs(record.at_ms),
        before: parse_hash("before", &record.before)?,
        hash: parse_hash("hash", &record.hash)?,
        who: record.who,
        what: record.what,
        resource: record.resource,
        why: verified_reason(record.why, record.why_reason),
        outcome: verified_reason(record.outcome, record.outcome_reason),
    })
}

/// Returns the coded reason if it renders to exactly `text`, and otherwise the plain text. The
/// record's hash protects only the text, so a code that differs from it cannot be trusted.
fn verified_reason(text: String, coded: Option<v1::Reason>) -> Reason {
    coded
        .map(reason_from_proto)
        .filter(|reason| reason.recorded() == text)
        .unwrap_or_else(|| text.into())
}

fn parse_hash(field: &str, bytes: &[u8]) -> Result<AuditHash, InvalidField> {
    bytes.try_into().map_err(|_| {
        InvalidField::new(
            field,
            format!("it has {} bytes", bytes.len()),
            "a hash must have 32 bytes",
        )
    })
}
