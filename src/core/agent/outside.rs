//! Lets a standby follow an external primary, one that Regent does not manage (protocol.md, section
//! O). The external cluster is called the *source*, and the local standby is its *copy*.
//!
//! The agent probes all listed hosts of the source, chooses the host to stream from, and reports to
//! the Raft leader what a takeover would lose.
//!
//! Under the external source selection rule (O1), the agent never chooses a host whose
//! `synchronous_standby_names` matches the copy, because the source's commits would then wait for
//! it. Nor does it choose a host on an older timeline than the copy's, because that may be a former
//! primary.

use super::snapshot::ExternalFollowAction;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::Position;
use crate::role::outside::ExternalPrimaryReport;
use crate::spec::ExternalPrimaryPolicy;
use crate::time::{ClockReading, Micros};

/// A takeover from the external primary must begin within this time after replication from it has
/// ended. Otherwise the data loss counts as unknown (the clean source shutdown rule, O4).
///
/// A refused connection does not prove that the source is down: it may have restarted on another
/// port, or behind a firewall that rejects connections. Regent only assumes that this does not
/// happen within so short a time (the observable external primary assumption, A6).
const TAKEOVER_WITHIN: Micros = Micros::from_ms(5_000);

/// The result of probing one listed host of the external cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExternalHostStatus {
    /// A server on the host accepted the replication login.
    Answers {
        /// The server's system identifier.
        system_id: u64,
        /// The end of the server's WAL.
        wal_end: Position,
        /// True if the server is not in recovery.
        is_writable: bool,
        /// The server's `synchronous_standby_names`.
        sync_names: String,
    },
    /// The host refuses the connection, so no server is listening there.
    Down,
    /// The host does not answer.
    Silent,
    /// The server is starting or shutting down, and accepts no connections. Carries its error
    /// message.
    NotReady(String),
    /// Something is listening on the host, but the agent could not determine its state. Carries the
    /// reason.
    Unclear(String),
}

/// The results of one round of probes of all listed hosts of the external cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalProbeRound {
    /// When the round of probes began.
    pub started_at: ClockReading,
    /// The id of the takeover that was in progress when the round began. `None` if there was none.
    pub takeover: Option<Revision>,
    /// Each listed address, with the result of its probe.
    pub hosts: Vec<(String, ExternalHostStatus)>,
    /// A short checksum of the passwords that Regent's database roles will get after a takeover.
    pub passwords_checksum: u32,
}

/// The state of the local standby that replicates from the external primary.
#[derive(Clone, Copy, Debug)]
pub struct ExternalFollowerState<'a> {
    /// The name of this instance.
    pub instance_name: &'a InstanceName,
    /// The standby's system identifier. `None` if it has no data yet.
    pub system_id: Option<u64>,
    /// The end of the WAL that the standby has received. `None` if that is not known.
    pub wal_end: Option<Position>,
}

/// What the agent has learned about the external primary (the source) from its probes and from the
/// local standby's replication.
#[derive(Clone, Debug, Default)]
pub struct ExternalPrimaryTracker {
    /// The newest round of probes. `None` before the first round.
    last_round: Option<ExternalProbeRound>,
    /// The end of the source's WAL: that of its primary or, while it has none, the newest position
    /// seen on any of its hosts.
    source_wal_end: Option<Position>,
    /// The local standby has all of the source's commits from before this instant. `None` if no
    /// such instant is known.
    caught_up_to: Option<ClockReading>,
    /// The oldest probed end of the source's WAL that the local standby has not reached yet, and
    /// when that probe began.
    next_catch_up_target: Option<(Position, ClockReading)>,
    /// The last instant up to which the source is known to have written nothing that it did not
    /// stream to the local standby. `None` before this agent has seen a stream, and after a gap in
    /// its observation of the source.
    observed_until: Option<ClockReading>,
    /// The end of the local standby's WAL at which the agent last read the final record, and
    /// whether that record is a shutdown checkpoint.
    pub last_record: Option<(Position, bool)>,
}

/// True if the value `sync_names` of `synchronous_standby_names` matches a standby called `stream`,
/// so that the source's commits could wait for that standby. The external source selection rule
/// (O1) forbids streaming in that case.
fn matches_sync_standby_names(sync_names: &str, stream: &str) -> bool {
    let words = sync_names.split(|c: char| c.is_whitespace() || ",()".contains(c));
    let mut names = words.map(|word| word.trim_matches('"'));
    let is_match = names.any(|name| name == "*" || name.eq_ignore_ascii_case(stream));
    is_match && !is_rule_disabled(Mutant::SourceNeverWaits)
}

