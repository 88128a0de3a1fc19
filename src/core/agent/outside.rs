//! What an agent makes of the hosts of an outside primary (protocol.md O): which one its copy follows, and
//! what it tells the leader.
//!
//! It must never aim at a host that would count the stream as a synchronous standby, or that is older than
//! the copy.

use super::world::Aim;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::Position;
use crate::role::outside::SourceReport;
use crate::spec::Follow;
use crate::time::{Micros, Reading};

/// O4: a takeover must begin within this time after the copy's stream has ended, or its loss is unknown.
///
/// A refused connection does not prove that the source is down: it may have restarted on another port, or
/// behind a firewall that rejects connections. Only the shortness of the time argues against that (A6).
const TAKEOVER_WITHIN: Micros = Micros::from_ms(5_000);

/// The answer of one listed host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceHost {
    /// A server has let the replication login in.
    Answers {
        /// Its system identifier.
        system: u64,
        /// The end of its WAL.
        at: Position,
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
pub struct SourceLook {
    /// When it began.
    pub asked: Reading,
    /// The takeover that had begun by then.
    pub probed_for: Option<Revision>,
    /// The answer of each address.
    pub hosts: Vec<(String, SourceHost)>,
    /// See [`SourceReport::passwords`].
    pub passwords: u32,
}

/// The copy on this host.
#[derive(Clone, Copy, Debug)]
pub struct OwnCopy<'a> {
    /// The instance.
    pub me: &'a InstanceName,
    /// Its system identifier; `None`: there is no data yet.
    pub system: Option<u64>,
    /// The WAL that it has received.
    pub at: Option<Position>,
}

/// The agent's memory of the source.
#[derive(Clone, Debug, Default)]
pub struct Source {
    look: Option<SourceLook>,
    tip: Option<Position>,
    /// The copy has all commits from before this instant.
    whole_at: Option<Reading>,
    /// The oldest end of the source's WAL that the copy has not reached, and when it was asked for.
    ahead: Option<(Position, Reading)>,
    /// The last instant until which the source is known to have written nothing that it did not stream to
    /// the copy. It is `None` before this agent has seen a stream, and after a gap in its observation.
    observed_until: Option<Reading>,
    /// The end of the copy's WAL whose last record was read, and whether that is a shutdown checkpoint.
    pub last_record: Option<(Position, bool)>,
}

/// O1: whether commits could wait for a stream of this name.
fn would_wait(sync_names: &str, stream: &str) -> bool {
    let words = sync_names.split(|c: char| c.is_whitespace() || ",()".contains(c));
    words.map(|it| it.trim_matches('"')).any(|it| it == "*" || it.eq_ignore_ascii_case(stream))
        && !leaves_out(Mutant::SourceNeverWaits)
}

impl SourceLook {
    fn unclear(&self) -> Option<String> {
        self.hosts.iter().find_map(|(address, host)| match host {
            SourceHost::Unclear(why) | SourceHost::NotReady(why) => {
                Some(format!("{address}: {why}"))
            }
            _ => None,
        })
    }

    /// Whether a host may have accepted writes that this probe could not see.
    fn has_failed(&self) -> bool {
        let has_failed = |host| matches!(host, &SourceHost::Silent | &SourceHost::Unclear(_));
        self.hosts.iter().any(|(_, host)| has_failed(host))
    }

    /// Each writable host with its system, its end and its names.
    fn writable(&self) -> impl Iterator<Item = (&String, u64, Position, &str)> {
        self.hosts.iter().filter_map(|(address, host)| match host {
            SourceHost::Answers { system, at, is_writable: true, sync_names } => {
                Some((address, *system, *at, sync_names.as_str()))
            }
            _ => None,
        })
    }

