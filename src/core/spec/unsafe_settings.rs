//! The PostgreSQL settings with which a server could change its role or lose data without the
//! coordinators' decision (unsafe settings rule, D19).
//!
//! New declarations, adoptions and the review of a host's files are checked against this list.
//! `apply` does not check it, because a declaration stored by an earlier release must still load,
//! and the agents override its settings anyway.

use super::{Parameters, ServiceSettings, ServiceSpec, SpecError};
use crate::reason;

/// How an agent neutralizes an unsafe PostgreSQL setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsafeSettingCountermeasure {
    /// The agent sets an empty value on the server's command line, which no file can override.
    Emptied,
    /// Regent writes the setting into its own file, and removes it from `postgresql.auto.conf`.
    Managed,
    /// No action is needed, because the setting alone changes no role. It is only refused in new
    /// declarations.
    None,
}

/// A PostgreSQL setting with which a server could bypass the coordinators' control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsafeSetting {
    pub name: &'static str,
    /// The harm that the setting could cause, for error messages.
    pub effect: &'static str,
    pub countermeasure: UnsafeSettingCountermeasure,
    /// The last major version of PostgreSQL that has the setting.
    pub last_version: u32,
}

const ENDS_RECOVERY: &str = "recovery would end by itself";
const SUBSCRIBER_PASSES_STANDBYS: &str = "a logical subscriber could get ahead of the standbys";

const fn unsafe_setting(
    name: &'static str,
    effect: &'static str,
    countermeasure: UnsafeSettingCountermeasure,
) -> UnsafeSetting {
    UnsafeSetting { name, effect, countermeasure, last_version: u32::MAX }
}

/// All PostgreSQL settings with which a server could bypass the coordinators' control.
pub const UNSAFE_SETTINGS: [UnsafeSetting; 11] = [
    unsafe_setting("recovery_target", ENDS_RECOVERY, UnsafeSettingCountermeasure::Emptied),
    unsafe_setting("recovery_target_lsn", ENDS_RECOVERY, UnsafeSettingCountermeasure::Emptied),
    unsafe_setting("recovery_target_name", ENDS_RECOVERY, UnsafeSettingCountermeasure::Emptied),
    unsafe_setting("recovery_target_time", ENDS_RECOVERY, UnsafeSettingCountermeasure::Emptied),
    unsafe_setting("recovery_target_xid", ENDS_RECOVERY, UnsafeSettingCountermeasure::Emptied),
    UnsafeSetting {
        last_version: 15,
        ..unsafe_setting(
            "promote_trigger_file",
            "a file would promote a standby",
            UnsafeSettingCountermeasure::Emptied,
        )
    },
    unsafe_setting("recovery_target_action", ENDS_RECOVERY, UnsafeSettingCountermeasure::None),
    unsafe_setting("recovery_target_inclusive", ENDS_RECOVERY, UnsafeSettingCountermeasure::None),
    unsafe_setting(
        "recovery_end_command",
        "a program could hold up a promotion",
        UnsafeSettingCountermeasure::None,
    ),
    unsafe_setting(
        "synchronized_standby_slots",
        SUBSCRIBER_PASSES_STANDBYS,
        UnsafeSettingCountermeasure::Managed,
    ),
    unsafe_setting(
        "sync_replication_slots",
        "a failover could lose logical slots",
        UnsafeSettingCountermeasure::Managed,
    ),
];

/// Further settings that new declarations may not contain. Agents override them, but earlier
/// releases accepted them.
const ALSO_REFUSED: [&str; 1] = ["wal_receiver_status_interval"];

impl UnsafeSetting {
    /// Returns the entry for the setting `name` if agents override that setting.
    pub fn find_overridden(name: &str) -> Option<&'static Self> {
        let is_it = |it: &&Self| it.name.eq_ignore_ascii_case(name);
        UNSAFE_SETTINGS
            .iter()
            .find(is_it)
            .filter(|it| it.countermeasure != UnsafeSettingCountermeasure::None)
    }

    /// Returns the settings in `parameters` that could change a server's role.
    pub fn role_changing_settings_in(
        parameters: &Parameters,
    ) -> impl Iterator<Item = &'static Self> {
        let is_set = |it: &&Self| parameters.get(it.name).is_some_and(|value| !value.is_empty());
        UNSAFE_SETTINGS
            .iter()
            .filter(|it| it.countermeasure == UnsafeSettingCountermeasure::Emptied)
            .filter(is_set)
    }
}

impl ServiceSettings {
    /// Returns an error for each unsafe setting that this declaration adds or changes relative to
    /// `stored`.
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
