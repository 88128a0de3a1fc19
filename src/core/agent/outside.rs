//! What an agent makes of the hosts of an outside primary (protocol.md O): which one its copy follows, and
//! what it tells the leader.
//!
//! It must never aim at a host that would count the stream as a synchronous standby, or that is older than
//! the copy.

use super::snapshot::ExternalFollowAction;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::Position;
use crate::role::outside::SourceReport;
use crate::spec::FollowPolicy;
use crate::time::{ClockReading, Micros};

/// O4: a takeover must begin within this time after the copy's stream has ended, or its loss is unknown.
///
/// A refused connection does not prove that the source is down: it may have restarted on another port, or
/// behind a firewall that rejects connections. Only the shortness of the time argues against that (A6).
const TAKEOVER_WITHIN: Micros = Micros::from_ms(5_000);

/// The answer of one listed host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceHostStatus {
    /// A server has let the replication login in.
    Answers {
        /// Its system identifier.
        system_id: u64,
        /// The end of its WAL.
        wal_end: Position,
        /// It is out of recovery.
        is_writable: bool,
        /// Its `synchronous_standby_names`.
        sync_names: String,
    },
    /// The host refuses the connection, so no server runs there.
    Down,
    /// The host does not answer.
    Silent,
    /// The server is starting or shutting down, so it accepts no client. This is its message.
    NotReady(String),
    /// Something listens, and has not said what it is. This is why.
    Unclear(String),
}

/// One probe of all listed hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceProbeRound {
    /// When it began.
    pub started_at: ClockReading,
    /// The takeover that had begun by then.
    pub takeover: Option<Revision>,
    /// The answer of each address.
    pub hosts: Vec<(String, SourceHostStatus)>,
    /// See [`SourceReport::passwords`].
    pub passwords_checksum: u32,
}

/// The copy on this host.
#[derive(Clone, Copy, Debug)]
pub struct LocalSourceCopy<'a> {
    /// The instance.
    pub instance_name: &'a InstanceName,
    /// Its system identifier; `None`: there is no data yet.
    pub system_id: Option<u64>,
    /// The WAL that it has received.
    pub wal_end: Option<Position>,
}

/// The agent's memory of the source.
#[derive(Clone, Debug, Default)]
pub struct ExternalSourceTracker {
    last_round: Option<SourceProbeRound>,
    source_wal_end: Option<Position>,
    /// The copy has all commits from before this instant.
    caught_up_to: Option<ClockReading>,
    /// The oldest end of the source's WAL that the copy has not reached, and when it was asked for.
    next_catch_up_target: Option<(Position, ClockReading)>,
    /// The last instant until which the source is known to have written nothing that it did not stream to
    /// the copy. It is `None` before this agent has seen a stream, and after a gap in its observation.
    observed_until: Option<ClockReading>,
    /// The end of the copy's WAL whose last record was read, and whether that is a shutdown checkpoint.
    pub last_record: Option<(Position, bool)>,
}

/// O1: whether commits could wait for a stream of this name.
fn matches_sync_standby_names(sync_names: &str, stream: &str) -> bool {
    let words = sync_names.split(|c: char| c.is_whitespace() || ",()".contains(c));
    words.map(|it| it.trim_matches('"')).any(|it| it == "*" || it.eq_ignore_ascii_case(stream))
        && !leaves_out(Mutant::SourceNeverWaits)
}

impl SourceProbeRound {
    fn unclear_host_error(&self) -> Option<String> {
        self.hosts.iter().find_map(|(address, host)| match host {
            SourceHostStatus::Unclear(why) | SourceHostStatus::NotReady(why) => {
                Some(format!("{address}: {why}"))
            }
            _ => None,
        })
    }

    /// Whether a host may have accepted writes that this probe could not see.
    fn is_inconclusive(&self) -> bool {
        let has_failed =
            |host| matches!(host, &SourceHostStatus::Silent | &SourceHostStatus::Unclear(_));
        self.hosts.iter().any(|(_, host)| has_failed(host))
    }

    /// Each writable host with its system, its end and its names.
    fn writable_hosts(&self) -> impl Iterator<Item = (&String, u64, Position, &str)> {
        self.hosts.iter().filter_map(|(address, host)| match host {
            SourceHostStatus::Answers { system_id, wal_end, is_writable: true, sync_names } => {
                Some((address, *system_id, *wal_end, sync_names.as_str()))
            }
            _ => None,
        })
    }

