//! The audit chain: which principal did what, why, and what came of it. Each record carries the
//! hash of the one before (S14).
//!
//! What is in it: every change of services, partitions and elections' leadership (granted,
//! resigned, lost, void), preferences, incarnation, timing, feature level, boots, membership,
//! quarantine, people's acts, and every refused attempt at those (repeated ones counted, see
//! `refusals`).
//!
//! What is not, on purpose: opening, renewing and closing a session that leads nothing, a place in
//! a queue, and proclaimed values. These are the data that the cluster serves, 12,000 and more a
//! second. A chain that held them would be a second log that no operator reads. It would also push
//! the records that matter out of the window within a second. Compare-and-set losers are not in it
//! either: they change nothing and are part of normal work.

use std::collections::VecDeque;
use std::sync::Arc;

use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::cbor_codec;
use crate::id::Revision;
use crate::limits::AUDIT_WINDOW;
use crate::reason::Reason;
use crate::time::WallMs;

/// SHA-256 of a record, over its fields and the hash of the record before.
pub type AuditHash = [u8; 32];

/// One record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditRecord {
    /// Rises by one per record, over the whole life of the cluster; the first is 1.
    #[n(0)]
    pub number: u64,
    /// The entry that made it.
    #[n(1)]
    pub revision: Revision,
    /// Incarnation counter at that time.
    #[n(2)]
    pub incarnation: u64,
    /// The proposer's wall clock, for people.
    #[n(3)]
    pub at: WallMs,
    /// The principal: `<role>/<name>`.
    #[n(4)]
    pub who: String,
    /// What: a verb, as `services.write` or `election.granted`.
    #[n(5)]
    pub what: String,
    /// On what.
    #[n(6)]
    pub resource: String,
    /// Why: a person's reason, or the rule that made it happen.
    #[n(7)]
    pub why: Reason,
    /// What came of it: `done`, `refused: ...`.
    #[n(8)]
    pub outcome: Reason,
    /// Hash of the record before; zeros for the first.
    #[cbor(n(9), with = "minicbor::bytes")]
    pub before: AuditHash,
    /// Hash of this record.
    #[cbor(n(10), with = "minicbor::bytes")]
    pub hash: AuditHash,
}

impl AuditRecord {
    /// The hash its fields call for. Each text goes in with its length in front, so that no two
    /// different records share an encoding. A reason goes in as its recorded sentence, which no release
    /// rewords.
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

    /// What a positional format loses of this record: the codes of `why` and `outcome`. Empty without codes.
    pub fn encode_reason_codes(&self) -> Vec<u8> {
        let has_codes = self.why.code().or(self.outcome.code()).is_some();
        if has_codes { cbor_codec::encode(&(&self.why, &self.outcome)) } else { Vec::new() }
    }

    /// Takes [`Self::codes`] back, if they give the sentences that the hash covers.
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

/// A place in the chain: the last record known to be good.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditAnchor {
    /// Its number; 0 before the first record.
    #[n(0)]
    pub number: u64,
    /// Its hash; zeros before the first record.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub hash: AuditHash,
}

/// What is wrong with a chain, and at which record first.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuditFault {
    /// Records are missing, doubled or out of order.
    #[error("record {found} stands where record {expected} must be")]
    Gap {
        /// The number that must come.
        expected: u64,
        /// The number that came.
        found: u64,
    },
    /// A field was changed after the record was made.
    #[error("record {number} (revision {revision}) was changed: its fields do not give its hash")]
    Changed {
        /// Which record.
        number: u64,
        /// Its entry.
        revision: Revision,
    },
    /// The record before was exchanged, or the chain was cut and continued.
    #[error("record {number} (revision {revision}) does not follow record {} : its link differs", number - 1)]
    Broken {
        /// Which record.
        number: u64,
        /// Its entry.
        revision: Revision,
    },
}

/// Checks that `records` follow `anchor` without a gap or a change; returns the new end.
/// `Anchor::default()` is the beginning of the chain.
///
/// # Errors
/// [`AuditFault`] names the first record that is wrong.
pub fn verify<'a>(
    records: impl IntoIterator<Item = &'a AuditRecord>,
    anchor: AuditAnchor,
) -> Result<AuditAnchor, AuditFault> {
    let mut end = anchor;
    for record in records {
        let AuditRecord { number, revision, .. } = *record;
        let expected = end.number.saturating_add(1);
        if number != expected {
            return Err(AuditFault::Gap { expected, found: number });
        }
        if record.computed_hash() != record.hash {
            return Err(AuditFault::Changed { number, revision });
        }
        if record.before != end.hash {
            return Err(AuditFault::Broken { number, revision });
        }
        end = AuditAnchor { number, hash: record.hash };
    }
    Ok(end)
}

/// Verifies a chain record by record, and goes on behind a gap.
///
/// Only the records behind the last gap are linked to the end. Those before it are linked to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditChainVerifier {
    /// The number that the chain must begin with. `None`: any.
    expected_first: Option<u64>,
    anchor: Option<AuditAnchor>,
    end: AuditAnchor,
    gaps: Vec<(u64, u64)>,
}