impl ExternalProbeRound {
    /// Returns the address and the error of the first host that is listening but whose role is
    /// unknown, or `None` if there is no such host.
    fn unclear_host_error(&self) -> Option<String> {
        self.hosts.iter().find_map(|(address, host)| match host {
            ExternalHostStatus::Unclear(why) | ExternalHostStatus::NotReady(why) => {
                Some(format!("{address}: {why}"))
            }
            _ => None,
        })
    }

    /// True if a host did not answer or gave an unclear answer, so that it may have accepted writes
    /// unnoticed.
    fn is_inconclusive(&self) -> bool {
        let has_failed =
            |host| matches!(host, &ExternalHostStatus::Silent | &ExternalHostStatus::Unclear(_));
        self.hosts.iter().any(|(_, host)| has_failed(host))
    }

    /// Returns the address, system identifier, WAL end and `synchronous_standby_names` of each host
    /// that accepts writes.
    fn writable_hosts(&self) -> impl Iterator<Item = (&String, u64, Position, &str)> {
        self.hosts.iter().filter_map(|(address, host)| match host {
            ExternalHostStatus::Answers { system_id, wal_end, is_writable: true, sync_names } => {
                Some((address, *system_id, *wal_end, sync_names.as_str()))
            }
            _ => None,
        })
    }

    /// Returns the address, WAL end and `synchronous_standby_names` of the source's primary: the
    /// only writable host of the copy's database system on the newest timeline. Returns an
    /// explanation for operators if there is no such host, or if its timeline is older than the
    /// copy's.
    fn find_primary(
        &self,
        copy: ExternalFollowerState<'_>,
    ) -> Result<(&String, Position, &str), String> {
        let candidates = || {
            self.writable_hosts().filter(|(_, system_id, ..)| {
                copy.system_id.is_none_or(|copy_id| copy_id == *system_id)
            })
        };
        let newest = candidates().max_by_key(|(_, _, wal_end, _)| wal_end.timeline);
        let Some((address, system_id, wal_end, sync_names)) = newest else {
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
        let rival = candidates().find(|&(other_address, other_system_id, other_wal_end, _)| {
            let is_on_same_timeline = other_wal_end.timeline == wal_end.timeline;
            other_address != address && (other_system_id != system_id || is_on_same_timeline)
        });
        if let Some((rival, ..)) = rival {
            return Err(format!(
                "both {rival} and {address} accept writes, so the agent cannot tell which is the \
                 real primary, and does not switch to either"
            ));
        }
        let is_on_older_timeline =
            copy.wal_end.is_some_and(|copy_end| copy_end.timeline > wal_end.timeline);
        if is_on_older_timeline && !is_rule_disabled(Mutant::SourceIsNewest) {
            return Err(format!(
                "{address} accepts writes, but on an older timeline than this standby's, so it may \
                 be a former primary; not following it"
            ));
        }
        Ok((address, wal_end, sync_names))
    }
}

impl ExternalPrimaryTracker {
    /// Records a round of probes, and updates the end of the source's WAL and the local standby's
    /// lag.
    pub fn record_probe_round(
        &mut self,
        round: ExternalProbeRound,
        copy: ExternalFollowerState<'_>,
    ) {
        let probed_ends = round.hosts.iter().filter_map(|(_, host)| match host {
            ExternalHostStatus::Answers { system_id, wal_end, .. }
                if copy.system_id == Some(*system_id) =>
            {
                Some(*wal_end)
            }
            _ => None,
        });
        let primary_end = round.find_primary(copy).ok().map(|(_, wal_end, _)| wal_end);
        let furthest_end =
            probed_ends.chain(self.source_wal_end).max_by_key(Position::external_sort_key);
        // The primary's position replaces any position seen earlier, which may belong to an
        // abandoned history.
        self.source_wal_end = primary_end.or(furthest_end);
        self.record_received_wal(copy.wal_end);
        let new_target = primary_end.map(|wal_end| (wal_end, round.started_at));
        self.next_catch_up_target = self.next_catch_up_target.or(new_target);
        self.record_received_wal(copy.wal_end);
        self.track_source_downtime(&round);
        self.last_round = Some(round);
    }

    /// Records that the local standby was streaming from the source at the instant `at`.
    pub fn record_streaming(&mut self, at: ClockReading) {
        self.observed_until = Some(self.observed_until.map_or(at, |until| until.later(at)));
    }