    /// The source's primary, or why there is none for this copy.
    fn find_primary(&self, copy: LocalSourceCopy<'_>) -> Result<(&String, Position, &str), String> {
        let own = || {
            self.writable_hosts().filter(|it| copy.system_id.is_none_or(|system| system == it.1))
        };
        let Some((address, system, at, names)) = own().max_by_key(|it| it.2.timeline) else {
            return Err(match (self.writable_hosts().next(), self.unclear_host_error()) {
                (Some((address, ..)), _) => {
                    format!(
                        "{address} has a different system identifier than this standby; not \
                         following it"
                    )
                }
                (None, Some(why)) => {
                    format!("no host in follow.hosts is known to accept writes; {why}")
                }
                (None, None) => "no host in follow.hosts accepts writes".to_owned(),
            });
        };
        let rival =
            own().find(|it| it.0 != address && (it.1 != system || it.2.timeline == at.timeline));
        if let Some((rival, ..)) = rival {
            return Err(format!(
                "both {rival} and {address} accept writes, so the agent cannot tell which is the \
                 real primary, and does not switch to either"
            ));
        }
        match copy
            .wal_end
            .filter(|own| own.timeline > at.timeline && !leaves_out(Mutant::SourceIsNewest))
        {
            Some(_) => Err(format!(
                "{address} accepts writes, but on an older timeline than this standby's, so it may \
                 be a former primary; not following it"
            )),
            None => Ok((address, at, names)),
        }
    }
}

impl ExternalSourceTracker {
    /// Takes a probe.
    pub fn record_probe_round(&mut self, round: SourceProbeRound, copy: LocalSourceCopy<'_>) {
        let ends = round.hosts.iter().filter_map(|(_, host)| match host {
            SourceHostStatus::Answers { system_id, wal_end, .. }
                if copy.system_id == Some(*system_id) =>
            {
                Some(*wal_end)
            }
            _ => None,
        });
        let primary = round.find_primary(copy).ok().map(|(_, wal_end, _)| wal_end);
        // A primary ends each other history.
        self.source_wal_end =
            primary.or(ends.chain(self.source_wal_end).max_by_key(Position::external_sort_key));
        self.record_received_wal(copy.wal_end);
        self.next_catch_up_target =
            self.next_catch_up_target.or(primary.map(|wal_end| (wal_end, round.started_at)));
        self.record_received_wal(copy.wal_end);
        self.track_source_downtime(&round);
        self.last_round = Some(round);
    }

    /// The copy was streaming from the source at this instant.
    pub fn record_streaming(&mut self, at: ClockReading) {
        self.observed_until = Some(self.observed_until.map_or(at, |until| until.later(at)));
    }

    /// O4: a source that restarts cleanly leaves a shutdown checkpoint at the end of a copy that cannot
    /// reconnect. So that checkpoint is the end of the source only if the agent has seen the source down ever
    /// since. Once the takeover has begun, the approver vouches for that, and time no longer counts against
    /// it.
    fn track_source_downtime(&mut self, round: &SourceProbeRound) {
        let Some(until) = self.observed_until else { return };
        if round.is_inconclusive() || round.started_at.since(until) > TAKEOVER_WITHIN {
            self.observed_until = None;
        } else if round.takeover.is_some() {
            self.observed_until = Some(until.later(round.started_at));
        }
    }

    /// The copy has received this much.
    pub fn record_received_wal(&mut self, own: Option<Position>) {
        let has = |(at, _): &mut (Position, _)| {
            own.is_some_and(|it| it.external_sort_key() >= at.external_sort_key())
        };
        self.caught_up_to =
            self.next_catch_up_target.take_if(has).map(|(_, asked)| asked).or(self.caught_up_to);
    }

