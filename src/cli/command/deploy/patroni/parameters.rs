//! Imports Patroni's PostgreSQL parameters, with the values that Patroni really gives them.
//!
//! The coordinators store the declaration, and no pattern finds every secret. A value that can hold
//! arbitrary text therefore goes into a secret file as a whole, whether or not it looks secret.

use regent_core::spec::{Parameters, ServiceSettings};
use regent_engine::postgres::{is_archive_placeholder, may_hold_secret};

use super::keys::{ImportTarget, ImportedSettings, KeyMapping};
use super::report::{DecisionTopic, ImportStatus};
use super::tls::TLS_PARAMETERS;
use super::values::{
    PARAMETERS, RECOVERY_CONF, parameter_name, parse_bool, parse_number, set_at_path,
};
use super::yaml::PatroniSettings;

const PLACE: &str = "postgresql.parameters";

/// The parameters that PostgreSQL has removed, each with the first major version that lacks it.
/// Versions before 13, the oldest that Regent supports, count as 13. Patroni leaves them out.
const REMOVED: [(&str, u32); 15] = [
    ("checkpoint_segments", 13),
    ("db_user_namespace", 17),
    ("force_parallel_mode", 16),
    ("min_parallel_relation_size", 13),
    ("old_snapshot_threshold", 17),
    ("operator_precedence_warning", 14),
    ("pause_at_recovery_target", 13),
    ("replacement_sort_tuples", 13),
    ("sql_inheritance", 13),
    ("standby_mode", 13),
    ("stats_temp_directory", 15),
    ("trace_recovery_messages", 17),
    ("trigger_file", 13),
    ("vacuum_cleanup_index_scale_factor", 14),
    ("vacuum_defer_cleanup_age", 16),
];
/// Patroni uses its default instead of a value below these minimums. `wal_keep_size` is in MiB.
const MINIMUMS: [(&str, i64); 5] = [
    ("max_connections", 25),
    ("max_locks_per_transaction", 32),
    ("max_worker_processes", 2),
    ("wal_keep_segments", 1),
    ("wal_keep_size", 16),
];
/// Parameters whose valid values depend on the machine or on how PostgreSQL was built. A name that
/// ends in `_` is a prefix.
#[rustfmt::skip]
const HOST_DEPENDENT: [&str; 17] = [
    "backend_flush_after", "bonjour", "default_toast_compression", "dynamic_shared_memory_type",
    "effective_io_concurrency", "huge_page_size", "io_method", "lc_", "log_destination",
    "log_timezone", "maintenance_io_concurrency", "max_stack_depth", "ssl_", "timezone",
    "timezone_abbreviations", "wal_compression", "wal_sync_method",
];
/// The default of `postgres.max_senders`.
const DEFAULT_MAX_SENDERS: i64 = 20;
/// Patroni assumes this size of a WAL segment, whatever the cluster uses.
const SEGMENT_MIB: i64 = 16;

fn is_recovery_parameter(name: &str) -> bool {
    #[rustfmt::skip]
    let names = [
        "archive_cleanup_command", "primary_conninfo", "primary_slot_name", "promote_trigger_file",
        "recovery_end_command", "recovery_min_apply_delay", "restore_command", "standby_mode",
        "trigger_file",
    ];
    names.contains(&name) || name.starts_with("recovery_target")
}

fn is_host_dependent(name: &str) -> bool {
    HOST_DEPENDENT.iter().any(|it| *it == name || it.ends_with('_') && name.starts_with(it))
}

/// Returns the amount of `wal_keep_size` in MiB, or else the plain number.
fn parse_amount(name: &str, value: &str) -> Result<i64, String> {
    let has_unit = name == "wal_keep_size" && value.ends_with(char::is_alphabetic);
    Ok(parse_number(value)? >> if has_unit { 20 } else { 0 })
}

