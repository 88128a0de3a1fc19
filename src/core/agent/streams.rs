//! D18: which streams of WAL are an instance's own, and which of the others the primary's agent ends.
//!
//! PostgreSQL counts each receiver that gives a listed name, whatever its role or host. So safety rests on
//! the names, which no other receiver takes by chance. Ending a foreign stream only comes after the fact.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::time::{Micros, Reading};

/// A stream of Regent's own role looks foreign for a moment while it ends, or while its name changes.
const GRACE: Micros = Micros::from_ms(1_000);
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
pub struct Stream {
    /// The walsender.
    pub pid: i32,
    /// The receiver's `application_name`.
    pub name: String,
    /// The receiver has logged in as Regent's replication role.
    pub has_own_role: bool,
    /// The instance whose replication slot the stream holds.
    pub slot_of: Option<InstanceName>,
    /// Its role and its address, for operators.
    pub origin: String,
}

/// Whose stream it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// It has this instance's name, role and slot.
    Instance(InstanceName),
    /// It has the name or the slot of this instance, and is not its stream.
    Foreign(InstanceName),
    /// It has nothing of an instance: a subscriber, or a backup.
    Other,
}

impl StreamNames {
    /// The name of an instance's stream.
    pub fn of<'n>(&'n self, instance: &'n InstanceName) -> &'n str {
        self.names.get(instance).map_or(instance.as_str(), String::as_str)
    }

    /// The instances whose names an instruction has given.
    pub fn instances(&self) -> impl Iterator<Item = &InstanceName> {
        self.names.keys()
    }

    /// Takes the names of an instruction. A node that lags must not bring an earlier name back.
    pub fn take(&mut self, at: (u64, Revision), names: &BTreeMap<InstanceName, String>) {
        if at >= self.changed && *names != self.names {
            *self = Self { changed: at, names: names.clone() };
        }
    }

    /// Judges a stream. PostgreSQL compares names without regard to case.
    pub fn owner(&self, stream: &Stream, instances: &[InstanceName]) -> Owner {
        let is_named = |instance: &&InstanceName| {
            [self.of(instance), instance.as_str()]
                .iter()
                .any(|it| stream.name.eq_ignore_ascii_case(it))
        };
        match (&stream.slot_of, instances.iter().find(is_named)) {
            (Some(of), _) if stream.has_own_role && stream.name == self.of(of) => {
                Owner::Instance(of.clone())
            }
            (Some(of), _) | (None, Some(of)) => Owner::Foreign(of.clone()),
            (None, None) => Owner::Other,
        }
    }
}

/// The foreign streams of a primary, between two looks.
#[derive(Clone, Debug, Default)]
pub struct ForeignStreams {
    /// Since when each walsender is seen as foreign.
    since: BTreeMap<i32, Reading>,
    /// The newest one that was ended.
    newest: Option<Ended>,
}

#[derive(Clone, Debug)]
struct Ended {
    at: Reading,
    text: String,
    could_acknowledge: bool,
}

impl ForeignStreams {
    /// Returns the walsenders to end, of the foreign streams of one look. In lease mode no commit waits for a
    /// name, so only a stream that takes an instance's slot does harm.
    pub fn look(
        &mut self,
        foreign: &[(Stream, InstanceName)],
        names: &StreamNames,
        is_quorum: bool,
        now: Reading,
    ) -> Vec<i32> {
        self.since.retain(|pid, _| foreign.iter().any(|(stream, _)| stream.pid == *pid));
        let mut ended = Vec::new();
        for (stream, of) in foreign.iter().filter(|(it, _)| is_quorum || it.slot_of.is_some()) {
            let since = *self.since.entry(stream.pid).or_insert(now);
            if stream.has_own_role && now.since(since) < GRACE {
                continue;
            }
            let part = if stream.slot_of.is_some() { "replication slot" } else { "name" };
            let Stream { name, origin, .. } = stream;
            let text = format!(
                "the WAL receiver {name:?} ({origin}) is not {of}, but uses its {part}, so the \
                 agent disconnects it. Give that receiver another {part}"
            );
            let could_acknowledge = is_quorum && name.eq_ignore_ascii_case(names.of(of));
            self.newest = Some(Ended { at: now, text, could_acknowledge });
            ended.push(stream.pid);
        }
        ended
    }

    /// The text of the condition `foreign_stream`, while it holds.
    pub fn condition(&self, now: Reading) -> Option<&str> {
        self.recent(now).map(|it| it.text.as_str())
    }

    /// The same text, if commits may have returned on the word of that receiver.
    pub fn tampered(&self, now: Reading) -> Option<&str> {
        self.recent(now).filter(|it| it.could_acknowledge).map(|it| it.text.as_str())
    }

    fn recent(&self, now: Reading) -> Option<&Ended> {
        self.newest.as_ref().filter(|it| now.since(it.at) < REPORTED_FOR)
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
        names.take((1, Revision(9)), &[(pg2(), "pg2:ab".to_owned())].into());
        names
    }

    fn stream(name: &str, has_own_role: bool, has_slot: bool) -> Stream {
        let (name, origin) = (name.to_owned(), "dba at 10.0.0.9".to_owned());
        Stream { pid: 7, name, has_own_role, slot_of: has_slot.then(pg2), origin }
    }

    #[test]
    fn only_name_role_and_slot_together_make_a_stream_an_instances_own() {
        let owner = |name, role, slot| tagged().owner(&stream(name, role, slot), &[pg2()]);
        assert_eq!(owner("pg2:ab", true, true), Owner::Instance(pg2()));
        for (name, role, slot) in [
            ("pg2:ab", false, true),
            ("pg2:ab", true, false),
            ("PG2:AB", false, false),
            ("pg2", true, true),
            ("pg2:cd", true, true),
            ("Pg2", false, false),
            ("barman", false, true),
        ] {
            assert_eq!(owner(name, role, slot), Owner::Foreign(pg2()), "{name} {role} {slot}");
        }
        assert_eq!(owner("barman", false, false), Owner::Other);
    }

    #[test]
    fn a_node_that_lags_does_not_bring_the_plain_name_back() {
        let (mut names, plain) = (tagged(), BTreeMap::new());
        names.take((1, Revision(8)), &plain);
        assert_eq!(names.of(&pg2()), "pg2:ab");
        names.take((1, Revision(10)), &plain);
        assert_eq!(names.of(&pg2()), "pg2");
    }

    #[test]
    fn a_stream_of_another_role_is_ended_at_once_and_one_that_may_be_renamed_gets_a_second() {
        let at = |ms: u64| Reading::at_us(ms * 1_000);
        let (mut seen, plain) = (ForeignStreams::default(), StreamNames::default());
        let renamed = [(stream("pg2", true, true), pg2())];
        assert_eq!(seen.look(&renamed, &tagged(), true, at(0)), [0; 0]);
        assert_eq!(seen.condition(at(0)), None);
        assert_eq!(seen.look(&renamed, &tagged(), true, at(1_000)), [7]);
        assert!(seen.condition(at(2_000)).is_some() && seen.tampered(at(2_000)).is_none());

        let twin = [(stream("PG2", false, false), pg2())];
        assert_eq!(seen.look(&twin, &plain, false, at(3_000)), [0; 0], "lease mode");
        assert_eq!(seen.look(&twin, &plain, true, at(3_000)), [7]);
        assert!(seen.tampered(at(4_000)).unwrap().contains("dba at 10.0.0.9"));
        assert_eq!(seen.condition(at(40_000)), None);
    }
}
