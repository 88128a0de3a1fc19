//! Implements `regent deploy --patroni`, which imports a Patroni cluster's settings into the
//! service declaration and the agents' configuration files. `yaml` parses the Patroni files,
//! `keys` and `parameters` map each key to its Regent equivalent, `check` asks PostgreSQL about the
//! parameters, and `report` shows the result.

mod check;
mod keys;
mod parameters;
mod report;
#[cfg(test)]
mod tests;
mod tls;
mod values;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use regent_core::spec::ServiceSpec;
use toml::Table;

use self::check::ParameterCheck;
use self::keys::{ImportTarget, ImportedSettings};
use self::report::{DecisionTopic, ImportDecision};
pub use self::report::{ImportNote, ImportStatus};
use self::values::{parse_listen_address, set_at_path, string_value};
use self::yaml::PatroniSettings;
use super::host::{DeployHost, DeployedService};
use crate::error::{CliError, CliResult};

/// PostgreSQL parameters that Patroni reads only from its dynamic configuration, because all hosts
/// need the same values.
const DYNAMIC_ONLY: [&str; 11] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "track_commit_timestamp",
    "wal_keep_segments",
    "wal_keep_size",
    "wal_level",
    "wal_log_hints",
];
/// Host-specific keys, which a host without its own Patroni file does not inherit from another
/// host's file.
const HOST_SPECIFIC_KEYS: [&str; 6] = [
    "name",
    "tags.",
    "restapi.connect_address",
    "postgresql.connect_address",
    "postgresql.parameters.recovery_min_apply_delay",
    "postgresql.recovery_conf.recovery_min_apply_delay",
];

/// The parsed Patroni configuration files.
#[derive(Default)]
pub struct PatroniFiles {
    /// The output of `patronictl show-config`.
    dynamic: Option<PatroniSettings>,
    host_files: Vec<(PathBuf, PatroniSettings)>,
    /// The programs that check the parameters, if the user has chosen them.
    postgres_bin: Option<PathBuf>,
}

/// The result of importing a Patroni configuration.
#[cfg_attr(test, derive(Debug))]
pub struct PatroniImport {
    /// The service declaration, as TOML.
    pub declaration: String,
    /// The settings of each host, keyed by its name.
    hosts: BTreeMap<String, ImportedSettings>,
    pub notes: BTreeSet<ImportNote>,
    /// What the user must decide before the migration, with the most important first.
    pub decisions: BTreeSet<ImportDecision>,
}

fn import_error(why: String) -> CliError {
    CliError::usage("cannot import the Patroni configuration").with_cause_text(why)
}

impl PatroniFiles {
    pub fn read(paths: &[PathBuf], postgres_bin: Option<PathBuf>) -> CliResult<Self> {
        let mut files = Self { postgres_bin, ..Self::default() };
        for path in paths {
            let text = regent_rpc::text::read(path).map_err(|error| error.to_string());
            let keys = text.and_then(|text| yaml::read(&text));
            let keys = keys.map_err(|why| import_error(format!("{}: {why}", path.display())))?;
            if ["scope", "name", "postgresql.data_dir"].iter().any(|key| keys.contains_key(*key)) {
                files.host_files.push((path.clone(), keys));
            } else if files.dynamic.replace(keys).is_some() {
                return Err(import_error(format!(
                    "{} is a second file without `scope`; such a file is read as the output of \
                     `patronictl show-config`, so pass only one",
                    path.display()
                )));
            }
        }
        Ok(files)
    }

    /// Returns the value of `key` in the hosts' files, or `None` if none sets it. Fails if the
    /// files disagree.
    pub fn common_value(&self, key: &str) -> CliResult<Option<&str>> {
        match Vec::from_iter(BTreeSet::from_iter(
            self.host_files.iter().filter_map(|it| string_value(&it.1, key)),
        ))[..]
        {
            [] => Ok(None),
            [one] => Ok(Some(one)),
            _ => Err(import_error(format!(
                "{key} differs between the files; choose the value with --service (for scope) \
                 or --data-dir"
            ))),
        }
    }

