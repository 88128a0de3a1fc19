//! The settings that a service declares for its PostgreSQL servers: parameters, access rules and
//! per-instance options.
//!
//! PostgreSQL itself validates names and values on the agents' hosts. This module refuses only
//! parameters that Regent manages, and text that cannot be written to a configuration file.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{ServiceSpec, SpecError};
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::state::version::{
    FAILURE_DETECTION_LEVEL, FEATURE_LEVEL, MAP_NAMES_LEVEL, SLOT_WAL_LIMIT_LEVEL,
    USER_NAME_MAPS_LEVEL,
};

/// Maximum number of parameters or rules in one list.
const MAX_LINES: usize = 500;
/// Maximum length of a parameter value or rule.
const MAX_LINE_BYTES: usize = 4_096;

/// Parameters of PostgreSQL, by name.
pub type Parameters = BTreeMap<String, String>;

/// The parameters that Regent manages, each with a hint on what to configure instead.
static MANAGED_PARAMETERS: [(&str, Reason); 33] = [
    ("archive_recovery_end_command", FIX_OMIT_PARAMETER),
    ("cluster_name", reason!(fix_omit_cluster_name)),
    ("config_file", FIX_OMIT_PARAMETER),
    ("data_directory", reason!(fix_set_data_dir)),
    ("external_pid_file", FIX_OMIT_PARAMETER),
    ("fsync", FIX_OMIT_PARAMETER),
    ("full_page_writes", FIX_OMIT_PARAMETER),
    ("hba_file", reason!(fix_write_access)),
    ("hot_standby", FIX_OMIT_PARAMETER),
    ("ident_file", reason!(fix_edit_ident)),
    ("listen_addresses", reason!(fix_set_listen_host)),
    ("max_replication_slots", reason!(fix_set_max_senders)),
    ("max_slot_wal_keep_size", reason!(fix_set_slot_keep)),
    ("max_wal_senders", reason!(fix_set_max_senders)),
    ("password_encryption", FIX_OMIT_PARAMETER),
    ("port", reason!(fix_set_port)),
    ("primary_conninfo", FIX_OMIT_PARAMETER),
    ("primary_slot_name", FIX_OMIT_PARAMETER),
    ("recovery_target_timeline", FIX_OMIT_PARAMETER),
    ("reserved_connections", reason!(fix_host_configuration)),
    ("restart_after_crash", FIX_OMIT_PARAMETER),
    ("restore_command", reason!(fix_set_restore_command)),
    ("ssl", reason!(fix_set_tls)),
    ("ssl_cert_file", reason!(fix_set_tls)),
    ("ssl_key_file", reason!(fix_set_tls)),
    ("synchronous_commit", reason!(fix_set_mode)),
    ("synchronous_standby_names", reason!(fix_set_sync_standbys)),
    ("track_activities", FIX_OMIT_PARAMETER),
    ("unix_socket_directories", reason!(fix_set_socket_dir)),
    ("wal_keep_size", reason!(fix_set_wal_keep)),
    ("wal_level", reason!(fix_set_wal_level)),
    ("wal_log_hints", FIX_OMIT_PARAMETER),
    ("wal_retrieve_retry_interval", FIX_OMIT_PARAMETER),
];
const FIX_OMIT_PARAMETER: Reason = reason!(fix_omit_managed);

/// The PostgreSQL settings that a service declares for its servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceSettings {
    /// The parameters for all instances.
    #[n(0)]
    pub parameters: Parameters,
    /// The `pg_hba.conf` lines for clients. If `None`, each agent uses those in its own
    /// configuration file.
    #[n(1)]
    pub access: Option<Vec<String>>,
    /// Per-instance overrides.
    #[n(2)]
    pub instances: BTreeMap<InstanceName, InstanceSettings>,
    /// `pg_ident.conf` lines, in addition to each host's own. `None` below feature level 19.
    #[n(3)]
    #[serde(skip)]
    pub ident: Option<Vec<String>>,
}

