//! Tells the replication connections of this service's instances from foreign ones, and chooses the
//! foreign connections that the primary's agent terminates. See the replication stream identity
//! rule (D18).
//!
//! PostgreSQL accepts commit acknowledgements from any WAL receiver whose `application_name` is
//! listed in `synchronous_standby_names`, whatever its role or host. If a backup tool acknowledged
//! a commit under a standby's name, a failover could lose that commit. Safety therefore depends on
//! names that no other receiver uses by accident. Terminating a foreign connection only limits the
//! damage afterwards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::time::{ClockReading, Micros};

/// How long a connection that uses Regent's replication role may appear foreign before it is
/// terminated. A legitimate connection briefly appears foreign while it closes, or while its name
/// changes.
const OWN_ROLE_GRACE: Micros = Micros::from_ms(1_000);
/// How long a terminated foreign connection is still reported. Its receiver usually reconnects
/// within seconds, so the report must outlast the connection.
const REPORTED_FOR: Micros = Micros::from_ms(30_000);

/// The `application_name` that each instance uses for replication. The agent stores these names
/// across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStreamNames {
    /// The cluster incarnation and Raft log revision of the instruction that last changed the
    /// names.
    changed: (u64, Revision),
    /// The `application_name` of each instance. Empty until the cluster's feature level supports
    /// tagged names, in which case the plain instance names are used.
    names: BTreeMap<InstanceName, String>,
}

/// A replication connection, as the sending server reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationConnection {
    /// Process ID of the walsender.
    pub pid: i32,
    /// The `application_name` of the WAL receiver.
    pub name: String,
    /// True if the WAL receiver logged in as Regent's replication role.
    pub has_own_role: bool,
    /// The instance whose replication slot this connection uses, or `None` if it uses no instance's
    /// slot.
    pub slot_owner: Option<InstanceName>,
    /// The receiver's database role and network address, for messages to operators.
    pub origin: String,
}

/// Whether a replication connection belongs to an instance of the service, imitates one, or is
/// unrelated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamOwner {
    /// The connection belongs to this instance: it has the instance's name and slot, and uses
    /// Regent's replication role.
    Instance(InstanceName),
    /// The connection uses this instance's name or slot, but does not belong to the instance.
    Foreign(InstanceName),
    /// The connection uses no instance's name or slot. It may be a logical subscriber or a backup,
    /// for example.
    Other,
}

impl ReplicationStreamNames {
    /// Returns the `application_name` that `instance` uses for replication.
    pub fn name_of<'n>(&'n self, instance: &'n InstanceName) -> &'n str {
        self.names.get(instance).map_or(instance.as_str(), String::as_str)
    }

    /// Returns the instances to which the coordinators have assigned a replication name.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceName> {
        self.names.keys()
    }

    /// Adopts the names from an instruction that was read at the cluster incarnation and revision
    /// `at`. An older instruction is ignored, so that a lagging coordinator cannot bring back an
    /// earlier name.
    pub fn update(&mut self, at: (u64, Revision), names: &BTreeMap<InstanceName, String>) {
        if at >= self.changed && *names != self.names {
            *self = Self { changed: at, names: names.clone() };
        }
    }

    /// Determines to whom a replication connection belongs. A name counts as imitated regardless of
    /// case, because PostgreSQL compares standby names that way.
    pub fn owner(&self, stream: &ReplicationConnection, instances: &[InstanceName]) -> StreamOwner {
        let is_named = |instance: &&InstanceName| {
            [self.name_of(instance), instance.as_str()]
                .iter()
                .any(|it| stream.name.eq_ignore_ascii_case(it))
        };
        match (&stream.slot_owner, instances.iter().find(is_named)) {
            (Some(of), _) if stream.has_own_role && stream.name == self.name_of(of) => {
                StreamOwner::Instance(of.clone())
            }
            (Some(of), _) | (None, Some(of)) => StreamOwner::Foreign(of.clone()),
            (None, None) => StreamOwner::Other,
        }
    }
}

/// Tracks the foreign replication connections on a primary from one poll to the next. A connection
/// is foreign if it uses an instance's name or slot without belonging to that instance.
#[derive(Clone, Debug, Default)]
pub struct ForeignStreamTracker {
    /// When each walsender was first seen serving a foreign connection, by process ID.
    first_seen_at: BTreeMap<i32, ClockReading>,
    /// The foreign connection that was terminated most recently.
    last_terminated: Option<TerminatedStream>,
}

#[derive(Clone, Debug)]
struct TerminatedStream {
    at: ClockReading,
    text: String,
    /// True if PostgreSQL would have accepted this connection's acknowledgements for synchronous
    /// commits.
    could_acknowledge: bool,
}

