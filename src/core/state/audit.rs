//! The audit log: which principal did what, why, and with what result. Each record contains the
//! hash of the previous record, so that changes and gaps are detectable. It implements the audit
//! completeness rule (S14).
//!
//! The log records every change to services, partitions, election leadership (granted, resigned,
//! lost or voided), election preferences, the cluster incarnation, timing, the feature level and
//! membership. It also records coordinator starts, quarantines, operator actions, and every
//! rejected attempt at any of these. Repeated rejections are counted instead of listed (see
//! `refusals`).
//!
//! The log deliberately omits the opening, renewing and closing of sessions that lead no election,
//! changes to election queues, and the values that election leaders publish. These are the
//! cluster's regular workload, at 12,000 or more per second. No operator would read them, and they
//! would push the important records out of the retained window within a second. Lost
//! compare-and-set attempts are omitted too, because they are routine and change nothing.

use std::collections::VecDeque;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::cbor_codec;
use crate::id::Revision;
use crate::limits::MAX_AUDIT_RECORDS_IN_MEMORY;
use crate::reason::Reason;
use crate::time::WallMs;

/// The action of each record that makes an instance the primary of its service.
pub const ROLE_GRANTED: &str = "role.granted";

/// SHA-256 hash of an audit record, computed over its fields and the previous record's hash.
pub type AuditHash = [u8; 32];

/// One record in the hash-chained audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditRecord {
    /// Sequence number. It starts at 1 and increases by one per record, for as long as the cluster
    /// exists.
    #[n(0)]
    pub number: u64,
    /// Revision of the Raft log entry that produced this record.
    #[n(1)]
    pub revision: Revision,
    /// The cluster's incarnation counter when the record was written.
    #[n(2)]
    pub incarnation: u64,
    /// Wall-clock time on the coordinator that proposed the entry. For display only.
    #[n(3)]
    pub at: WallMs,
    /// The principal that acted, as `<role>/<name>`.
    #[n(4)]
    pub who: String,
    /// The action, such as `services.write` or `election.granted`.
    #[n(5)]
    pub what: String,
    /// The object of the action, such as a service or an election.
    #[n(6)]
    pub resource: String,
    /// The reason that an operator gave, or the rule that caused the action.
    #[n(7)]
    pub why: Reason,
    /// The result of the action, such as `done` or `refused: ...`.
    #[n(8)]
    pub outcome: Reason,
    /// Hash of the previous record, or zeros for the first record.
    #[cbor(n(9), with = "minicbor::bytes")]
    pub before: AuditHash,
    /// Hash of this record.
    #[cbor(n(10), with = "minicbor::bytes")]
    pub hash: AuditHash,
}

impl AuditRecord {
    /// Computes the hash from the record's fields. Each string is prefixed with its length, so that
    /// two different records never hash the same bytes. A `Reason` is hashed as its recorded
    /// sentence, whose wording no release changes.
    pub fn computed_hash(&self) -> AuditHash {
        let mut hasher = Sha256::new();
        hasher.update(b"regent audit record 1");
        for number in [self.number, self.revision.0, self.incarnation, self.at.0] {
            hasher.update(number.to_be_bytes());
        }
        let (why, outcome) = (self.why.recorded(), self.outcome.recorded());
        for text in [&*self.who, &self.what, &self.resource, &why, &outcome] {
            hasher.update((text.len() as u64).to_be_bytes());
            hasher.update(text.as_bytes());
        }
        hasher.update(self.before);
        hasher.finalize().into()
    }

    /// Encodes the reason codes of `why` and `outcome`, which the legacy positional format cannot
    /// store. Returns an empty vector if neither has a code.
    pub fn encode_reason_codes(&self) -> Vec<u8> {
        let has_codes = self.why.code().or(self.outcome.code()).is_some();
        if has_codes { cbor_codec::encode(&(&self.why, &self.outcome)) } else { Vec::new() }
    }