/// The settings that apply to only one instance of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct InstanceSettings {
    /// Parameters that override or add to those for all instances.
    #[n(0)]
    pub parameters: Parameters,
    /// True if the instance must never be a synchronous standby.
    #[n(1)]
    pub never_sync: bool,
    /// True if new standbys are cloned from this instance while it is streaming.
    #[n(2)]
    pub clone_source: bool,
}

impl ServiceSettings {
    /// Whether nothing is declared.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the effective parameters of one instance, including its overrides.
    pub fn parameters_of(&self, instance: &InstanceName) -> Parameters {
        let mut all = self.parameters.clone();
        all.extend(self.instances.get(instance).into_iter().flat_map(|own| own.parameters.clone()));
        all
    }

    /// Returns the instances that must never be synchronous standbys.
    pub fn never_sync_instances(&self) -> BTreeSet<&InstanceName> {
        self.instances.iter().filter(|(_, own)| own.never_sync).map(|(name, _)| name).collect()
    }

    /// Whether this instance is declared as a delayed standby.
    pub fn is_delayed_standby(&self, instance: &InstanceName) -> bool {
        const DELAY: &str = "recovery_min_apply_delay";
        let own = self.instances.get(instance).and_then(|own| own.parameters.get(DELAY));
        own.or_else(|| self.parameters.get(DELAY)).is_some_and(|it| it != "0")
    }

    /// Returns the instances from which new standbys are cloned.
    pub fn clone_sources(&self) -> impl Iterator<Item = &InstanceName> {
        self.instances.iter().filter(|(_, own)| own.clone_source).map(|(name, _)| name)
    }

    /// Returns all errors in these settings for the service `spec`.
    pub fn validate(&self, spec: &ServiceSpec) -> Vec<SpecError> {
        self.validate_at_feature_level(spec, FEATURE_LEVEL)
    }

    /// Returns all errors in these settings for a cluster at feature level `level`.
    pub fn validate_at_feature_level(&self, spec: &ServiceSpec, level: u32) -> Vec<SpecError> {
        let mut problems = Vec::new();
        let mut add = |field: String, problem, fix| {
            problems.push(SpecError { field, problem, fix });
        };
        check_parameters("postgresql.parameters", &self.parameters, level, &mut add);
        let rules = self.access.iter().flatten();
        if rules.clone().count() > MAX_LINES {
            add("postgresql.access".to_owned(), reason!(too_many_rules), reason!(fix_at_most_500));
        }
        for (at, rule) in rules.enumerate().filter(|(_, rule)| !is_single_line(rule)) {
            let _ = rule;
            let field = format!("postgresql.access[{at}]");
            add(field, reason!(rule_not_one_line), reason!(fix_one_rule_a_line));
        }
        let maps = self.ident.as_deref().unwrap_or_default();
        if !maps.is_empty() && level < USER_NAME_MAPS_LEVEL {
            let (problem, fix) = (
                reason!(maps_need_level, level = USER_NAME_MAPS_LEVEL),
                reason!(fix_finish_upgrade_of_nodes),
            );
            add("postgresql.ident".to_owned(), problem, fix);
        } else if maps.len() > MAX_LINES {
            add("postgresql.ident".to_owned(), reason!(too_many_rules), reason!(fix_at_most_500));
        }
        for (at, _) in
            maps.iter().enumerate().filter(|(_, line)| !is_allowed_ident_line(line, level))
        {
            add(
                format!("postgresql.ident[{at}]"),
                reason!(map_is_regents),
                reason!(fix_name_another_map),
            );
        }
        for (name, own) in &self.instances {
            let Some(at) = spec.instances.iter().position(|one| one.name == *name) else {
                let field = format!("postgresql.instances.{name}");
                add(field, reason!(no_such_instance), reason!(fix_declare_instance));
                continue;
            };
            check_parameters(
                &format!("instances[{at}].parameters"),
                &own.parameters,
                level,
                &mut add,
            );
        }
        let can_be = |one: &&super::InstanceSpec| !self.never_sync_instances().contains(&one.name);
        let others = spec.instances.iter().filter(can_be).count();
        let needed = spec.policy.min_sync_standbys as usize + 1;
        if !self.never_sync_instances().is_empty() && others < needed {
            let problem = reason!(too_few_sync_candidates);
            add("instances".to_owned(), problem, reason!(fix_never_sync));
        }
        problems
    }
}