    /// Tracks whether the agent has seen the source down continuously since replication ended, as
    /// the clean source shutdown rule (O4) requires.
    ///
    /// A shutdown checkpoint at the end of the standby's WAL does not prove by itself that no
    /// commit is missing: the source may have restarted and accepted writes while the standby could
    /// not reconnect. So the observation is broken by an inconclusive probe, or when
    /// `TAKEOVER_WITHIN` passes. Once a takeover has begun, its approver vouches that the source
    /// stays down, and each successful probe restarts that timer.
    fn track_source_downtime(&mut self, round: &ExternalProbeRound) {
        let Some(until) = self.observed_until else { return };
        if round.is_inconclusive() || round.started_at.since(until) > TAKEOVER_WITHIN {
            self.observed_until = None;
        } else if round.takeover.is_some() {
            self.observed_until = Some(until.later(round.started_at));
        }
    }

    /// Records that the local standby has received WAL up to `own`, which may advance the instant
    /// up to which it has all of the source's commits.
    pub fn record_received_wal(&mut self, own: Option<Position>) {
        let is_reached = |(target, _): &mut (Position, _)| {
            own.is_some_and(|received| received.external_sort_key() >= target.external_sort_key())
        };
        if let Some((_, probed_at)) = self.next_catch_up_target.take_if(is_reached) {
            self.caught_up_to = Some(probed_at);
        }
    }

    /// Decides whether and from where the local standby should stream. `begun` is the id of the
    /// takeover in progress, if any. The second result describes the `source_fault` condition if no
    /// host can be followed.
    pub fn choose_action(
        &self,
        begun: Option<Revision>,
        copy: ExternalFollowerState<'_>,
    ) -> (ExternalFollowAction, Option<String>) {
        let Some(round) = &self.last_round else { return (ExternalFollowAction::Unknown, None) };
        // A source that is still shutting down has not sent its last WAL record yet, so it does not
        // count as stopped.
        let has_stopped =
            round.writable_hosts().next().is_none() && round.unclear_host_error().is_none();
        let is_probed_for_takeover = begun.is_some() && round.takeover == begun;
        if is_probed_for_takeover && has_stopped {
            return (ExternalFollowAction::End, None);
        }
        let would_wait_for_copy = |sync_names| {
            let stream_name = ExternalPrimaryPolicy::replication_name(copy.instance_name);
            matches_sync_standby_names(sync_names, &stream_name)
        };
        match round.find_primary(copy) {
            Ok((address, _, names)) if would_wait_for_copy(names) => {
                let why = format!(
                    "{address} would treat this instance as a synchronous standby, so the agent \
                     does not stream. List only the source's own standbys in its \
                     synchronous_standby_names, which is '{names}'"
                );
                (ExternalFollowAction::Leave, Some(why))
            }
            Ok((address, ..)) => (
                ExternalFollowAction::Follow(ExternalPrimaryPolicy::host_instance_name(address)),
                None,
            ),
            Err(why) => (ExternalFollowAction::Stay, Some(why)),
        }
    }