    /// Restores the reason codes that [`Self::encode_reason_codes`] encoded. Ignores them unless
    /// they produce the same sentences that the record's hash covers.
    #[must_use]
    pub fn with_reason_codes(self, codes: &[u8]) -> Self {
        match cbor_codec::decode::<(Reason, Reason)>(codes) {
            Ok(((why, outcome), _)) if why == self.why && outcome == self.outcome => {
                Self { why, outcome, ..self }
            }
            _ => self,
        }
    }
}

/// A position in the audit chain, identified by the number and hash of the last trusted record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditChainPosition {
    /// Sequence number of the record, or 0 for the position before the first record.
    #[n(0)]
    pub number: u64,
    /// Hash of the record, or zeros for the position before the first record.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub hash: AuditHash,
}

/// The first defect found while verifying the audit chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuditChainError {
    /// Records are missing, duplicated or out of order.
    #[error("record {found} stands where record {expected} must be")]
    Gap {
        /// The record number that should have come next.
        expected: u64,
        /// The record number that came instead.
        found: u64,
    },
    /// A record was modified after it was written, so its fields no longer match its hash.
    #[error("record {number} (revision {revision}) was changed: its fields do not give its hash")]
    Changed {
        /// Sequence number of the modified record.
        number: u64,
        /// Revision of the Raft log entry that produced the record.
        revision: Revision,
    },
    /// A record does not link to its predecessor. The predecessor was replaced, or the chain was
    /// truncated and then continued.
    #[error("record {number} (revision {revision}) does not follow record {} : its link differs", number - 1)]
    Broken {
        /// Sequence number of the record whose link is wrong.
        number: u64,
        /// Revision of the Raft log entry that produced the record.
        revision: Revision,
    },
}

/// Verifies that `records` continue the chain from `anchor` without gaps or modifications, and
/// returns the new end of the chain. Pass `AuditChainPosition::default()` to start at the beginning.
///
/// # Errors
/// [`AuditChainError`] identifies the first invalid record.
pub fn verify<'a>(
    records: impl IntoIterator<Item = &'a AuditRecord>,
    anchor: AuditChainPosition,
) -> Result<AuditChainPosition, AuditChainError> {
    let mut end = anchor;
    for record in records {
        let AuditRecord { number, revision, .. } = *record;
        let expected = end.number.saturating_add(1);
        if number != expected {
            return Err(AuditChainError::Gap { expected, found: number });
        }
        if record.computed_hash() != record.hash {
            return Err(AuditChainError::Changed { number, revision });
        }
        if record.before != end.hash {
            return Err(AuditChainError::Broken { number, revision });
        }
        end = AuditChainPosition { number, hash: record.hash };
    }
    Ok(end)
}

/// Verifies an audit chain one record at a time, and continues after gaps.
///
/// Only the records after the last gap are proven to link to the end of the chain. Earlier records
/// are only proven to link to their neighbours.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditChainVerifier {
    /// The record number at which the chain must begin, or `None` to accept any.
    expected_first: Option<u64>,
    anchor: Option<AuditChainPosition>,
    end: AuditChainPosition,
    gaps: Vec<(u64, u64)>,
}

impl AuditChainVerifier {
    /// Creates a verifier that expects record number `from` first. With `None`, the chain may begin
    /// at any record.
    pub fn new(expected_first: Option<u64>) -> Self {
        Self { expected_first, ..Self::default() }
    }

    /// Verifies the next record, and remembers the gap if record numbers were skipped.
    ///
    /// # Errors
    /// [`AuditChainError`] if the record was modified, does not link to its predecessor, or is out of
    /// order.
    pub fn verify_next_record(&mut self, record: &AuditRecord) -> Result<(), AuditChainError> {
        let number = record.number;
        let expected = match self.anchor {
            None => self.expected_first.unwrap_or(number),
            Some(_) => self.end.number.saturating_add(1),
        };
        if number > expected {
            self.gaps.push((expected, number - 1));
        }
        if self.anchor.is_none() || number > expected {
            // Record 1 has no predecessor. Its link must be zeros, which the default position
            // already holds.
            if number > 1 {
                self.end = AuditChainPosition { number: number - 1, hash: record.before };
            }
            self.anchor = Some(self.end);
        }
        self.end = verify([record], self.end)?;
        Ok(())
    }