    /// Returns the port in `postgresql.listen`, or `None` if no file sets that key. Fails if
    /// the files disagree.
    pub fn port(&self) -> CliResult<Option<u16>> {
        let all = self.host_files.iter().filter_map(|it| string_value(&it.1, "postgresql.listen"));
        let ports: Result<BTreeSet<_>, _> =
            all.map(|it| Ok(parse_listen_address(it, 5432)?.1)).collect();
        let mut ports =
            ports.map_err(|why: String| import_error(format!("postgresql.listen: {why}")))?;
        let port = ports.pop_first();
        if !ports.is_empty() {
            return Err(import_error(
                "the hosts listen on different ports; choose one with --port".to_owned(),
            ));
        }
        Ok(port)
    }

    /// Returns the effective Patroni settings of a host, and the keys in its local file that
    /// Patroni ignores.
    fn effective_settings(&self, own: Option<&PatroniSettings>) -> (PatroniSettings, Vec<String>) {
        let shared = self.host_files.first().into_iter().flat_map(|it| it.1.clone());
        let shared = shared.filter(|(key, _)| {
            !HOST_SPECIFIC_KEYS.iter().any(|it| key.starts_with(it) && key != "namespace")
        });
        let mut local = own.cloned().unwrap_or_else(|| shared.collect());
        let mut keys = self.dynamic.clone().unwrap_or_else(|| {
            let first = local.iter().filter_map(|(key, it)| {
                Some((key.strip_prefix("bootstrap.dcs.")?.to_owned(), it.clone()))
            });
            let first = first.collect();
            local.retain(|key, _| !key.starts_with("bootstrap.dcs."));
            first
        });
        let is_ignored = |key: &str| match key.strip_prefix("postgresql.parameters.") {
            Some(name) => DYNAMIC_ONLY.contains(&name),
            None => {
                key.starts_with("synchronous_")
                    || ["failsafe_mode", "maximum_lag_on_failover"].contains(&key)
            }
        };
        let (ignored, counted): (PatroniSettings, PatroniSettings) =
            local.into_iter().partition(|(key, _)| is_ignored(key));
        keys.extend(counted);
        (keys, ignored.into_keys().collect())
    }

    /// Converts the Patroni settings for `service`. `usual` is the declaration that `deploy` writes
    /// without an import, and `spec` is its parsed service.
    pub fn import(
        &self,
        service: &DeployedService,
        usual: &str,
        spec: &ServiceSpec,
    ) -> CliResult<PatroniImport> {
        let hosts = &service.hosts;
        let is_of = |keys: &PatroniSettings, host: &DeployHost| {
            let address = string_value(keys, "postgresql.connect_address")
                .and_then(|it| parse_listen_address(it, 0).ok());
            string_value(keys, "name") == Some(&host.name)
                || address.is_some_and(|(it, _)| keys::is_address_of(it, host))
        };
        if let Some((path, _)) =
            self.host_files.iter().find(|it| !hosts.iter().any(|host| is_of(&it.1, host)))
        {
            return Err(import_error(format!(
                "{} matches no listed host, neither by `name` nor by `connect_address`",
                path.display()
            )));
        }
        let files = self.host_files.iter().map(|it| &it.1).chain(&self.dynamic);
        let check =
            ParameterCheck::find(self.postgres_bin.as_deref(), files).map_err(import_error)?;
        let mut all = Vec::new();
        for host in hosts {
            let own = self.host_files.iter().map(|it| &it.1).find(|keys| is_of(keys, host));
            let (keys, ignored) = self.effective_settings(own);
            let target = ImportTarget { service, spec, host, check: &check };
            let mut one = ImportedSettings::from_patroni(&keys, target).map_err(import_error)?;
            for key in ignored {
                one.add_note(
                    ImportStatus::Needless,
                    &key,
                    "Patroni ignores this key in a host's local file",
                );
            }
            if own.is_none() {
                let name = &host.name;
                let why = format!("no Patroni file was given for {name}, so its tags are unknown");
                one.add_note(ImportStatus::Warning, "tags", &why);
                let text = format!("The tags of {name} are unknown. Also pass its Patroni file.");
                one.add_decision(DecisionTopic::MissingFile, &text);
            }
            if self.dynamic.is_none() {
                let why = "these settings may be out of date; also pass the output of `patronictl \
                     show-config`";
                one.add_note(ImportStatus::Warning, "bootstrap.dcs", why);
                let text = "The settings in bootstrap.dcs may be out of date. Also pass the output \
                    of `patronictl show-config`.";
                one.add_decision(DecisionTopic::MissingFile, text);
            }
            all.push(one);
        }
        let declaration = merge_declaration(usual, hosts, &all).map_err(import_error)?;
        let notes = all.iter().flat_map(|one| one.notes.clone()).collect();
        let mut decisions: BTreeSet<_> = all.iter().flat_map(|one| one.decisions.clone()).collect();
        decisions.extend(report::decisions_about_notes(&notes));
        let hosts = hosts.iter().map(|host| host.name.clone()).zip(all).collect();
        Ok(PatroniImport { declaration, hosts, notes, decisions })
    }
}