    /// What the copy must do, and the sentence of the condition `source_fault`.
    pub fn choose_action(
        &self,
        begun: Option<Revision>,
        copy: LocalSourceCopy<'_>,
    ) -> (ExternalFollowAction, Option<String>) {
        let Some(round) = &self.last_round else { return (ExternalFollowAction::Unknown, None) };
        // A source that still shuts down has not sent its last record.
        let has_stopped =
            round.writable_hosts().next().is_none() && round.unclear_host_error().is_none();
        if begun.is_some() && round.takeover == begun && has_stopped {
            return (ExternalFollowAction::End, None);
        }
        match round.find_primary(copy) {
            Ok((address, _, names))
                if matches_sync_standby_names(
                    names,
                    &FollowPolicy::replication_name(copy.instance_name),
                ) =>
            {
                let why = format!(
                    "{address} would treat this instance as a synchronous standby, so the agent \
                     does not stream. List only the source's own standbys in its \
                     synchronous_standby_names, which is '{names}'"
                );
                (ExternalFollowAction::Leave, Some(why))
            }
            Ok((address, ..)) => {
                (ExternalFollowAction::Follow(FollowPolicy::host_instance_name(address)), None)
            }
            Err(why) => (ExternalFollowAction::Stay, Some(why)),
        }
    }