impl AuditChainVerifier {
    /// A walk that expects record `from` first, or else any record.
    pub fn new(expected_first: Option<u64>) -> Self {
        Self { expected_first, ..Self::default() }
    }

    /// Takes the next record.
    ///
    /// # Errors
    /// [`AuditFault`] if the record was changed, does not follow its neighbour, or is out of order.
    pub fn add(&mut self, record: &AuditRecord) -> Result<(), AuditFault> {
        let number = record.number;
        let expected = match self.anchor {
            None => self.expected_first.unwrap_or(number),
            Some(_) => self.end.number.saturating_add(1),
        };
        if number > expected {
            self.gaps.push((expected, number - 1));
        }
        if self.anchor.is_none() || number > expected {
            // Record 1 follows nothing: its link must be zeros, which is what the default says.
            if number > 1 {
                self.end = AuditAnchor { number: number - 1, hash: record.before };
            }
            self.anchor = Some(self.end);
        }
        self.end = verify([record], self.end)?;
        Ok(())
    }

    /// The place that the records behind the last gap follow. `None` before the first record.
    pub fn anchor(&self) -> Option<AuditAnchor> {
        self.anchor
    }

    /// The last record taken.
    pub fn end(&self) -> AuditAnchor {
        self.end
    }

    /// First and last number of each gap, oldest first.
    pub fn gaps(&self) -> &[(u64, u64)] {
        &self.gaps
    }

    /// Forgets the missing records before `kept_from`, which a retention has deleted. Returns the number
    /// behind the last of them, or 1 if there is none.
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

/// What a handler wants recorded; number and hashes come when the entry is known to stand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingAuditRecord {
    pub who: String,
    pub what: &'static str,
    pub resource: String,
    pub why: Reason,
    pub outcome: Reason,
}

/// The newest [`AUDIT_WINDOW`] records and the end of the chain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AuditLog {
    #[serde(serialize_with = "write_records", deserialize_with = "read_records")]
    #[cbor(n(0), encode_with = "encode_records", decode_with = "decode_records")]
    records: VecDeque<Arc<AuditRecord>>,
    #[n(1)]
    head: AuditAnchor,
}

impl AuditLog {
    /// The records still held, oldest first.
    pub fn records(
        &self,
    ) -> impl DoubleEndedIterator<Item = &Arc<AuditRecord>> + ExactSizeIterator {
        self.records.iter()
    }

    /// The end of the chain.
    pub fn head(&self) -> AuditAnchor {
        self.head
    }

    /// What the oldest record held follows; where [`verify`] of [`Self::records`] begins.
    pub fn anchor(&self) -> AuditAnchor {
        self.records.front().map_or(self.head, |first| AuditAnchor {
            number: first.number.saturating_sub(1),
            hash: first.before,
        })
    }

    /// Appends; the oldest record leaves the window.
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
        self.head = AuditAnchor { number: record.number, hash: record.hash };
        let record = Arc::new(record);
        self.records.push_back(Arc::clone(&record));
        while self.records.len() > AUDIT_WINDOW {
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
        assert_eq!(verify(&records, AuditAnchor::default()), Ok(log.head()));
        let mid = AuditAnchor { number: 2, hash: records[1].hash };
        assert_eq!(verify(&records[2..], mid), Ok(log.head()));
    }

    #[test]
    fn the_first_changed_record_is_named() {
        let (_, mut records) = chain(5);
        records[3].why = "other".into();
        let want = AuditFault::Changed { number: 4, revision: Revision(13) };
        assert_eq!(verify(&records, AuditAnchor::default()), Err(want));
    }

    #[test]
    fn a_record_made_anew_does_not_link() {
        let (_, mut records) = chain(5);
        records[2].outcome = "refused".into();
        records[2].hash = records[2].computed_hash();
        let want = AuditFault::Broken { number: 4, revision: Revision(13) };
        assert_eq!(verify(&records, AuditAnchor::default()), Err(want));
    }

    #[test]
    fn a_missing_record_is_a_gap() {
        let (_, mut records) = chain(5);
        records.remove(1);
        let want = AuditFault::Gap { expected: 2, found: 3 };
        assert_eq!(verify(&records, AuditAnchor::default()), Err(want));
    }

    #[test]
    fn a_retention_excuses_only_the_missing_records_before_it() {
        let (log, records) = chain(12);
        let mut walk = AuditChainVerifier::new(Some(1));
        records[3..5].iter().chain(&records[8..]).for_each(|it| walk.add(it).expect("it links"));
        assert_eq!(walk.anchor(), Some(AuditAnchor { number: 8, hash: records[7].hash }));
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
        let (log, _) = chain(AUDIT_WINDOW + 3);
        assert_eq!(log.records().len(), AUDIT_WINDOW);
        assert_eq!(log.anchor().number, 3);
        let got = verify(log.records().map(|r| &**r), log.anchor());
        assert_eq!(got, Ok(log.head()));
    }
}