/// True if `line` is an acceptable `pg_ident.conf` line. The map `regent` is reserved, because it
/// admits a superuser for repairs. Includes and line continuations are refused, so that the agent
/// manages exactly the declared lines.
fn is_allowed_ident_line(line: &str, level: u32) -> bool {
    let name = line.split_whitespace().next().unwrap_or_default().replace('"', "");
    // PostgreSQL also ends the first field at a comma or a comment.
    let keyword = name.split([',', '#']).next().unwrap_or_default();
    let is_include = match level >= MAP_NAMES_LEVEL {
        true => ["include", "include_dir", "include_if_exists"].contains(&keyword),
        false => name.starts_with("include"),
    };
    is_single_line(line) && !line.trim_end().ends_with('\\') && name != "regent" && !is_include
}

fn is_single_line(text: &str) -> bool {
    text.len() <= MAX_LINE_BYTES && !text.contains(['\n', '\r', '\0'])
}

fn check_parameters(
    place: &str,
    parameters: &Parameters,
    level: u32,
    add: &mut impl FnMut(String, Reason, Reason),
) {
    if parameters.len() > MAX_LINES {
        add(place.to_owned(), reason!(too_many_parameters), reason!(fix_at_most_500));
    }
    for (name, value) in parameters {
        let field = format!("{place}.{name}");
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._".contains(c);
        let is_free = name == "password_encryption" && level >= FAILURE_DETECTION_LEVEL
            || name == "max_slot_wal_keep_size" && level >= SLOT_WAL_LIMIT_LEVEL;
        if let Some((_, fix)) =
            MANAGED_PARAMETERS.iter().find(|(reserved, _)| reserved == name && !is_free)
        {
            add(field, reason!(parameter_managed), fix.clone());
        } else if name.is_empty() || name.len() > 128 || !name.chars().all(is_plain) {
            add(field, reason!(no_parameter_name), reason!(fix_parameter_name));
        } else if !is_single_line(value) {
            add(field, reason!(value_not_one_line), reason!(fix_shorter_value));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::id::{Locality, ServiceName};
    use crate::spec::{EngineKind, InstanceSpec, Policy, ReplicationMode, TopologyKind};

    fn of(pairs: &[(&str, &str)]) -> Parameters {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn spec(instances: &[&str]) -> ServiceSpec {
        let one = |name: &&str| InstanceSpec {
            name: name.parse().unwrap(),
            locality: Locality::default(),
            address: format!("{name}:5432"),
            priority: 100,
        };
        ServiceSpec {
            name: ServiceName::parse("s").unwrap(),
            description: String::new(),
            engine: EngineKind::Postgres,
            topology: TopologyKind::ActivePassive,
            instances: instances.iter().map(one).collect(),
            partitions: Vec::new(),
            policy: Policy::default_for(ReplicationMode::Quorum),
        }
    }

    #[test]
    fn a_setting_that_bypasses_the_log_is_refused_when_it_is_new_and_loads_when_it_is_stored() {
        let spec = spec(&["a", "b", "c"]);
        let names = crate::spec::UNSAFE_SETTINGS.map(|it| it.name);
        for name in names.into_iter().chain(["wal_receiver_status_interval"]) {
            let with = |value| {
                let parameters = of(&[(name, value)]);
                let own = InstanceSettings { parameters: parameters.clone(), ..Default::default() };
                ServiceSettings {
                    parameters,
                    instances: [("b".parse().unwrap(), own)].into(),
                    access: None,
                    ident: None,
                }
            };
            let fields = |stored: Option<&ServiceSettings>| -> Vec<_> {
                with("x")
                    .check_new_unsafe_settings(stored, &spec)
                    .into_iter()
                    .map(|it| it.field)
                    .collect()
            };
            let both = ["postgresql", "instances[1]"].map(|it| format!("{it}.parameters.{name}"));
            assert_eq!(fields(None), both);
            assert_eq!(fields(Some(&with("y"))), both);
            assert_eq!(fields(Some(&with("x"))), Vec::<String>::new());
            assert_eq!(with("x").validate(&spec), []);
        }
    }

    #[test]
    fn the_encryption_of_passwords_may_be_declared_when_every_node_allows_it() {
        let parameters = of(&[("password_encryption", "md5")]);
        let settings = ServiceSettings { parameters, ..ServiceSettings::default() };
        let problems = |level| settings.validate_at_feature_level(&spec(&["a", "b"]), level).len();
        assert_eq!(
            [problems(FAILURE_DETECTION_LEVEL - 1), problems(FAILURE_DETECTION_LEVEL)],
            [1, 0]
        );
    }

    #[test]
    fn the_bound_of_slots_may_be_declared_when_every_node_allows_it() {
        let parameters = of(&[("max_slot_wal_keep_size", "256MB")]);
        let settings = ServiceSettings { parameters, ..ServiceSettings::default() };
        let problems = |level| settings.validate_at_feature_level(&spec(&["a", "b"]), level).len();
        assert_eq!([problems(SLOT_WAL_LIMIT_LEVEL - 1), problems(SLOT_WAL_LIMIT_LEVEL)], [1, 0]);
    }

    #[test]
    fn a_map_name_may_start_with_include_when_every_node_allows_it() {
        let is_valid = |line: &str, level| {
            let settings = ServiceSettings { ident: Some(vec![line.into()]), ..Default::default() };
            settings.validate_at_feature_level(&spec(&["a", "b"]), level).is_empty()
        };
        assert!(is_valid("included_users alice app", MAP_NAMES_LEVEL));
        assert!(!is_valid("included_users alice app", MAP_NAMES_LEVEL - 1));
        for line in ["include more", "include_dir maps", "\"include_if_exists\" more"] {
            assert!(!is_valid(line, MAP_NAMES_LEVEL), "{line}");
        }
    }

    #[test]
    fn an_instances_own_value_counts() {
        let name: InstanceName = "a".parse().unwrap();
        let own = InstanceSettings { parameters: of(&[("work_mem", "8MB")]), ..Default::default() };
        let settings = ServiceSettings {
            parameters: of(&[("work_mem", "4MB"), ("jit", "off")]),
            instances: [(name.clone(), own)].into(),
            ..ServiceSettings::default()
        };
        assert_eq!(settings.parameters_of(&name), of(&[("jit", "off"), ("work_mem", "8MB")]));
        assert_eq!(settings.parameters_of(&"b".parse().unwrap())["work_mem"], "4MB");
    }

    #[test]
    fn what_regent_sets_and_what_is_no_line_is_refused_with_a_way_out() {
        let spec = spec(&["a", "b"]);
        let settings = ServiceSettings {
            parameters: of(&[("port", "1"), ("Work_mem", "1"), ("jit", "o\nn"), ("jit_x", "on")]),
            access: Some(vec!["host a\nb".to_owned()]),
            ident: None,
            instances: [("c".parse().unwrap(), InstanceSettings::default())].into(),
        };
        let problems = settings.validate(&spec);
        let fields: Vec<_> = problems.iter().map(|it| it.field.as_str()).collect();
        let expected = [
            "postgresql.parameters.Work_mem",
            "postgresql.parameters.jit",
            "postgresql.parameters.port",
            "postgresql.access[0]",
            "postgresql.instances.c",
        ];
        assert_eq!(fields, expected);
        assert!(problems[2].fix.contains("postgres.port"), "{problems:?}");
        let own = InstanceSettings { never_sync: true, ..Default::default() };
        let none = ServiceSettings {
            instances: [("b".parse().unwrap(), own)].into(),
            ..Default::default()
        };
        assert_eq!(none.validate(&spec).len(), 1, "nothing would be left to wait for");
    }
}