    /// Returns the position from which the chain is unbroken up to its end, or `None` if no record
    /// was added yet.
    pub fn anchor(&self) -> Option<AuditChainPosition> {
        self.anchor
    }

    /// Returns the position of the last verified record.
    pub fn end(&self) -> AuditChainPosition {
        self.end
    }

    /// Returns the first and last record number of each gap, oldest gap first.
    pub fn gaps(&self) -> &[(u64, u64)] {
        &self.gaps
    }

    /// Stops reporting missing records below `kept_from`, because the retention policy deleted
    /// them. Returns the number that follows the last such record, or 1 if there is none.
    pub fn ignore_gaps_before(&mut self, kept_from: u64) -> u64 {
        let mut behind = 1;
        for (first, last) in self.gaps.iter_mut().filter(|(first, _)| *first < kept_from) {
            behind = kept_from.min(last.saturating_add(1));
            *first = behind;
        }
        self.gaps.retain(|(first, last)| first <= last);
        behind
    }
}

/// An audit record that a command handler has requested. It gets its sequence number and hashes
/// when the log entry's result is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingAuditRecord {
    pub who: String,
    pub what: &'static str,
    pub resource: String,
    pub why: Reason,
    pub outcome: Reason,
}

/// The newest [`MAX_AUDIT_RECORDS_IN_MEMORY`] audit records and the head of their hash chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditLog {
    #[serde(serialize_with = "write_records", deserialize_with = "read_records")]
    #[cbor(n(0), encode_with = "encode_records", decode_with = "decode_records")]
    records: VecDeque<Arc<AuditRecord>>,
    #[n(1)]
    head: AuditChainPosition,
}

impl AuditLog {
    /// Returns the audit records that are still retained, oldest first.
    pub fn records(
        &self,
    ) -> impl DoubleEndedIterator<Item = &Arc<AuditRecord>> + ExactSizeIterator {
        self.records.iter()
    }

    /// Returns the number and hash of the newest audit record.
    pub fn head(&self) -> AuditChainPosition {
        self.head
    }

    /// Returns the position just before the oldest retained record. Pass it to [`verify`] to check
    /// [`Self::records`].
    pub fn anchor(&self) -> AuditChainPosition {
        self.records.front().map_or(self.head, |first| AuditChainPosition {
            number: first.number.saturating_sub(1),
            hash: first.before,
        })
    }

    /// Appends a record, and drops the oldest record if more than `MAX_AUDIT_RECORDS_IN_MEMORY` are retained.
    pub(super) fn push(
        &mut self,
        note: PendingAuditRecord,
        revision: Revision,
        incarnation: u64,
        at: WallMs,
    ) -> Arc<AuditRecord> {
        let mut record = AuditRecord {
            number: self.head.number.saturating_add(1),
            revision,
            incarnation,
            at,
            who: note.who,
            what: note.what.to_owned(),
            resource: note.resource,
            why: note.why,
            outcome: note.outcome,
            before: self.head.hash,
            hash: [0; 32],
        };
        record.hash = record.computed_hash();
        self.head = AuditChainPosition { number: record.number, hash: record.hash };
        let record = Arc::new(record);
        self.records.push_back(Arc::clone(&record));
        while self.records.len() > MAX_AUDIT_RECORDS_IN_MEMORY {
            self.records.pop_front();
        }
        record
    }
}

fn encode_records<C, W: encode::Write>(
    records: &VecDeque<Arc<AuditRecord>>,
    to: &mut Encoder<W>,
    _: &mut C,
) -> Result<(), encode::Error<W::Error>> {
    to.array(records.len() as u64)?;
    records.iter().try_for_each(|record| to.encode(&**record)?.ok())
}