/// Merges the imported settings into the service declaration. A PostgreSQL parameter with the same
/// value on all hosts is set for the service, and any other is set per instance.
fn merge_declaration(
    usual: &str,
    hosts: &[DeployHost],
    all: &[ImportedSettings],
) -> Result<String, String> {
    let mut service: Table = usual.parse().map_err(|error| format!("{error}"))?;
    let mut shared = all.first().map(|one| one.parameters.clone()).unwrap_or_default();
    shared.retain(|name, value| all.iter().all(|one| one.parameters.get(name) == Some(value)));
    let mut weights = Table::new();
    for (at, (host, one)) in hosts.iter().zip(all).enumerate() {
        merge(&mut service, one.service.clone());
        let (mut instance, mut own) = (one.instance.clone(), one.parameters.clone());
        own.retain(|name, _| !shared.contains_key(name));
        instance.extend((!own.is_empty()).then(|| ("parameters".to_owned(), own.into())));
        service["instances"][at]
            .as_table_mut()
            .into_iter()
            .for_each(|it| merge(it, instance.clone()));
        weights.extend(one.is_excluded_from_reads.then(|| (host.name.clone(), 0.into())));
    }
    for (place, table) in [("postgresql.parameters", shared), ("policy.read_weights", weights)] {
        if !table.is_empty() {
            set_at_path(&mut service, place, table);
        }
    }
    Ok(service.to_string())
}

fn merge(table: &mut Table, more: Table) {
    for (key, value) in more {
        match (table.get_mut(&key), value) {
            (Some(toml::Value::Table(inner)), toml::Value::Table(more)) => merge(inner, more),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

impl PatroniImport {
    /// Merges a host's imported settings into `usual`, the agent configuration that `deploy` writes
    /// without an import.
    pub fn agent_config(&self, host: &DeployHost, usual: &str) -> CliResult<String> {
        let mut file: Table = usual.parse().map_err(|error| import_error(format!("{error}")))?;
        set_at_path(&mut file, "http.patroni_metrics", true);
        if let Some(own) = self.hosts.get(&host.name) {
            merge(&mut file, own.agent.clone());
            if own.keeps_own_tls
                && let Some(postgres) = file["postgres"].as_table_mut()
            {
                postgres.remove("tls");
            }
        }
        Ok(file.to_string())
    }

    /// Renders the decisions, and refers to `file`, which contains the details.
    pub fn summary(&self, file: &Path) -> String {
        report::summary(&self.decisions, file)
    }

    pub fn details(&self) -> String {
        report::details(&self.decisions, &self.notes)
    }

    /// Returns the name and contents of each secret file that the declaration needs on `host`.
    pub fn secrets(&self, host: &DeployHost) -> impl Iterator<Item = (&String, &String)> {
        self.hosts.get(&host.name).into_iter().flat_map(|own| &own.secrets)
    }
}
