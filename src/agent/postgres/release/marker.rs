//! The file `released` in `state_dir`, which records that the first step of a release is done.
//!
//! Releases up to 0.3.0 wrote an empty file, and only test whether it exists.

use std::io;
use std::path::Path;

use regent_core::agent::release::RaftLogPosition;
use regent_core::id::{Incarnation, Revision};
use regent_files::AtomicWrite;

const FILE: &str = "released";
const NEVER_STARTED_LINE: &str = "the service never had a primary";
/// Starts the line with the incarnation's counter, the incarnation's id and the revision.
const POSITION_PREFIX: &str = "log position ";

/// What the first step knew about the service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FirstStepMarker {
    /// True if the service never had a primary, so that the second step undoes the adoption.
    pub is_abandoned_adoption: bool,
    /// The position in the Raft log at which the first step looked up the primary.
    pub read_at: Option<RaftLogPosition>,
}

impl FirstStepMarker {
    /// Returns the marker, or `None` if the first step has not run.
    pub fn read(state_dir: &Path) -> io::Result<Option<Self>> {
        match std::fs::read_to_string(state_dir.join(FILE)) {
            Ok(text) => Ok(Some(Self::parse(&text))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn write(self, state_dir: &Path) -> io::Result<()> {
        AtomicWrite::PUBLIC.replace(&state_dir.join(FILE), self.text().as_bytes())
    }

    pub fn remove(state_dir: &Path) -> io::Result<()> {
        std::fs::remove_file(state_dir.join(FILE))
    }

    fn text(self) -> String {
        let never_started = self.is_abandoned_adoption.then(|| NEVER_STARTED_LINE.to_owned());
        let position = self.read_at.map(|RaftLogPosition { incarnation, revision }| {
            format!("{POSITION_PREFIX}{} {} {}", incarnation.counter, incarnation.id, revision.0)
        });
        never_started.into_iter().chain(position).map(|line| line + "\n").collect()
    }

    fn parse(text: &str) -> Self {
        let read_at = text.lines().find_map(|line| {
            let mut numbers = line.strip_prefix(POSITION_PREFIX)?.split(' ');
            let mut next = || numbers.next()?.parse().ok();
            let incarnation = Incarnation { counter: next()?, id: next()? };
            Some(RaftLogPosition { incarnation, revision: Revision(next()?) })
        });
        Self { is_abandoned_adoption: text.lines().any(|it| it == NEVER_STARTED_LINE), read_at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_keeps_its_text_and_the_empty_file_of_older_releases_has_no_position() {
        let text = "the service never had a primary\nlog position 2 77 1234\n";
        let incarnation = Incarnation { counter: 2, id: 77 };
        let read_at = Some(RaftLogPosition { incarnation, revision: Revision(1234) });
        let marker = FirstStepMarker { is_abandoned_adoption: true, read_at };
        assert_eq!((marker.text().as_str(), FirstStepMarker::parse(text)), (text, marker));
        assert_eq!(FirstStepMarker::parse(""), FirstStepMarker::default());
    }
}