fn decode_records<C>(
    from: &mut Decoder<'_>,
    _: &mut C,
) -> Result<VecDeque<Arc<AuditRecord>>, decode::Error> {
    from.array_iter::<AuditRecord>()?.map(|record| record.map(Arc::new)).collect()
}

fn write_records<S: Serializer>(
    records: &VecDeque<Arc<AuditRecord>>,
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_seq(records.iter().map(|record| &**record))
}

fn read_records<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<VecDeque<Arc<AuditRecord>>, D::Error> {
    Ok(Vec::<AuditRecord>::deserialize(from)?.into_iter().map(Arc::new).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chain(len: usize) -> (AuditLog, Vec<AuditRecord>) {
        let mut log = AuditLog::default();
        for n in 0..len {
            let note = PendingAuditRecord {
                who: "admin/ann".into(),
                what: "act",
                resource: format!("thing-{n}"),
                why: "because".into(),
                outcome: "done".into(),
            };
            log.push(note, Revision(10 + n as u64), 1, WallMs(5));
        }
        let records = log.records().map(|r| AuditRecord::clone(r)).collect();
        (log, records)
    }

    #[test]
    fn an_untouched_chain_verifies_to_its_head() {
        let (log, records) = chain(5);
        assert_eq!(verify(&records, AuditChainPosition::default()), Ok(log.head()));
        let mid = AuditChainPosition { number: 2, hash: records[1].hash };
        assert_eq!(verify(&records[2..], mid), Ok(log.head()));
    }

    #[test]
    fn the_first_changed_record_is_named() {
        let (_, mut records) = chain(5);
        records[3].why = "other".into();
        let want = AuditChainError::Changed { number: 4, revision: Revision(13) };
        assert_eq!(verify(&records, AuditChainPosition::default()), Err(want));
    }

    #[test]
    fn a_record_made_anew_does_not_link() {
        let (_, mut records) = chain(5);
        records[2].outcome = "refused".into();
        records[2].hash = records[2].computed_hash();
        let want = AuditChainError::Broken { number: 4, revision: Revision(13) };
        assert_eq!(verify(&records, AuditChainPosition::default()), Err(want));
    }

    #[test]
    fn a_missing_record_is_a_gap() {
        let (_, mut records) = chain(5);
        records.remove(1);
        let want = AuditChainError::Gap { expected: 2, found: 3 };
        assert_eq!(verify(&records, AuditChainPosition::default()), Err(want));
    }

    #[test]
    fn a_retention_excuses_only_the_missing_records_before_it() {
        let (log, records) = chain(12);
        let mut walk = AuditChainVerifier::new(Some(1));
        records[3..5]
            .iter()
            .chain(&records[8..])
            .for_each(|it| walk.verify_next_record(it).expect("it links"));
        assert_eq!(walk.anchor(), Some(AuditChainPosition { number: 8, hash: records[7].hash }));
        assert_eq!(walk.end(), log.head());
        let mut excused = |kept_from| (walk.ignore_gaps_before(kept_from), walk.gaps().to_vec());
        assert_eq!(excused(0), (1, vec![(1, 3), (6, 8)]));
        assert_eq!(excused(5), (4, vec![(6, 8)]));
        assert_eq!(excused(8), (8, vec![(8, 8)]));
        assert_eq!(excused(11), (9, vec![]));
    }

    #[test]
    fn text_moved_from_one_field_to_the_next_changes_the_hash() {
        let (_, records) = chain(1);
        let mut moved = records[0].clone();
        moved.resource = format!("{}{}", moved.what, moved.resource);
        moved.what.clear();
        assert_ne!(moved.computed_hash(), records[0].computed_hash());
    }

    #[test]
    fn the_window_is_bounded_and_still_verifies_from_its_anchor() {
        let (log, _) = chain(MAX_AUDIT_RECORDS_IN_MEMORY + 3);
        assert_eq!(log.records().len(), MAX_AUDIT_RECORDS_IN_MEMORY);
        assert_eq!(log.anchor().number, 3);
        let got = verify(log.records().map(|r| &**r), log.anchor());
        assert_eq!(got, Ok(log.head()));
    }
}
