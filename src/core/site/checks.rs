//! Checks that the primary's agent makes in one half (site) of an active-active pair: whether
//! logical replication from the other site may resume or is stalled, and whether a partition can be
//! handed over quickly.

use super::report::{AppliedPosition, SiteReportItem};
use crate::limits::MAX_TEXT_BYTES;
use crate::role::Lsn;

/// A partition handover does not begin while the other site lags by more than this, because writes
/// would stop for as long.
pub const MAX_HANDOVER_LAG_MS: u64 = 1_000;
/// The interval at which a site's primary writes a heartbeat row.
pub const HEARTBEAT_INTERVAL_MS: u64 = 200;
/// Replication counts as stalled after this long without a new heartbeat. One large transaction can
/// take seconds to apply.
const STALLED_AFTER_MS: u64 = 10_000;
/// The shorter stall timeout while the other site has no primary, because an approval request for a
/// takeover needs the newest heartbeat.
const STALLED_WITHOUT_PEER_MS: u64 = 1_000;

/// The WAL that is available on the server from which a site is about to replicate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublisherState {
    /// The server's timelines with their end LSNs. The current timeline ends at the server's end of
    /// WAL.
    pub history: Vec<(u32, Lsn)>,
    /// The LSN from which the server's trailing replication slot retains all changes, or `None` if
    /// it has no usable slot.
    pub keeps_from: Option<Lsn>,
}

/// Checks that logical replication can resume from this server: the applied position must be in its
/// history (replication resume position rule, P7), and its slot must retain the later changes
/// (trailing replication slot rule, P8). In both failure cases PostgreSQL would continue without an
/// error and skip commits.
///
/// # Errors
/// Returns the [`SiteReportItem::Broken`] to report.
pub fn check_replication_can_resume(
    heard: AppliedPosition,
    offered: &PublisherState,
) -> Result<(), SiteReportItem> {
    let AppliedPosition { position, timeline } = heard;
    if !offered.history.iter().any(|(line, end)| *line == timeline && position <= *end) {
        let why = format!(
            "the other site has lost commits that this site already received from \
            it, up to {position}"
        );
        return Err(SiteReportItem::Broken { why, both: true });
    }
    let why = match offered.keeps_from {
        Some(from) if from <= position => return Ok(()),
        Some(from) => format!(
            "this site needs the other site's changes from {position} on, but \
            the replication slot there only keeps them from {from} on"
        ),
        None => "the other site has no usable replication slot for this site".to_owned(),
    };
    Err(SiteReportItem::Broken { why, both: false })
}

/// Returns the LSN from which the other site lacks the commits of a server with this `history`.
/// After an approved data loss, the other site may have applied a timeline beyond its end in that
/// history.
pub fn first_unreplicated_lsn(heard: AppliedPosition, history: &[(u32, Lsn)]) -> Lsn {
    let shared = history.iter().rfind(|(line, _)| *line <= heard.timeline);
    shared.map_or(heard.position, |(_, end)| heard.position.min(*end))
}

/// What a partition's owner measures before it closes the partition's write gate for a handover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandoverReadiness {
    /// The age of the oldest transaction that writes the partition.
    pub oldest_writer_ms: u64,
    /// True if a prepared transaction has written to the partition.
    pub has_prepared: bool,
    /// The age of this site's newest heartbeat that the other site has confirmed, or `None` if it
    /// has confirmed none.
    pub echo_ms: Option<u64>,
    /// A problem with the partition's write guards, or empty if there is none.
    pub problem: String,
}

