//! `regent deploy --patroni`: the files of a Patroni cluster become additions to the declaration and to the
//! agents' files. [`yaml`] reads them, and [`keys`] has the place of each key.

mod keys;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use regent_core::spec::ServiceSpec;
use toml::Table;

use self::keys::{Carried, set, text};
pub use self::keys::{Fate, Note};
use self::yaml::Keys;
use super::host::Host;
use crate::error::{CliError, Outcome};

/// Patroni takes these only from the dynamic configuration, because all hosts need the same values.
const DYNAMIC_ONLY: [&str; 10] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "track_commit_timestamp",
    "wal_keep_size",
    "wal_level",
    "wal_log_hints",
];
/// A host without a file of its own does not get these from that of another host.
const OWN: [&str; 4] = ["name", "tags.", "restapi.connect_address", "postgresql.connect_address"];

/// The files as they were read.
#[derive(Default)]
pub struct Files {
    /// The output of `patronictl show-config`.
    dynamic: Option<Keys>,
    locals: Vec<(PathBuf, Keys)>,
}

/// The result of an import.
pub struct Import {
    /// The text of the declaration.
    pub declaration: String,
    /// The additions to each agent's file, by the name of its host.
    agents: BTreeMap<String, Table>,
    pub notes: BTreeSet<Note>,
}

fn refused(why: String) -> CliError {
    CliError::usage("cannot import the Patroni configuration").because(why)
}

impl Files {
    pub fn read(paths: &[PathBuf]) -> Outcome<Self> {
        let mut files = Self::default();
        for path in paths {
            let text = regent_rpc::text::read(path).map_err(|error| error.to_string());
            let keys = text.and_then(|text| yaml::read(&text));
            let keys = keys.map_err(|why| refused(format!("{}: {why}", path.display())))?;
            if ["scope", "name", "postgresql.data_dir"].iter().any(|key| keys.contains_key(*key)) {
                files.locals.push((path.clone(), keys));
            } else if files.dynamic.replace(keys).is_some() {
                return Err(refused(format!(
                    "{} is a second file without `scope`; such a file is read as the output of \
                     `patronictl show-config`, so pass only one",
                    path.display()
                )));
            }
        }
        Ok(files)
    }

    /// The value that the files of the hosts agree on.
    pub fn common(&self, key: &str) -> Outcome<Option<&str>> {
        match Vec::from_iter(BTreeSet::from_iter(
            self.locals.iter().filter_map(|it| text(&it.1, key)),
        ))[..]
        {
            [] => Ok(None),
            [one] => Ok(Some(one)),
            _ => Err(refused(format!(
                "{key} differs between the files; choose the value with --service (for scope) \
                 or --data-dir"
            ))),
        }
    }

    /// PostgreSQL's port.
    pub fn port(&self) -> Outcome<Option<u16>> {
        let all = self.locals.iter().filter_map(|it| text(&it.1, "postgresql.listen"));
        let ports: Result<BTreeSet<_>, _> = all.map(|it| Ok(keys::listen(it, 5432)?.1)).collect();
        let mut ports =
            ports.map_err(|why: String| refused(format!("postgresql.listen: {why}")))?;
        let port = ports.pop_first();
        if !ports.is_empty() {
            return Err(refused(
                "the hosts listen on different ports; choose one with --port".to_owned(),
            ));
        }
        Ok(port)
    }

    /// The keys in force on a host, and those of its file that Patroni ignores.
    fn in_force(&self, own: Option<&Keys>) -> (Keys, Vec<String>) {
        let shared = self.locals.first().into_iter().flat_map(|it| it.1.clone());
        let shared = shared
            .filter(|(key, _)| !OWN.iter().any(|it| key.starts_with(it) && key != "namespace"));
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
        let (ignored, counted): (Keys, Keys) =
            local.into_iter().partition(|(key, _)| is_ignored(key));
        keys.extend(counted);
        (keys, ignored.into_keys().collect())
    }

    /// `usual` is the declaration that `deploy` writes without an import, and `spec` its service.
    pub fn import(&self, hosts: &[Host], usual: &str, spec: &ServiceSpec) -> Outcome<Import> {
        let is_of = |keys: &Keys, host: &Host| {
            let address =
                text(keys, "postgresql.connect_address").and_then(|it| keys::listen(it, 0).ok());
            text(keys, "name") == Some(&host.name)
                || address.is_some_and(|(it, _)| {
                    it == host.name || it.trim_matches(['[', ']']).parse() == Ok(host.ip)
                })
        };
        if let Some((path, _)) =
            self.locals.iter().find(|it| !hosts.iter().any(|host| is_of(&it.1, host)))
        {
            return Err(refused(format!(
                "{} matches no listed host, neither by `name` nor by `connect_address`",
                path.display()
            )));
        }
        let mut all = Vec::new();
        for host in hosts {
            let own = self.locals.iter().map(|it| &it.1).find(|keys| is_of(keys, host));
            let (keys, ignored) = self.in_force(own);
            let mut one = Carried::of(&keys, spec, host.ip).map_err(refused)?;
            for key in ignored {
                one.note(Fate::Needless, &key, "Patroni ignores this key in a host's local file");
            }
            if own.is_none() {
                one.note(
                    Fate::Warning,
                    "tags",
                    &format!(
                        "no Patroni file was given for {}, so its tags are unknown",
                        host.name
                    ),
                );
            }
            if self.dynamic.is_none() {
                let why = "these settings may be out of date; also pass the output of `patronictl \
                     show-config`";
                one.note(Fate::Warning, "bootstrap.dcs", why);
            }
            all.push(one);
        }
        let declaration = declaration(usual, hosts, &all).map_err(refused)?;
        let notes = all.iter().flat_map(|one| one.notes.clone()).collect();
        let agents =
            hosts.iter().zip(all).map(|(host, one)| (host.name.clone(), one.agent)).collect();
        Ok(Import { declaration, agents, notes })
    }
}

/// A parameter with one value on all hosts belongs to the service, and any other to its instance.
fn declaration(usual: &str, hosts: &[Host], all: &[Carried]) -> Result<String, String> {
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
        weights.extend(one.takes_no_reads.then(|| (host.name.clone(), 0.into())));
    }
    for (place, table) in [("postgresql.parameters", shared), ("policy.read_weights", weights)] {
        if !table.is_empty() {
            set(&mut service, place, table);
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

impl Import {
    /// The file of a host's agent, from the one that `deploy` writes without an import.
    pub fn agent(&self, host: &Host, usual: &str) -> Outcome<String> {
        let mut file: Table = usual.parse().map_err(|error| refused(format!("{error}")))?;
        set(&mut file, "http.patroni_metrics", true);
        merge(&mut file, self.agents.get(&host.name).cloned().unwrap_or_default());
        Ok(file.to_string())
    }

    /// Each key with its fate, the warnings last.
    pub fn report(&self) -> String {
        let mut table =
            crate::render::table::Table::new(["Patroni key", "result", "in Regent"]).fitted();
        for Note { fate, key, text } in &self.notes {
            let fate = match fate {
                Fate::Carried => "carried over",
                Fate::Needless => "not needed",
                Fate::Unsupported => "UNSUPPORTED",
                Fate::Warning => "WARNING",
            };
            table.row([key.clone(), fate.to_owned(), text.clone()]);
        }
        table.to_string()
    }
}
