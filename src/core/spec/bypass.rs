//! The settings by which a PostgreSQL server would act without the log (D19).
//!
//! Declarations, adoption and the review of a host's files all use this list. `apply` does not: a declaration
//! that an earlier release stored must still load, and the agents override its settings.

use super::{Parameters, Problem, ServiceSpec, Settings};
use crate::reason;

/// How an agent keeps a setting from acting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Countermeasure {
    /// Each start empties the setting on the command line, which no file overrides.
    Emptied,
    /// Regent writes the setting into its own file, and removes it from `postgresql.auto.conf`.
    Managed,
    /// None is needed: alone, the setting changes no role. Only a new declaration is refused.
    None,
}

/// One such setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bypass {
    /// Its name.
    pub name: &'static str,
    /// What the server would do.
    pub effect: &'static str,
    /// What the agent does about it.
    pub countermeasure: Countermeasure,
    /// The last major version of PostgreSQL that has the setting.
    pub last_version: u32,
}

const ENDS_RECOVERY: &str = "recovery would end by itself";
const PASSES_STANDBYS: &str = "a logical subscriber could get ahead of the standbys";

const fn of(name: &'static str, effect: &'static str, countermeasure: Countermeasure) -> Bypass {
    Bypass { name, effect, countermeasure, last_version: u32::MAX }
}

/// The whole list.
pub const BYPASSES: [Bypass; 11] = [
    of("recovery_target", ENDS_RECOVERY, Countermeasure::Emptied),
    of("recovery_target_lsn", ENDS_RECOVERY, Countermeasure::Emptied),
    of("recovery_target_name", ENDS_RECOVERY, Countermeasure::Emptied),
    of("recovery_target_time", ENDS_RECOVERY, Countermeasure::Emptied),
    of("recovery_target_xid", ENDS_RECOVERY, Countermeasure::Emptied),
    Bypass {
        last_version: 15,
        ..of("promote_trigger_file", "a file would promote a standby", Countermeasure::Emptied)
    },
    of("recovery_target_action", ENDS_RECOVERY, Countermeasure::None),
    of("recovery_target_inclusive", ENDS_RECOVERY, Countermeasure::None),
    of("recovery_end_command", "a program could hold up a promotion", Countermeasure::None),
    of("synchronized_standby_slots", PASSES_STANDBYS, Countermeasure::Managed),
    of("sync_replication_slots", "a failover could lose logical slots", Countermeasure::Managed),
];

/// Agents override these settings too, but earlier releases took them into declarations.
const ALSO_REFUSED: [&str; 1] = ["wal_receiver_status_interval"];

impl Bypass {
    /// The entry of a setting that agents override.
    pub fn overridden(name: &str) -> Option<&'static Self> {
        let is_it = |it: &&Self| it.name.eq_ignore_ascii_case(name);
        BYPASSES.iter().find(is_it).filter(|it| it.countermeasure != Countermeasure::None)
    }

    /// The settings of a file or a declaration that would change a role.
    pub fn in_force(parameters: &Parameters) -> impl Iterator<Item = &'static Self> {
        let is_set = |it: &&Self| parameters.get(it.name).is_some_and(|value| !value.is_empty());
        BYPASSES.iter().filter(|it| it.countermeasure == Countermeasure::Emptied).filter(is_set)
    }
}

impl Settings {
    /// The refused settings that this declaration adds to the `stored` one, or changes.
    pub fn new_bypasses(&self, stored: Option<&Self>, spec: &ServiceSpec) -> Vec<Problem> {
        let mut places =
            vec![("postgresql".to_owned(), &self.parameters, stored.map(|it| &it.parameters))];
        for (at, instance) in spec.instances.iter().enumerate() {
            let was = stored.and_then(|it| it.instances.get(&instance.name));
            if let Some(own) = self.instances.get(&instance.name) {
                places.push((
                    format!("instances[{at}]"),
                    &own.parameters,
                    was.map(|it| &it.parameters),
                ));
            }
        }
        let mut problems = Vec::new();
        for (place, now, was) in places {
            let is_new = |name: &str| {
                now.get(name).is_some_and(|value| Some(value) != was.and_then(|was| was.get(name)))
            };
            problems.extend(ALSO_REFUSED.iter().filter(|it| is_new(it)).map(|name| Problem {
                field: format!("{place}.parameters.{name}"),
                problem: reason!(parameter_managed),
                fix: reason!(fix_omit_managed),
            }));
            problems.extend(BYPASSES.iter().filter(|it| is_new(it.name)).map(|it| Problem {
                field: format!("{place}.parameters.{}", it.name),
                problem: reason!(parameter_bypasses, effect = it.effect),
                fix: reason!(fix_omit_bypass),
            }));
        }
        problems
    }
}
