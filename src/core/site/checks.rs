//! What the agent of a site's primary decides from what it finds in the two databases.

use super::report::{AppliedPosition, SiteFact};
use crate::limits::MAX_TEXT_BYTES;
use crate::role::Lsn;

/// A hand-over does not begin while the other site is further behind: the gap would be as long.
pub const MAX_HANDOVER_LAG_MS: u64 = 1_000;
/// Between two beats.
pub const HEARTBEAT_INTERVAL_MS: u64 = 200;
/// A stream without a new beat for this long is stalled. One large transaction takes seconds to apply.
const STALLED_AFTER_MS: u64 = 10_000;
/// The same while the other site has no primary: a question about it needs the newest beat.
const STALLED_WITHOUT_PEER_MS: u64 = 1_000;

/// The server that a site is to listen to next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublisherState {
    /// Its timelines with their ends. Its own one ends where its WAL does.
    pub history: Vec<(u32, Lsn)>,
    /// From where on its trailing slot has all changes; `None`: it has no usable one.
    pub keeps_from: Option<Lsn>,
}

/// Whether a stream may go on at this server (P7, P8). PostgreSQL would go on in both bad cases without an
/// error, and skip commits.
///
/// # Errors
/// The [`Fact::Broken`] to report.
pub fn check_resume(heard: AppliedPosition, offered: &PublisherState) -> Result<(), SiteFact> {
    let AppliedPosition { position, timeline } = heard;
    if !offered.history.iter().any(|(line, end)| *line == timeline && position <= *end) {
        let why = format!(
            "the other site has lost commits that this site already received from \
            it, up to {position}"
        );
        return Err(SiteFact::Broken { why, both: true });
    }
    let why = match offered.keeps_from {
        Some(from) if from <= position => return Ok(()),
        Some(from) => format!(
            "this site needs the other site's changes from {position} on, but \
            the replication slot there only keeps them from {from} on"
        ),
        None => "the other site has no usable replication slot for this site".to_owned(),
    };
    Err(SiteFact::Broken { why, both: false })
}

/// From where on the other site lacks the commits of a server with this `history`. After an approved loss it
/// may have heard a timeline beyond the end that the history gives it.
pub fn first_unreplicated_lsn(heard: AppliedPosition, history: &[(u32, Lsn)]) -> Lsn {
    let shared = history.iter().rfind(|(line, _)| *line <= heard.timeline);
    shared.map_or(heard.position, |(_, end)| heard.position.min(*end))
}

/// What an owner finds before it shuts a gate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandoverReadiness {
    /// The age of the oldest transaction that writes the partition.
    pub oldest_writer_ms: u64,
    /// A prepared transaction has written it.
    pub has_prepared: bool,
    /// The age of the newest own beat that the other site has confirmed; `None`: it has confirmed none.
    pub echo_ms: Option<u64>,
    /// What is wrong with the guards; empty: nothing.
    pub problem: String,
}

/// Whether a hand-over would be over at once. No safety rests on this: it spares writers a long gap.
///
/// # Errors
/// Why not.
pub fn check_handover_ready(found: &HandoverReadiness, drain_ms: u64) -> Result<(), String> {
    // The echo waits for the next beat of the other site, and is read at the next own one.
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

/// Whether a stream without a new beat for `silent_ms` is stalled.
pub const fn is_stalled(silent_ms: u64, is_alone: bool) -> bool {
    silent_ms >= if is_alone { STALLED_WITHOUT_PEER_MS } else { STALLED_AFTER_MS }
}

/// `text` as a report may carry it: on one line, and short enough for the log.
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
        let both = |position, timeline, from| match check_resume(
            AppliedPosition { position: Lsn(position), timeline },
            &offered(from),
        ) {
            Err(SiteFact::Broken { both, .. }) => Some(both),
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
