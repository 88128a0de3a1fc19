//! Validates the order of log records. Writing and recovery use the same checks, so that the log
//! never writes something that it would refuse to read.

use super::record::RaftLogRecord;

/// Formats an optional entry index for an error message.
pub(super) fn index_text(index: Option<u64>) -> String {
    index.map_or_else(|| "(none)".to_owned(), |index| index.to_string())
}

/// The last index and the purged index of a log, which determine the records that may follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogCursor {
    /// Index of the last entry, or the purged index if that is higher. `None` for an empty log.
    pub last: Option<u64>,
    /// The index up to which entries have been purged, if any.
    pub purged: Option<u64>,
}

impl LogCursor {
    /// Advances the cursor past `record`. Returns a message if the record is out of order.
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