    /// Builds the report on the external primary for the Raft leader, or returns `None` before the
    /// first round of probes. `replayed` is the end of the local standby's WAL, once the standby
    /// has detached and replayed all of it.
    pub fn report(
        &self,
        replayed: Option<Position>,
        now: ClockReading,
    ) -> Option<ExternalPrimaryReport> {
        let round = self.last_round.as_ref()?;
        let final_record = self.last_record.filter(|(position, _)| Some(*position) == replayed);
        let newest_writable =
            round.writable_hosts().max_by_key(|(_, _, wal_end, _)| wal_end.timeline);
        let silent = round.hosts.iter().filter(|(_, host)| *host == ExternalHostStatus::Silent);
        Some(ExternalPrimaryReport {
            probed_for_takeover: round.takeover,
            probe_age_ms: now.since(round.started_at).as_ms(),
            writable_host: newest_writable.map(|(address, ..)| address.clone()),
            maybe_writable_reason: round.unclear_host_error(),
            unreachable_hosts: silent.map(|(address, _)| address.clone()).collect(),
            furthest_position: self.source_wal_end,
            lag_ms: self.caught_up_to.map(|at| now.since(at).as_ms()),
            final_position: final_record.map(|(position, _)| position),
            ends_with_shutdown: final_record.is_some_and(|(_, is_shut_down)| is_shut_down),
            stayed_down: self.observed_until.is_some()
                || is_rule_disabled(Mutant::SourceStayedDown),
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

    fn primary(system_id: u64, timeline: u32, names: &str) -> ExternalHostStatus {
        let (wal_end, sync_names) = (at(timeline, 100), names.to_owned());
        ExternalHostStatus::Answers { system_id, wal_end, is_writable: true, sync_names }
    }

    fn poll(hosts: &[ExternalHostStatus], seconds: u64) -> ExternalProbeRound {
        let hosts = hosts.iter().zip(1..).map(|(it, n)| (format!("h:{n}"), it.clone())).collect();
        let started_at = ClockReading::at_us(seconds * 1_000_000);
        ExternalProbeRound { started_at, takeover: Some(Revision(5)), hosts, passwords_checksum: 0 }
    }

    /// For a copy of system 7 on timeline 2.
    fn aim(hosts: &[ExternalHostStatus], begun: Option<u64>) -> ExternalFollowAction {
        let (mut source, me) = (ExternalPrimaryTracker::default(), "pg1".parse().unwrap());
        let copy = ExternalFollowerState {
            instance_name: &me,
            system_id: Some(7),
            wal_end: Some(at(2, 50)),
        };
        source.record_probe_round(poll(hosts, 1), copy);
        source.choose_action(begun.map(Revision), copy).0
    }

    #[test]
    pub(crate) fn a_copy_follows_only_the_one_newest_primary_of_its_own_system() {
        let second = ExternalFollowAction::Follow(ExternalPrimaryPolicy::host_instance_name("h:2"));
        assert_eq!(aim(&[ExternalHostStatus::Silent, primary(7, 2, "")], None), second);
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
        let stops = ExternalHostStatus::Unclear("the database system is shutting down".to_owned());
        assert_eq!(
            aim(&[ExternalHostStatus::Down, ExternalHostStatus::Silent], Some(5)),
            ExternalFollowAction::End
        );
        assert_eq!(aim(&[ExternalHostStatus::Down], Some(6)), ExternalFollowAction::Stay);
        assert_eq!(aim(&[ExternalHostStatus::Down, stops], Some(5)), ExternalFollowAction::Stay);
        assert_eq!(aim(&[primary(8, 1, "")], Some(5)), ExternalFollowAction::Stay);
    }

    /// Whether the source counts as down after a stream until second 10, and one probe in each later second.
    /// The takeover begins at `begins_at`.
    fn stayed_down(answers: &[ExternalHostStatus], begins_at: u64) -> bool {
        let (mut source, me) = (ExternalPrimaryTracker::default(), "pg1".parse().unwrap());
        let copy = ExternalFollowerState {
            instance_name: &me,
            system_id: Some(7),
            wal_end: Some(at(2, 100)),
        };
        source.record_streaming(ClockReading::at_us(10_000_000));
        for (answer, second) in answers.iter().zip(11..) {
            let takeover = (second >= begins_at).then_some(Revision(5));
            let round = poll(std::slice::from_ref(answer), second);
            source.record_probe_round(ExternalProbeRound { takeover, ..round }, copy);
        }
        source.report(None, ClockReading::at_us(99_000_000)).unwrap().stayed_down
    }

    #[test]
    pub fn a_source_stayed_down_only_if_no_probe_failed_and_the_takeover_began_soon() {
        let down = vec![ExternalHostStatus::Down; 60];
        let after = |first| [&[first][..], &down].concat();
        assert!(stayed_down(&down, 15), "an approver may take a minute");
        assert!(stayed_down(&after(ExternalHostStatus::NotReady("shutting down".to_owned())), 12));
        assert!(!stayed_down(&down, 16), "it may have run on another port");
        assert!(!stayed_down(&after(ExternalHostStatus::Unclear("wrong password".to_owned())), 12));
        assert!(!stayed_down(&after(ExternalHostStatus::Silent), 12));
    }

    #[test]
    fn an_agent_that_has_seen_no_stream_does_not_know_that_the_source_stayed_down() {
        let (mut source, me) = (ExternalPrimaryTracker::default(), "pg1".parse().unwrap());
        let copy = ExternalFollowerState {
            instance_name: &me,
            system_id: Some(7),
            wal_end: Some(at(2, 100)),
        };
        source.record_probe_round(poll(&[ExternalHostStatus::Down], 1), copy);
        assert!(!source.report(None, ClockReading::at_us(1_000_000)).unwrap().stayed_down);
    }

    #[test]
    fn the_loss_counts_from_the_last_probe_whose_wal_the_copy_has_got() {
        let (mut source, me) = (ExternalPrimaryTracker::default(), "pg1".parse().unwrap());
        let copy = |end| ExternalFollowerState {
            instance_name: &me,
            system_id: Some(7),
            wal_end: Some(at(2, end)),
        };
        let report = |source: &ExternalPrimaryTracker| {
            source.report(None, ClockReading::at_us(9_000_000)).unwrap()
        };
        source.record_probe_round(poll(&[primary(7, 2, "")], 1), copy(50));
        assert_eq!(report(&source).lag_ms, None);
        source.record_probe_round(poll(&[primary(7, 3, "")], 2), copy(100));
        source.record_probe_round(poll(&[ExternalHostStatus::Down], 3), copy(900));
        assert_eq!(
            (report(&source).lag_ms, report(&source).furthest_position),
            (Some(8_000), Some(at(3, 100)))
        );
    }
}