impl ForeignStreamTracker {
    /// Takes the foreign connections found by one poll, and returns the process IDs of the
    /// walsenders to terminate.
    ///
    /// If `is_quorum` is false, replication is asynchronous and no commit waits for a standby name.
    /// Only a connection that occupies an instance's slot does harm then.
    pub fn select_for_termination(
        &mut self,
        foreign: &[(ReplicationConnection, InstanceName)],
        names: &ReplicationStreamNames,
        is_quorum: bool,
        now: ClockReading,
    ) -> Vec<i32> {
        self.first_seen_at.retain(|pid, _| foreign.iter().any(|(stream, _)| stream.pid == *pid));
        let mut ended = Vec::new();
        for (stream, of) in foreign.iter().filter(|(it, _)| is_quorum || it.slot_owner.is_some()) {
            let since = *self.first_seen_at.entry(stream.pid).or_insert(now);
            if stream.has_own_role && now.since(since) < OWN_ROLE_GRACE {
                continue;
            }
            let part = if stream.slot_owner.is_some() { "replication slot" } else { "name" };
            let ReplicationConnection { name, origin, .. } = stream;
            let text = format!(
                "the WAL receiver {name:?} ({origin}) is not {of}, but uses its {part}, so the \
                 agent disconnects it. Give that receiver another {part}"
            );
            let could_acknowledge = is_quorum && name.eq_ignore_ascii_case(names.name_of(of));
            self.last_terminated = Some(TerminatedStream { at: now, text, could_acknowledge });
            ended.push(stream.pid);
        }
        ended
    }

    /// Returns the message of the `foreign_stream` condition, or `None` if no foreign connection
    /// was terminated recently.
    pub fn condition_message(&self, now: ClockReading) -> Option<&str> {
        self.recent(now).map(|it| it.text.as_str())
    }

    /// Returns the message about a recently terminated foreign connection, but only if that
    /// connection could have acknowledged commits in place of a synchronous standby.
    pub fn tampering_message(&self, now: ClockReading) -> Option<&str> {
        self.recent(now).filter(|it| it.could_acknowledge).map(|it| it.text.as_str())
    }

    fn recent(&self, now: ClockReading) -> Option<&TerminatedStream> {
        self.last_terminated.as_ref().filter(|it| now.since(it.at) < REPORTED_FOR)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pg2() -> InstanceName {
        "pg2".parse().unwrap()
    }

    fn tagged() -> ReplicationStreamNames {
        let mut names = ReplicationStreamNames::default();
        names.update((1, Revision(9)), &[(pg2(), "pg2:ab".to_owned())].into());
        names
    }

    fn stream(name: &str, has_own_role: bool, has_slot: bool) -> ReplicationConnection {
        let (name, origin) = (name.to_owned(), "dba at 10.0.0.9".to_owned());
        ReplicationConnection { pid: 7, name, has_own_role, slot_owner: has_slot.then(pg2), origin }
    }

    #[test]
    fn only_name_role_and_slot_together_make_a_stream_an_instances_own() {
        let owner = |name, role, slot| tagged().owner(&stream(name, role, slot), &[pg2()]);
        assert_eq!(owner("pg2:ab", true, true), StreamOwner::Instance(pg2()));
        for (name, role, slot) in [
            ("pg2:ab", false, true),
            ("pg2:ab", true, false),
            ("PG2:AB", false, false),
            ("pg2", true, true),
            ("pg2:cd", true, true),
            ("Pg2", false, false),
            ("barman", false, true),
        ] {
            assert_eq!(
                owner(name, role, slot),
                StreamOwner::Foreign(pg2()),
                "{name} {role} {slot}"
            );
        }
        assert_eq!(owner("barman", false, false), StreamOwner::Other);
    }

    #[test]
    fn a_node_that_lags_does_not_bring_the_plain_name_back() {
        let (mut names, plain) = (tagged(), BTreeMap::new());
        names.update((1, Revision(8)), &plain);
        assert_eq!(names.name_of(&pg2()), "pg2:ab");
        names.update((1, Revision(10)), &plain);
        assert_eq!(names.name_of(&pg2()), "pg2");
    }

    #[test]
    fn a_stream_of_another_role_is_ended_at_once_and_one_that_may_be_renamed_gets_a_second() {
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        let (mut seen, plain) =
            (ForeignStreamTracker::default(), ReplicationStreamNames::default());
        let renamed = [(stream("pg2", true, true), pg2())];
        assert_eq!(seen.select_for_termination(&renamed, &tagged(), true, at(0)), [0; 0]);
        assert_eq!(seen.condition_message(at(0)), None);
        assert_eq!(seen.select_for_termination(&renamed, &tagged(), true, at(1_000)), [7]);
        assert!(
            seen.condition_message(at(2_000)).is_some()
                && seen.tampering_message(at(2_000)).is_none()
        );

        let twin = [(stream("PG2", false, false), pg2())];
        assert_eq!(
            seen.select_for_termination(&twin, &plain, false, at(3_000)),
            [0; 0],
            "lease mode"
        );
        assert_eq!(seen.select_for_termination(&twin, &plain, true, at(3_000)), [7]);
        assert!(seen.tampering_message(at(4_000)).unwrap().contains("dba at 10.0.0.9"));
        assert_eq!(seen.condition_message(at(40_000)), None);
    }
}
