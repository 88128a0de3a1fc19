//! The order of entries: what may follow what. One rule book for writing and for reading back, so
//! that the log never writes what it would refuse to read.

use super::record::RaftLogRecord;

/// The index of an entry, for an error message.
pub(super) fn index_text(index: Option<u64>) -> String {
    index.map_or_else(|| "(none)".to_owned(), |index| index.to_string())
}

/// Where a log ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogCursor {
    /// The last entry, or the purge mark if that is higher; `None` for an empty log.
    pub last: Option<u64>,
    /// The purge mark.
    pub purged: Option<u64>,
}

impl LogCursor {
    /// Takes the next record into account; the error says, for people, which rule it breaks.
    pub(super) fn advance(&mut self, record: &RaftLogRecord) -> Result<(), String> {
        match record {
            RaftLogRecord::Entry { index, .. } => {
                if let Some(last) = self.last
                    && Some(*index) != last.checked_add(1)
                {
                    return Err(format!("entry {index} does not follow entry {last}"));
                }
                self.last = Some(*index);
            }
            RaftLogRecord::TruncateAfter { index } => {
                if self.purged.is_some() && *index < self.purged {
                    return Err(format!(
                        "truncating after {} would affect entries that were already purged (up to \
                         {})",
                        index_text(*index),
                        index_text(self.purged)
                    ));
                }
                if *index < self.last {
                    self.last = *index;
                }
            }
            RaftLogRecord::Purge { index, .. } => {
                self.purged = self.purged.max(Some(*index));
                self.last = self.last.max(Some(*index));
            }
            RaftLogRecord::Vote(_) | RaftLogRecord::Committed(_) => {}
        }
        Ok(())
    }
}