/// Returns the reason why the parameter has no effect under Patroni, if it has none.
fn why_unused(name: &str, all: &Parameters, version: Option<u32>) -> Option<String> {
    let removed = REMOVED.iter().find(|(it, since)| *it == name && version.unwrap_or(13) >= *since);
    let minimum = MINIMUMS.iter().find(|(it, minimum)| {
        *it == name && parse_amount(name, &all[name]).is_ok_and(|amount| amount < *minimum)
    });
    let is_archiving_off = all.get("archive_mode").is_some_and(|it| parse_bool(it) == Ok(false));
    let of_archiver = ["archive_command", "archive_library", "archive_mode", "archive_timeout"];
    if removed.is_some() {
        Some("PostgreSQL no longer has this parameter, so Patroni leaves it out".to_owned())
    } else if let Some((_, minimum)) = minimum {
        Some(format!("Patroni ignores a value below {minimum}"))
    } else if name == "wal_keep_segments" && all.contains_key("wal_keep_size") {
        Some("wal_keep_size takes precedence".to_owned())
    } else if is_archiving_off && of_archiver.contains(&name) {
        Some("archiving is off, and a declared value would override a later [backup]".to_owned())
    } else {
        None
    }
}

impl ImportedSettings {
    /// Imports `postgresql.parameters` and `postgresql.recovery_conf`.
    pub fn import_parameters(
        &mut self,
        keys: &PatroniSettings,
        target: ImportTarget<'_>,
    ) -> Result<(), String> {
        let mut given = Vec::from_iter(
            keys.iter().filter_map(|(key, it)| Some((key, parameter_name(key)?, it.as_str()?))),
        );
        if given.iter().any(|(key, it, _)| key.starts_with(PARAMETERS) && is_recovery_parameter(it))
        {
            for (key, ..) in given.extract_if(.., |(key, ..)| key.starts_with(RECOVERY_CONF)) {
                let why = "Patroni ignores it, because postgresql.parameters has recovery settings";
                self.add_note(ImportStatus::Needless, key, why);
            }
        }
        let all: Parameters =
            given.iter().map(|(_, name, value)| (name.to_string(), value.to_string())).collect();
        self.import_tls(&all, target);
        let mut to_declare = Vec::new();
        for (key, name, value) in given {
            let mapping = match why_unused(name, &all, target.check.version) {
                Some(why) => Some(KeyMapping::needless(&why)),
                None if TLS_PARAMETERS.contains(&name) => continue,
                None => {
                    self.import_managed(name, &all, target).map_err(|it| format!("{key}: {it}"))?
                }
            };
            match mapping {
                Some(mapping) => self.add_mapping(key, mapping),
                None => to_declare.push((key, name, value)),
            }
        }
        let asked = to_declare.iter().map(|(_, name, it)| (name.to_string(), it.to_string()));
        let rejections = target.check.rejections(&asked.collect());
        if let (Err(why), false) = (&rejections, to_declare.is_empty()) {
            let text = format!("No PostgreSQL has checked the parameters. {why}, and try again.");
            self.add_decision(DecisionTopic::Unchecked, &text);
        }
        for (key, name, value) in to_declare {
            let mapping = self.declare(name, value, rejections.as_ref().ok());
            self.add_mapping(key, mapping);
        }
        self.add_archive_decision(&all);
        Ok(())
    }

    /// Converts a parameter that cannot be declared. Returns `None` for all others.
    fn import_managed(
        &mut self,
        name: &str,
        all: &Parameters,
        target: ImportTarget<'_>,
    ) -> Result<Option<KeyMapping>, String> {
        let value = all[name].as_str();
        let mapping = match name {
            "wal_level" if value.eq_ignore_ascii_case("logical") => {
                set_at_path(&mut self.agent, "postgres.wal_level", "logical");
                KeyMapping::to("postgres.wal_level")
            }
            "max_wal_senders" | "max_replication_slots" => {
                let both = ["max_wal_senders", "max_replication_slots"].map(|it| all.get(it));
                let counts = both.into_iter().flatten().filter_map(|it| parse_number(it).ok());
                let most = counts.fold(DEFAULT_MAX_SENDERS, i64::max);
                set_at_path(&mut self.agent, "postgres.max_senders", most);
                match parse_number(value)? == most {
                    true => KeyMapping::to("postgres.max_senders"),
                    false => KeyMapping::needless("postgres.max_senders allows more"),
                }
            }
            "wal_keep_size" | "wal_keep_segments" => {
                let factor = if name == "wal_keep_size" { 1 } else { SEGMENT_MIB };
                let mib = parse_amount(name, value)?.saturating_mul(factor);
                set_at_path(&mut self.agent, "postgres.wal_keep_mib", mib);
                KeyMapping::to("postgres.wal_keep_mib")
            }
            "restore_command" if !value.is_empty() => {
                set_at_path(&mut self.agent, "postgres.restore_command", value);
                KeyMapping::unchecked("postgres.restore_command")
            }
            "unix_socket_directories" => self.import_socket_dirs(value),
            "synchronous_commit" if parse_bool(value) != Ok(true) => KeyMapping::warning(
                "Regent sets synchronous_commit to on, unless postgresql.conf has remote_apply",
            ),
            _ => {
                let parameters = [(name.to_owned(), value.to_owned())].into();
                let one = ServiceSettings { parameters, ..ServiceSettings::default() };
                let mut problems = one.validate(target.spec);
                problems.extend(one.check_new_unsafe_settings(None, target.spec));
                let Some(it) = problems.first() else { return Ok(None) };
                let fate = match it.problem.code() {
                    Some("parameter_managed") => ImportStatus::Needless,
                    _ => ImportStatus::Unsupported,
                };
                KeyMapping::Not(fate, format!("{}; {}", it.problem, it.fix))
            }
        };
        Ok(Some(mapping))
    }