/// Checks that a handover would finish quickly. This only spares writers a long pause, and safety
/// does not depend on it.
///
/// # Errors
/// Returns the reason why the handover should not begin.
pub fn check_handover_ready(found: &HandoverReadiness, drain_ms: u64) -> Result<(), String> {
    // Subtract the normal delay: a confirmation is sent with the other site's next heartbeat, and
    // is read at this site's next one.
    let behind_ms = found.echo_ms.map(|ms| ms.saturating_sub(3 * HEARTBEAT_INTERVAL_MS));
    if !found.problem.is_empty() {
        Err(found.problem.clone())
    } else if found.has_prepared {
        Err("a prepared transaction has written the partition: commit it or roll it back".into())
    } else if found.oldest_writer_ms > drain_ms {
        let ms = found.oldest_writer_ms;
        Err(format!(
            "a transaction has been open for {ms} ms, which is longer than a move waits \
            for it (drain_ms is {drain_ms})"
        ))
    } else {
        match behind_ms {
            Some(..=MAX_HANDOVER_LAG_MS) => Ok(()),
            Some(ms) => Err(format!("the other site is {ms} ms behind")),
            None => Err("the other site has confirmed no heartbeat from this primary, so its \
                replication lag is unknown"
                .to_owned()),
        }
    }
}

/// True if replication counts as stalled after `silent_ms` without a new heartbeat. `is_alone`
/// means that the other site has no primary.
pub const fn is_replication_stalled(silent_ms: u64, is_alone: bool) -> bool {
    silent_ms >= if is_alone { STALLED_WITHOUT_PEER_MS } else { STALLED_AFTER_MS }
}

/// Replaces control characters in `text` and truncates it, so that a report can carry it into the
/// Raft log.
pub fn sanitize_report_text(text: &str) -> String {
    let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    let mut bytes = 0;
    let fits = |c: &char| {
        bytes += c.len_utf8();
        bytes <= MAX_TEXT_BYTES / 2
    };
    plain.take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_goes_on_only_inside_the_history_and_the_slot_of_its_source() {
        let offered = |keeps_from: Option<u64>| PublisherState {
            history: vec![(1, Lsn(100)), (3, Lsn(500))],
            keeps_from: keeps_from.map(Lsn),
        };
        let both = |position, timeline, from| match check_replication_can_resume(
            AppliedPosition { position: Lsn(position), timeline },
            &offered(from),
        ) {
            Err(SiteReportItem::Broken { both, .. }) => Some(both),
            _ => None,
        };
        assert_eq!((both(100, 1, Some(100)), both(500, 3, Some(7))), (None, None));
        assert_eq!((both(99, 1, Some(100)), both(99, 1, None)), (Some(false), Some(false)));
        for (position, timeline) in [(101, 1), (50, 2), (501, 3)] {
            assert_eq!(both(position, timeline, Some(1)), Some(true), "{position} {timeline}");
        }
    }

    #[test]
    fn an_export_begins_where_the_heard_timeline_has_left_the_history() {
        let from = |position, timeline| {
            let heard = AppliedPosition { position: Lsn(position), timeline };
            first_unreplicated_lsn(heard, &[(1, Lsn(100)), (3, Lsn(500))]).0
        };
        assert_eq!([from(90, 1), from(150, 1), from(150, 2), from(150, 3)], [90, 100, 100, 150]);
    }

    #[test]
    fn a_gate_stays_open_while_a_hand_over_would_take_long() {
        let fine =
            HandoverReadiness { oldest_writer_ms: 50, echo_ms: Some(1_600), ..Default::default() };
        assert_eq!(check_handover_ready(&fine, 50), Ok(()));
        for (found, word) in [
            (HandoverReadiness { oldest_writer_ms: 51, ..fine.clone() }, "drain_ms"),
            (HandoverReadiness { has_prepared: true, ..fine.clone() }, "prepared"),
            (HandoverReadiness { echo_ms: Some(1_601), ..fine.clone() }, "1001 ms behind"),
            (HandoverReadiness { echo_ms: None, ..fine.clone() }, "no heartbeat"),
            (HandoverReadiness { problem: "no guard".into(), ..fine.clone() }, "no guard"),
        ] {
            assert!(
                check_handover_ready(&found, 50).is_err_and(|why| why.contains(word)),
                "{word}"
            );
        }
    }
}