    /// The report for the leader. `replayed` is the end of a copy that has no upstream.
    pub fn report(&self, replayed: Option<Position>, now: ClockReading) -> Option<SourceReport> {
        let round = self.last_round.as_ref()?;
        let end = self.last_record.filter(|(of, _)| Some(*of) == replayed);
        let silent = round.hosts.iter().filter(|(_, host)| *host == SourceHostStatus::Silent);
        Some(SourceReport {
            probed_for_takeover: round.takeover,
            probe_age_ms: now.since(round.started_at).as_ms(),
            writable_host: round
                .writable_hosts()
                .max_by_key(|it| it.2.timeline)
                .map(|it| it.0.clone()),
            maybe_writable_reason: round.unclear_host_error(),
            unreachable_hosts: silent.map(|(address, _)| address.clone()).collect(),
            furthest_position: self.source_wal_end,
            lag_ms: self.caught_up_to.map(|at| now.since(at).as_ms()),
            final_position: end.map(|(at, _)| at),
            ends_with_shutdown: end.is_some_and(|(_, is_shut_down)| is_shut_down),
            stayed_down: self.observed_until.is_some() || leaves_out(Mutant::SourceStayedDown),
            passwords_checksum: round.passwords_checksum,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::role::Lsn;

    fn at(timeline: u32, end: u64) -> Position {
        Position { timeline, end: Lsn(end), ..Position::default() }
    }

    fn primary(system_id: u64, timeline: u32, names: &str) -> SourceHostStatus {
        let (wal_end, sync_names) = (at(timeline, 100), names.to_owned());
        SourceHostStatus::Answers { system_id, wal_end, is_writable: true, sync_names }
    }

    fn look(hosts: &[SourceHostStatus], seconds: u64) -> SourceProbeRound {
        let hosts = hosts.iter().zip(1..).map(|(it, n)| (format!("h:{n}"), it.clone())).collect();
        let started_at = ClockReading::at_us(seconds * 1_000_000);
        SourceProbeRound { started_at, takeover: Some(Revision(5)), hosts, passwords_checksum: 0 }
    }

    /// For a copy of system 7 on timeline 2.
    fn aim(hosts: &[SourceHostStatus], begun: Option<u64>) -> ExternalFollowAction {
        let (mut source, me) = (ExternalSourceTracker::default(), "pg1".parse().unwrap());
        let copy =
            LocalSourceCopy { instance_name: &me, system_id: Some(7), wal_end: Some(at(2, 50)) };
        source.record_probe_round(look(hosts, 1), copy);
        source.choose_action(begun.map(Revision), copy).0
    }

    #[test]
    pub(crate) fn a_copy_follows_only_the_one_newest_primary_of_its_own_system() {
        let second = ExternalFollowAction::Follow(FollowPolicy::host_instance_name("h:2"));
        assert_eq!(aim(&[SourceHostStatus::Silent, primary(7, 2, "")], None), second);
        assert_eq!(aim(&[primary(7, 2, ""), primary(7, 3, "")], None), second);
        assert_eq!(aim(&[primary(8, 9, ""), primary(7, 2, "")], None), second);
        for hosts in [
            &[primary(7, 1, "")][..],
            &[primary(8, 2, "")],
            &[primary(7, 3, ""), primary(7, 3, "")],
        ] {
            assert_eq!(aim(hosts, None), ExternalFollowAction::Stay, "{hosts:?}");
        }
    }

    #[test]
    pub(crate) fn a_copy_leaves_a_source_whose_commits_could_wait_for_it() {
        for names in ["*", "ANY 1 (*)", "FIRST 2 (a,\"*\")", "a, \"Regent:PG1\""] {
            assert_eq!(aim(&[primary(7, 2, names)], None), ExternalFollowAction::Leave, "{names}");
        }
        for names in ["", "pg1", "ANY 1 (\"pg1\",\"regent:pg10\")"] {
            assert!(
                matches!(aim(&[primary(7, 2, names)], None), ExternalFollowAction::Follow(_)),
                "{names}"
            );
        }
    }

    #[test]
    fn a_takeover_ends_the_stream_only_after_a_new_probe_has_found_each_host_stopped() {
        let stops = SourceHostStatus::Unclear("the database system is shutting down".to_owned());
        assert_eq!(
            aim(&[SourceHostStatus::Down, SourceHostStatus::Silent], Some(5)),
            ExternalFollowAction::End
        );
        assert_eq!(aim(&[SourceHostStatus::Down], Some(6)), ExternalFollowAction::Stay);
        assert_eq!(aim(&[SourceHostStatus::Down, stops], Some(5)), ExternalFollowAction::Stay);
        assert_eq!(aim(&[primary(8, 1, "")], Some(5)), ExternalFollowAction::Stay);
    }

    /// Whether the source counts as down after a stream until second 10, and one probe in each later second.
    /// The takeover begins at `begins_at`.
    fn stayed_down(answers: &[SourceHostStatus], begins_at: u64) -> bool {
        let (mut source, me) = (ExternalSourceTracker::default(), "pg1".parse().unwrap());
        let copy =
            LocalSourceCopy { instance_name: &me, system_id: Some(7), wal_end: Some(at(2, 100)) };
        source.record_streaming(ClockReading::at_us(10_000_000));
        for (answer, second) in answers.iter().zip(11..) {
            let takeover = (second >= begins_at).then_some(Revision(5));
            let round = look(std::slice::from_ref(answer), second);
            source.record_probe_round(SourceProbeRound { takeover, ..round }, copy);
        }
        source.report(None, ClockReading::at_us(99_000_000)).unwrap().stayed_down
    }

    #[test]
    pub fn a_source_stayed_down_only_if_no_probe_failed_and_the_takeover_began_soon() {
        let down = vec![SourceHostStatus::Down; 60];
        let after = |first| [&[first][..], &down].concat();
        assert!(stayed_down(&down, 15), "an approver may take a minute");
        assert!(stayed_down(&after(SourceHostStatus::NotReady("shutting down".to_owned())), 12));
        assert!(!stayed_down(&down, 16), "it may have run on another port");
        assert!(!stayed_down(&after(SourceHostStatus::Unclear("wrong password".to_owned())), 12));
        assert!(!stayed_down(&after(SourceHostStatus::Silent), 12));
    }

    #[test]
    fn an_agent_that_has_seen_no_stream_does_not_know_that_the_source_stayed_down() {
        let (mut source, me) = (ExternalSourceTracker::default(), "pg1".parse().unwrap());
        let copy =
            LocalSourceCopy { instance_name: &me, system_id: Some(7), wal_end: Some(at(2, 100)) };
        source.record_probe_round(look(&[SourceHostStatus::Down], 1), copy);
        assert!(!source.report(None, ClockReading::at_us(1_000_000)).unwrap().stayed_down);
    }

    #[test]
    fn the_loss_counts_from_the_last_probe_whose_wal_the_copy_has_got() {
        let (mut source, me) = (ExternalSourceTracker::default(), "pg1".parse().unwrap());
        let copy = |end| LocalSourceCopy {
            instance_name: &me,
            system_id: Some(7),
            wal_end: Some(at(2, end)),
        };
        let report = |source: &ExternalSourceTracker| {
            source.report(None, ClockReading::at_us(9_000_000)).unwrap()
        };
        source.record_probe_round(look(&[primary(7, 2, "")], 1), copy(50));
        assert_eq!(report(&source).lag_ms, None);
        source.record_probe_round(look(&[primary(7, 3, "")], 2), copy(100));
        source.record_probe_round(look(&[SourceHostStatus::Down], 3), copy(900));
        assert_eq!(
            (report(&source).lag_ms, report(&source).furthest_position),
            (Some(8_000), Some(at(3, 100)))
        );
    }
}