    /// The source's primary, or why there is none for this copy.
    fn primary(&self, copy: OwnCopy<'_>) -> Result<(&String, Position, &str), String> {
        let own = || self.writable().filter(|it| copy.system.is_none_or(|system| system == it.1));
        let Some((address, system, at, names)) = own().max_by_key(|it| it.2.timeline) else {
            return Err(match (self.writable().next(), self.unclear()) {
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
            .at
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

impl Source {
    /// Takes a probe.
    pub fn take(&mut self, look: SourceLook, copy: OwnCopy<'_>) {
        let ends = look.hosts.iter().filter_map(|(_, host)| match host {
            SourceHost::Answers { system, at, .. } if copy.system == Some(*system) => Some(*at),
            _ => None,
        });
        let primary = look.primary(copy).ok().map(|(_, at, _)| at);
        // A primary ends each other history.
        self.tip = primary.or(ends.chain(self.tip).max_by_key(Position::in_source));
        self.catch_up(copy.at);
        self.ahead = self.ahead.or(primary.map(|at| (at, look.asked)));
        self.catch_up(copy.at);
        self.observe(&look);
        self.look = Some(look);
    }

    /// The copy was streaming from the source at this instant.
    pub fn streamed_at(&mut self, at: Reading) {
        self.observed_until = Some(self.observed_until.map_or(at, |until| until.later(at)));
    }

    /// O4: a source that restarts cleanly leaves a shutdown checkpoint at the end of a copy that cannot
    /// reconnect. So that checkpoint is the end of the source only if the agent has seen the source down ever
    /// since. Once the takeover has begun, the approver vouches for that, and time no longer counts against
    /// it.
    fn observe(&mut self, look: &SourceLook) {
        let Some(until) = self.observed_until else { return };
        if look.has_failed() || look.asked.since(until) > TAKEOVER_WITHIN {
            self.observed_until = None;
        } else if look.probed_for.is_some() {
            self.observed_until = Some(until.later(look.asked));
        }
    }

    /// The copy has received this much.
    pub fn catch_up(&mut self, own: Option<Position>) {
        let has =
            |(at, _): &mut (Position, _)| own.is_some_and(|it| it.in_source() >= at.in_source());
        self.whole_at = self.ahead.take_if(has).map(|(_, asked)| asked).or(self.whole_at);
    }

    /// What the copy must do, and the sentence of the condition `source_fault`.
    pub fn aim(&self, begun: Option<Revision>, copy: OwnCopy<'_>) -> (Aim, Option<String>) {
        let Some(look) = &self.look else { return (Aim::Unknown, None) };
        // A source that still shuts down has not sent its last record.
        let has_stopped = look.writable().next().is_none() && look.unclear().is_none();
        if begun.is_some() && look.probed_for == begun && has_stopped {
            return (Aim::End, None);
        }
        match look.primary(copy) {
            Ok((address, _, names)) if would_wait(names, &Follow::stream_of(copy.me)) => {
                let why = format!(
                    "{address} would treat this instance as a synchronous standby, so the agent \
                     does not stream. List only the source's own standbys in its \
                     synchronous_standby_names, which is '{names}'"
                );
                (Aim::Leave, Some(why))
            }
            Ok((address, ..)) => (Aim::Follow(Follow::name_of(address)), None),
            Err(why) => (Aim::Stay, Some(why)),
        }
    }

    /// The report for the leader. `replayed` is the end of a copy that has no upstream.
    pub fn report(&self, replayed: Option<Position>, now: Reading) -> Option<SourceReport> {
        let look = self.look.as_ref()?;
        let end = self.last_record.filter(|(of, _)| Some(*of) == replayed);
        let silent = look.hosts.iter().filter(|(_, host)| *host == SourceHost::Silent);
        Some(SourceReport {
            probed_for: look.probed_for,
            age_ms: now.since(look.asked).as_ms(),
            writable: look.writable().max_by_key(|it| it.2.timeline).map(|it| it.0.clone()),
            unclear: look.unclear(),
            silent: silent.map(|(address, _)| address.clone()).collect(),
            tip: self.tip,
            behind_ms: self.whole_at.map(|at| now.since(at).as_ms()),
            end: end.map(|(at, _)| at),
            is_shut_down: end.is_some_and(|(_, is_shut_down)| is_shut_down),
            stayed_down: self.observed_until.is_some() || leaves_out(Mutant::SourceStayedDown),
            passwords: look.passwords,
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

    fn primary(system: u64, timeline: u32, names: &str) -> SourceHost {
        let (at, sync_names) = (at(timeline, 100), names.to_owned());
        SourceHost::Answers { system, at, is_writable: true, sync_names }
    }

    fn look(hosts: &[SourceHost], seconds: u64) -> SourceLook {
        let hosts = hosts.iter().zip(1..).map(|(it, n)| (format!("h:{n}"), it.clone())).collect();
        let asked = Reading::at_us(seconds * 1_000_000);
        SourceLook { asked, probed_for: Some(Revision(5)), hosts, passwords: 0 }
    }

    /// For a copy of system 7 on timeline 2.
    fn aim(hosts: &[SourceHost], begun: Option<u64>) -> Aim {
        let (mut source, me) = (Source::default(), "pg1".parse().unwrap());
        let copy = OwnCopy { me: &me, system: Some(7), at: Some(at(2, 50)) };
        source.take(look(hosts, 1), copy);
        source.aim(begun.map(Revision), copy).0
    }

    #[test]
    pub(crate) fn a_copy_follows_only_the_one_newest_primary_of_its_own_system() {
        let second = Aim::Follow(Follow::name_of("h:2"));
        assert_eq!(aim(&[SourceHost::Silent, primary(7, 2, "")], None), second);
        assert_eq!(aim(&[primary(7, 2, ""), primary(7, 3, "")], None), second);
        assert_eq!(aim(&[primary(8, 9, ""), primary(7, 2, "")], None), second);
        for hosts in [
            &[primary(7, 1, "")][..],
            &[primary(8, 2, "")],
            &[primary(7, 3, ""), primary(7, 3, "")],
        ] {
            assert_eq!(aim(hosts, None), Aim::Stay, "{hosts:?}");
        }
    }

    #[test]
    pub(crate) fn a_copy_leaves_a_source_whose_commits_could_wait_for_it() {
        for names in ["*", "ANY 1 (*)", "FIRST 2 (a,\"*\")", "a, \"Regent:PG1\""] {
            assert_eq!(aim(&[primary(7, 2, names)], None), Aim::Leave, "{names}");
        }
        for names in ["", "pg1", "ANY 1 (\"pg1\",\"regent:pg10\")"] {
            assert!(matches!(aim(&[primary(7, 2, names)], None), Aim::Follow(_)), "{names}");
        }
    }

    #[test]
    fn a_takeover_ends_the_stream_only_after_a_new_probe_has_found_each_host_stopped() {
        let stops = SourceHost::Unclear("the database system is shutting down".to_owned());
        assert_eq!(aim(&[SourceHost::Down, SourceHost::Silent], Some(5)), Aim::End);
        assert_eq!(aim(&[SourceHost::Down], Some(6)), Aim::Stay);
        assert_eq!(aim(&[SourceHost::Down, stops], Some(5)), Aim::Stay);
        assert_eq!(aim(&[primary(8, 1, "")], Some(5)), Aim::Stay);
    }

    /// Whether the source counts as down after a stream until second 10, and one probe in each later second.
    /// The takeover begins at `begins_at`.
    fn stayed_down(answers: &[SourceHost], begins_at: u64) -> bool {
        let (mut source, me) = (Source::default(), "pg1".parse().unwrap());
        let copy = OwnCopy { me: &me, system: Some(7), at: Some(at(2, 100)) };
        source.streamed_at(Reading::at_us(10_000_000));
        for (answer, second) in answers.iter().zip(11..) {
            let probed_for = (second >= begins_at).then_some(Revision(5));
            let look = look(std::slice::from_ref(answer), second);
            source.take(SourceLook { probed_for, ..look }, copy);
        }
        source.report(None, Reading::at_us(99_000_000)).unwrap().stayed_down
    }

    #[test]
    pub fn a_source_stayed_down_only_if_no_probe_failed_and_the_takeover_began_soon() {
        let down = vec![SourceHost::Down; 60];
        let after = |first| [&[first][..], &down].concat();
        assert!(stayed_down(&down, 15), "an approver may take a minute");
        assert!(stayed_down(&after(SourceHost::NotReady("shutting down".to_owned())), 12));
        assert!(!stayed_down(&down, 16), "it may have run on another port");
        assert!(!stayed_down(&after(SourceHost::Unclear("wrong password".to_owned())), 12));
        assert!(!stayed_down(&after(SourceHost::Silent), 12));
    }

    #[test]
    fn an_agent_that_has_seen_no_stream_does_not_know_that_the_source_stayed_down() {
        let (mut source, me) = (Source::default(), "pg1".parse().unwrap());
        let copy = OwnCopy { me: &me, system: Some(7), at: Some(at(2, 100)) };
        source.take(look(&[SourceHost::Down], 1), copy);
        assert!(!source.report(None, Reading::at_us(1_000_000)).unwrap().stayed_down);
    }

    #[test]
    fn the_loss_counts_from_the_last_probe_whose_wal_the_copy_has_got() {
        let (mut source, me) = (Source::default(), "pg1".parse().unwrap());
        let copy = |end| OwnCopy { me: &me, system: Some(7), at: Some(at(2, end)) };
        let report = |source: &Source| source.report(None, Reading::at_us(9_000_000)).unwrap();
        source.take(look(&[primary(7, 2, "")], 1), copy(50));
        assert_eq!(report(&source).behind_ms, None);
        source.take(look(&[primary(7, 3, "")], 2), copy(100));
        source.take(look(&[SourceHost::Down], 3), copy(900));
        assert_eq!(
            (report(&source).behind_ms, report(&source).tip),
            (Some(8_000), Some(at(3, 100)))
        );
    }
}
