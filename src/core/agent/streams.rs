//! D18: which streams of WAL are an instance's own, and which of the others the primary's agent ends.
//!
//! PostgreSQL counts each receiver that gives a listed name, whatever its role or host. So safety rests on
//! the names, which no other receiver takes by chance. Ending a foreign stream only comes after the fact.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::time::{ClockReading, Micros};

/// A stream of Regent's own role looks foreign for a moment while it ends, or while its name changes.
const OWN_ROLE_GRACE: Micros = Micros::from_ms(1_000);
/// A foreign receiver connects again within seconds, so its report outlasts its stream.
const REPORTED_FOR: Micros = Micros::from_ms(30_000);

/// The one name under which each instance streams. The agent keeps them over restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamNames {
    /// The incarnation and the revision of the instruction that changed them last.
    changed: (u64, Revision),
    /// Empty below the feature level of tagged names.
    names: BTreeMap<InstanceName, String>,
}

/// A receiver of WAL, as its sender shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationConnection {
    /// The walsender.
    pub pid: i32,
    /// The receiver's `application_name`.
    pub name: String,
    /// The receiver has logged in as Regent's replication role.
    pub has_own_role: bool,
    /// The instance whose replication slot the stream holds.
    pub slot_owner: Option<InstanceName>,
    /// Its role and its address, for operators.
    pub origin: String,
}

/// Whose stream it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamOwner {
    /// It has this instance's name, role and slot.
    Instance(InstanceName),
    /// It has the name or the slot of this instance, and is not its stream.
    Foreign(InstanceName),
    /// It has nothing of an instance: a subscriber, or a backup.
    Other,
}

impl StreamNames {
    /// The name of an instance's stream.
    pub fn name_of<'n>(&'n self, instance: &'n InstanceName) -> &'n str {
        self.names.get(instance).map_or(instance.as_str(), String::as_str)
    }

    /// The instances whose names an instruction has given.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceName> {
        self.names.keys()
    }

    /// Takes the names of an instruction. A node that lags must not bring an earlier name back.
    pub fn update(&mut self, at: (u64, Revision), names: &BTreeMap<InstanceName, String>) {
        if at >= self.changed && *names != self.names {
            *self = Self { changed: at, names: names.clone() };
        }
    }

    /// Judges a stream. PostgreSQL compares names without regard to case.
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

/// The foreign streams of a primary, between two looks.
#[derive(Clone, Debug, Default)]
pub struct ForeignStreams {
    /// Since when each walsender is seen as foreign.
    first_seen_at: BTreeMap<i32, ClockReading>,
    /// The newest one that was ended.
    last_terminated: Option<TerminatedStream>,
}

#[derive(Clone, Debug)]
struct TerminatedStream {
    at: ClockReading,
    text: String,
    could_acknowledge: bool,
}

impl ForeignStreams {
    /// Returns the walsenders to end, of the foreign streams of one look. In lease mode no commit waits for a
    /// name, so only a stream that takes an instance's slot does harm.
    pub fn select_for_termination(
        &mut self,
        foreign: &[(ReplicationConnection, InstanceName)],
        names: &StreamNames,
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

    /// The text of the condition `foreign_stream`, while it holds.
    pub fn condition_message(&self, now: ClockReading) -> Option<&str> {
        self.recent(now).map(|it| it.text.as_str())
    }

    /// The same text, if commits may have returned on the word of that receiver.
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

    fn tagged() -> StreamNames {
        let mut names = StreamNames::default();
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
        let (mut seen, plain) = (ForeignStreams::default(), StreamNames::default());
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
