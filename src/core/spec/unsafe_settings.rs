//! The settings by which a PostgreSQL server would act without the log (D19).
//!
//! Declarations, adoption and the review of a host's files all use this list. `apply` does not: a declaration
//! that an earlier release stored must still load, and the agents override its settings.

use super::{Parameters, ServiceSettings, ServiceSpec, SpecError};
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
pub struct UnsafeSetting {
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
const SUBSCRIBER_PASSES_STANDBYS: &str = "a logical subscriber could get ahead of the standbys";

const fn unsafe_setting(
    name: &'static str,
    effect: &'static str,
    countermeasure: Countermeasure,
) -> UnsafeSetting {
    UnsafeSetting { name, effect, countermeasure, last_version: u32::MAX }
}

/// The whole list.
pub const UNSAFE_SETTINGS: [UnsafeSetting; 11] = [
    unsafe_setting("recovery_target", ENDS_RECOVERY, Countermeasure::Emptied),
    unsafe_setting("recovery_target_lsn", ENDS_RECOVERY, Countermeasure::Emptied),
    unsafe_setting("recovery_target_name", ENDS_RECOVERY, Countermeasure::Emptied),
    unsafe_setting("recovery_target_time", ENDS_RECOVERY, Countermeasure::Emptied),
    unsafe_setting("recovery_target_xid", ENDS_RECOVERY, Countermeasure::Emptied),
    UnsafeSetting {
        last_version: 15,
        ..unsafe_setting(
            "promote_trigger_file",
            "a file would promote a standby",
            Countermeasure::Emptied,
        )
    },
    unsafe_setting("recovery_target_action", ENDS_RECOVERY, Countermeasure::None),
    unsafe_setting("recovery_target_inclusive", ENDS_RECOVERY, Countermeasure::None),
    unsafe_setting(
        "recovery_end_command",
        "a program could hold up a promotion",
        Countermeasure::None,
    ),
    unsafe_setting(
        "synchronized_standby_slots",
        SUBSCRIBER_PASSES_STANDBYS,
        Countermeasure::Managed,
    ),
    unsafe_setting(
        "sync_replication_slots",
        "a failover could lose logical slots",
        Countermeasure::Managed,
    ),
];

/// Agents override these settings too, but earlier releases took them into declarations.
const ALSO_REFUSED: [&str; 1] = ["wal_receiver_status_interval"];

impl UnsafeSetting {
    /// The entry of a setting that agents override.
    pub fn overridden(name: &str) -> Option<&'static Self> {
        let is_it = |it: &&Self| it.name.eq_ignore_ascii_case(name);
        UNSAFE_SETTINGS.iter().find(is_it).filter(|it| it.countermeasure != Countermeasure::None)
    }

    /// The settings of a file or a declaration that would change a role.
    pub fn in_force(parameters: &Parameters) -> impl Iterator<Item = &'static Self> {
        let is_set = |it: &&Self| parameters.get(it.name).is_some_and(|value| !value.is_empty());
        UNSAFE_SETTINGS
            .iter()
            .filter(|it| it.countermeasure == Countermeasure::Emptied)
            .filter(is_set)
    }
}

impl ServiceSettings {
    /// The refused settings that this declaration adds to the `stored` one, or changes.
    pub fn check_new_unsafe_settings(
        &self,
        stored: Option<&Self>,
        spec: &ServiceSpec,
    ) -> Vec<SpecError> {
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
            problems.extend(ALSO_REFUSED.iter().filter(|it| is_new(it)).map(|name| SpecError {
                field: format!("{place}.parameters.{name}"),
                problem: reason!(parameter_managed),
                fix: reason!(fix_omit_managed),
            }));
            problems.extend(UNSAFE_SETTINGS.iter().filter(|it| is_new(it.name)).map(|it| {
                SpecError {
                    field: format!("{place}.parameters.{}", it.name),
                    problem: reason!(parameter_bypasses, effect = it.effect),
                    fix: reason!(fix_omit_bypass),
                }
            }));
        }
        problems
    }
}