    fn import_socket_dirs(&mut self, value: &str) -> KeyMapping {
        let dirs = Vec::from_iter(value.split(',').map(|it| it.trim().trim_matches('"')));
        let kept = dirs.iter().find(|it| it.starts_with('/'));
        if let Some(dir) = kept {
            set_at_path(&mut self.agent, "postgres.socket_dir", *dir);
        }
        if kept.is_some() && dirs.len() == 1 {
            return KeyMapping::to("postgres.socket_dir");
        }
        let text = "PostgreSQL will have only the Unix socket in postgres.socket_dir. Change the \
            clients that use another directory of unix_socket_directories.";
        self.add_decision(DecisionTopic::Socket, text);
        KeyMapping::warning("postgres.socket_dir is one directory, with an absolute path")
    }

    /// Adds a parameter to the declaration unless PostgreSQL rejects it. `rejections` is `None` if
    /// no PostgreSQL was asked.
    fn declare(&mut self, name: &str, value: &str, rejections: Option<&Parameters>) -> KeyMapping {
        let is_secret = may_hold_secret(name, value);
        let rejection = rejections.and_then(|all| all.get(name));
        let unsupported = |why: &str| KeyMapping::Not(ImportStatus::Unsupported, why.to_owned());
        match rejection {
            Some(why) if why.starts_with("unrecognized configuration parameter") => {
                return unsupported("PostgreSQL does not know this parameter");
            }
            // PostgreSQL's message is not shown, because it quotes the value.
            Some(_) if !is_host_dependent(name) => {
                return unsupported("PostgreSQL rejects the value");
            }
            _ if is_secret && value.contains(char::is_control) => {
                return unsupported("a secret file cannot hold a tab or another control character");
            }
            _ => {}
        }
        let mut place = PLACE.to_owned();
        let mut declared = value.to_owned();
        if is_secret {
            self.secrets.insert(name.to_owned(), declared);
            declared = format!("${{secret:{name}}}");
            place += &format!(", with the value in each host's file secrets/{name}");
        }
        self.parameters.insert(name.to_owned(), declared.into());
        // Without the extension's library, PostgreSQL accepts every name that contains a dot.
        let doubt = match rejections {
            None => "no PostgreSQL has checked it",
            Some(_) if name.contains('.') => "only its extension can check it",
            Some(_) if rejection.is_some() => {
                "this machine rejects the value, but the hosts may not"
            }
            Some(_) => return KeyMapping::To(place),
        };
        KeyMapping::Not(ImportStatus::Unchecked, format!("{place}; {doubt}"))
    }

    fn add_archive_decision(&mut self, all: &Parameters) {
        let declared = |name: &str| all.get(name).filter(|_| self.parameters.contains_key(name));
        let has_library = declared("archive_library").is_some_and(|it| !it.is_empty());
        let text = match declared("archive_command") {
            None if !has_library => return,
            Some(command) if !has_library && is_archive_placeholder(command) => {
                "Your archive_command stores no WAL. To get backups, add [backup] \
                 (docs/backups.md), which replaces that command."
            }
            _ => {
                "Your WAL archiving continues, and takes precedence over [backup]. If you add \
                 [backup], give it the same repository (docs/backups.md)."
            }
        };
        self.add_decision(DecisionTopic::Archive, text);
    }
}
