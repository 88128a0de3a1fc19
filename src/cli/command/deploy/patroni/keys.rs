//! Maps each Patroni configuration key to its Regent equivalent. The resulting notes never include
//! a value from the file, because it could be a password.

use std::collections::BTreeSet;

use regent_core::spec::{ServiceSettings, ServiceSpec};
use serde_json::Value;
use toml::Table;

use super::yaml::PatroniSettings;

/// How a Patroni key was handled by the import. The variants are in report order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportStatus {
    Carried,
    Needless,
    Unsupported,
    /// Regent gives a different guarantee than Patroni did.
    Warning,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct ImportNote {
    pub fate: ImportStatus,
    pub key: String,
    pub text: String,
}

/// The settings imported from one host's Patroni configuration, for its agent and for the service
/// declaration.
#[derive(Debug, Default)]
pub struct ImportedSettings {
    pub service: Table,
    pub instance: Table,
    pub parameters: Table,
    pub agent: Table,
    pub is_excluded_from_reads: bool,
    pub notes: BTreeSet<ImportNote>,
}

/// Patroni keys and sections that are not imported, each with its status and explanation. The first
/// match applies.
#[rustfmt::skip]
const UNMAPPED_KEYS: &[(&[&str], ImportStatus, &str)] = &[
    (&["etcd", "etcd3", "consul", "zookeeper", "exhibitor", "kubernetes", "raft", "namespace"],
        ImportStatus::Needless, "the coordinators replace the DCS"),
    (&["ttl", "loop_wait", "retry_timeout"], ImportStatus::Needless,
        "agents report changes immediately; see policy.ttl_ms and policy.detection for timeouts"),
    (&["bootstrap"], ImportStatus::Needless, "the database is already initialized"),
    (&["log"], ImportStatus::Needless, "the agent logs to the systemd journal"),
    (&["ctl", "restapi.authentication", "restapi.allowlist", "restapi.allowlist_include_members"],
        ImportStatus::Needless,
        "the agent's HTTP port is read-only, and commands authenticate with certificates"),
    (&["postgresql.authentication", "postgresql.pgpass", "postgresql.use_unix_socket",
        "postgresql.use_unix_socket_repl"], ImportStatus::Needless,
        "`regent agent adopt` creates Regent's own roles"),
    (&["postgresql.use_pg_rewind", "postgresql.use_slots",
        "postgresql.remove_data_directory_on_rewind_failure",
        "postgresql.remove_data_directory_on_diverged_timelines", "check_timeline", "member_slots_ttl",
        "ignore_slots", "max_timelines_history"],
        ImportStatus::Needless, "Regent always rewinds or clones a diverged instance, and keeps only its \
            own replication slots"),
    (&["postgresql.connect_address", "postgresql.config_dir"], ImportStatus::Needless,
        "the address comes from the host list, and `regent agent adopt` finds the files"),
    (&["restapi.cafile", "restapi.verify_client"], ImportStatus::Warning,
        "the agent's HTTP port is read-only, and does not require a client certificate"),
    (&["restapi.keyfile_password"], ImportStatus::Unsupported, "decrypt the key with `openssl pkey`"),
    (&["postgresql.callbacks"], ImportStatus::Unsupported,
        "use the agent's hooks.role instead, which takes different arguments"),
    (&["postgresql.pre_promote"], ImportStatus::Unsupported,
        "the coordinators' hooks.fence is similar, but runs only if Regent cannot prove that \
         the old primary is fenced"),
    (&["postgresql.create_replica_methods", "postgresql.basebackup", "postgresql.pgbackrest"],
        ImportStatus::Unsupported, "Regent clones with pg_basebackup"),
    (&["watchdog"], ImportStatus::Unsupported,
        "Regent has its own watchdog process (the fencer), which kills the primary; to add a \
         watchdog device, use [watchdog] in the agent's configuration"),
    (&["slots"], ImportStatus::Unsupported,
        "physical slots do not survive a failover; for logical slots, see docs/postgres-replication.md"),
    (&["standby_cluster"], ImportStatus::Unsupported,
        "a standby cluster cannot be adopted; declare a new service that replicates from the same \
         external primary (docs/follow.md)"),
    (&["tags.replicatefrom", "tags.nostream"], ImportStatus::Unsupported,
        "every standby streams directly from the primary"),
    (&["primary_start_timeout", "master_start_timeout", "primary_stop_timeout", "master_stop_timeout"],
        ImportStatus::Unsupported,
        "Regent always fails over after a crash of the primary, if a failover is possible"),
    (&["pause"], ImportStatus::Unsupported, "the service starts unpaused; see `regent pause`"),
];

pub fn string_value<'k>(keys: &'k PatroniSettings, key: &str) -> Option<&'k str> {
    keys.get(key)?.as_str()
}

fn parse_bool(value: &str) -> Result<bool, String> {
    match value.to_lowercase().as_str() {
        "on" | "true" | "yes" | "1" | "quorum" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("use true or false".to_owned()),
    }
}

/// Parses an integer, or a size in bytes with a PostgreSQL unit such as `MB`.
fn parse_number(value: &str) -> Result<i64, String> {
    let digits = value.trim_end_matches(char::is_alphabetic);
    let power = ["B", "kB", "MB", "GB", "TB"].iter().position(|it| *it == &value[digits.len()..]);
    let factor = power.or((digits == value).then_some(0)).map(|power| 1_i64 << (10 * power));
    let both = digits.trim().replace('_', "").parse::<i64>().ok().zip(factor);
    both.and_then(|(count, factor)| count.checked_mul(factor))
        .ok_or("use a whole number".to_owned())
}

/// Splits a Patroni `listen` value into its hosts and its port, which defaults to `usual`.
pub fn parse_listen_address(value: &str, usual: u16) -> Result<(&str, u16), String> {
    match value.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((hosts, port)) => Ok((hosts, port.parse().map_err(|_| "use host:port")?)),
        None => Ok((value, usual)),
    }
}

pub fn set_at_path(table: &mut Table, path: &str, value: impl Into<toml::Value>) {
    match path.split_once('.') {
        None => drop(table.insert(path.to_owned(), value.into())),
        Some((key, rest)) => {
            if let toml::Value::Table(inner) = table.entry(key).or_insert(Table::new().into()) {
                set_at_path(inner, rest, value);
            }
        }
    }
}

impl ImportedSettings {
    /// Converts `keys`, the effective Patroni settings of the host at `ip`.
    pub fn from_patroni(
        keys: &PatroniSettings,
        spec: &ServiceSpec,
        ip: std::net::IpAddr,
    ) -> Result<Self, String> {
        let mut all = Self::default();
        let is_on = |key| {
            string_value(keys, key)
                .map_or(Ok(false), parse_bool)
                .map_err(|why| format!("{key}: {why}"))
        };
        let is_sync = is_on("synchronous_mode")?;
        all.import_replication_mode(
            is_sync,
            is_on("synchronous_mode_strict")?,
            is_on("failsafe_mode")?,
        );
        for (key, value) in keys {
            let is_inside = |it: &&str| {
                key.strip_prefix(it).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            if key == "tags.nostream" && value.as_str().map(parse_bool) == Some(Ok(false)) {
                all.add_note(
                    ImportStatus::Needless,
                    key,
                    "every standby uses streaming replication",
                );
                continue;
            }
            if let Some((_, fate, why)) =
                UNMAPPED_KEYS.iter().find(|(all, ..)| all.iter().any(is_inside))
            {
                all.add_note(*fate, key, why);
                continue;
            }
            let taken = match value {
                Value::Array(lines) => all.import_list(key, lines),
                other => {
                    all.import_scalar(key, other.as_str().unwrap_or_default(), (spec, ip, is_sync))
                }
            };
            match taken.map_err(|why| format!("{key}: {why}"))? {
                KeyMapping::To(place) => all.add_note(ImportStatus::Carried, key, &place),
                KeyMapping::Not(fate, why) => all.add_note(fate, key, &why),
            }
        }
        if !keys.contains_key("postgresql.pg_hba") {
            let why = "the Patroni files contain no pg_hba rules; copy the rules from pg_hba.conf \
                 into postgres.client_hba";
            all.add_note(ImportStatus::Warning, "postgresql.pg_hba", why);
        }
        Ok(all)
    }

    pub fn add_note(&mut self, fate: ImportStatus, key: &str, text: &str) {
        self.notes.insert(ImportNote { fate, key: key.to_owned(), text: text.to_owned() });
    }

    fn import_replication_mode(&mut self, is_sync: bool, is_strict: bool, is_failsafe: bool) {
        if !is_sync {
            set_at_path(&mut self.service, "policy.mode", "lease");
            let why = "replication is asynchronous, so a failover can lose the commits of about \
                the last policy.ttl_ms (see policy.loss_bound); mode = \"quorum\" loses none";
            self.add_note(ImportStatus::Warning, "synchronous_mode", why);
        } else if !is_strict {
            set_at_path(&mut self.service, "policy.on_too_few_sync", "degrade");
            let why = "if no standby is available, commits continue unreplicated, and a failover \
                 then needs approval";
            self.add_note(ImportStatus::Warning, "synchronous_mode_strict", why);
        }
        if !is_failsafe {
            self.add_note(
                ImportStatus::Warning,
                "failsafe_mode",
                "the primary will keep running when the coordinators are unreachable, as long \
                 as its standbys respond",
            );
        }
    }

    fn import_list(&mut self, key: &str, lines: &[Value]) -> Result<KeyMapping, String> {
        let (table, place) = match key {
            "postgresql.pg_hba" => (&mut self.agent, "postgres.client_hba"),
            "postgresql.pg_ident" => (&mut self.service, "postgresql.ident"),
            _ => return Ok(KeyMapping::unknown()),
        };
        let lines: Option<Vec<_>> =
            lines.iter().filter(|it| !it.is_null()).map(Value::as_str).collect();
        set_at_path(table, place, lines.ok_or("an entry is not a string; put it in quotes")?);
        Ok(KeyMapping::To(place.to_owned()))
    }

    fn import_scalar(
        &mut self,
        key: &str,
        value: &str,
        (spec, ip, is_sync): (&ServiceSpec, std::net::IpAddr, bool),
    ) -> Result<KeyMapping, String> {
        if let Some(name) = key.strip_prefix("postgresql.parameters.") {
            return self.import_parameter(&name.to_lowercase(), value, spec);
        }
        if let Some(name) = key.strip_prefix("tags.") {
            return self.import_tag(name, value);
        }
        let (table, place, value): (_, _, toml::Value) = match key {
            "scope" => return Ok(KeyMapping::to("name")),
            "name" => return Ok(KeyMapping::to("the instance is named after its host")),
            "synchronous_mode" => return Ok(KeyMapping::to("policy.mode")),
            "failsafe_mode" => return Ok(KeyMapping::to("policy.on_coordinator_loss")),
            "postgresql.data_dir" => return Ok(KeyMapping::to("postgres.data_dir")),
            "postgresql.pg_hba" | "postgresql.pg_ident" => {
                return Err("use a list of lines".to_owned());
            }
            "synchronous_mode_strict" | "synchronous_node_count" | "maximum_lag_on_syncnode"
                if !is_sync =>
            {
                return Ok(KeyMapping::Not(
                    ImportStatus::Needless,
                    "replication is asynchronous".to_owned(),
                ));
            }
            "maximum_lag_on_failover" | "maximum_lag_on_syncnode" if is_sync => {
                return Ok(KeyMapping::Not(
                    ImportStatus::Needless,
                    "with quorum commit, a failover loses no acknowledged commit".to_owned(),
                ));
            }
            "synchronous_mode_strict" => return Ok(KeyMapping::to("policy.on_too_few_sync")),
            "synchronous_node_count" => {
                let most = spec.instances.len() as i64 - 1;
                (
                    &mut self.service,
                    "policy.sync_standbys",
                    parse_number(value)?.clamp(1, most.max(1)).into(),
                )
            }
            "maximum_lag_on_failover" => {
                let why = "a failover waits for approval if the standby's lag plus the WAL of one \
                    lease period (policy.ttl_ms) exceeds this limit";
                self.add_note(ImportStatus::Warning, key, why);
                (&mut self.service, "policy.loss_bound.max_bytes", parse_number(value)?.into())
            }
            "postgresql.listen" => {
                let hosts = parse_listen_address(value, 5432)?.0.split(',').map(str::trim);
                let others =
                    Vec::from_iter(hosts.filter(|it| !["127.0.0.1", "localhost"].contains(it)));
                // Listen on all addresses if there are several, because one may be a virtual IP
                // that is not always assigned.
                if !matches!(others[..], ["0.0.0.0" | "*" | "[::]"] | [_, _, ..]) {
                    return Ok(KeyMapping::to("postgres.port"));
                }
                if others.len() > 1 {
                    self.add_note(
                        ImportStatus::Warning,
                        key,
                        "PostgreSQL will listen on all addresses of the host",
                    );
                }
                (&mut self.agent, "postgres.listen_host", "*".into())
            }
            "restapi.listen" => {
                let (host, port) = parse_listen_address(value, 8008)?;
                let ip = if ["0.0.0.0", "*", ""].contains(&host) { [0; 4].into() } else { ip };
                (
                    &mut self.agent,
                    "http.address",
                    std::net::SocketAddr::new(ip, port).to_string().into(),
                )
            }
            "restapi.connect_address" => (&mut self.agent, "http.advertise", value.into()),
            "restapi.certfile" => {
                // Unless `restapi.keyfile` is set, the private key is in the certificate file.
                set_at_path(&mut self.agent, "http.tls.key", value);
                self.add_note(ImportStatus::Warning, key, "the HTTP port also works without TLS");
                (&mut self.agent, "http.tls.cert", value.into())
            }
            "restapi.keyfile" => (&mut self.agent, "http.tls.key", value.into()),
            "postgresql.bin_dir" if value.is_empty() => {
                return Ok(KeyMapping::to("postgres.bin_dir"));
            }
            "postgresql.bin_dir" => (&mut self.agent, "postgres.bin_dir", value.into()),
            "postgresql.recovery_conf.restore_command" => {
                (&mut self.agent, "postgres.restore_command", value.into())
            }
            _ => return Ok(KeyMapping::unknown()),
        };
        set_at_path(table, place, value);
        Ok(KeyMapping::to(place))
    }

    fn import_tag(&mut self, name: &str, value: &str) -> Result<KeyMapping, String> {
        let (place, value): (_, toml::Value) = match name {
            "noloadbalance" => {
                self.is_excluded_from_reads = parse_bool(value)?;
                return Ok(KeyMapping::to("policy.read_weights"));
            }
            // `nofailover` is processed after `failover_priority`, and so overrides it as in
            // Patroni.
            "nofailover" if parse_bool(value)? => ("priority", 0.into()),
            "nofailover" => return Ok(KeyMapping::to("instances.priority")),
            // Scale by 100, because the default priority is 1 in Patroni and 100 in Regent.
            "failover_priority" => {
                ("priority", parse_number(value)?.max(0).saturating_mul(100).into())
            }
            "nosync" => ("never_sync", parse_bool(value)?.into()),
            "clonefrom" => ("clone_source", parse_bool(value)?.into()),
            "sync_priority" if parse_number(value)? <= 0 => ("never_sync", true.into()),
            "sync_priority" => {
                return Ok(KeyMapping::Not(
                    ImportStatus::Needless,
                    "Regent uses quorum commit".to_owned(),
                ));
            }
            "region" | "zone" | "host" => {
                return Ok(KeyMapping::Not(
                    ImportStatus::Needless,
                    "taken from the host list instead".to_owned(),
                ));
            }
            _ => {
                set_at_path(
                    &mut self.agent,
                    &format!("http.tags.{}", name.replace('.', "_")),
                    value,
                );
                return Ok(KeyMapping::to("http.tags"));
            }
        };
        self.instance.insert(place.to_owned(), value);
        Ok(KeyMapping::To(format!("instances.{place}")))
    }

    fn import_parameter(
        &mut self,
        name: &str,
        value: &str,
        spec: &ServiceSpec,
    ) -> Result<KeyMapping, String> {
        let (place, value): (_, toml::Value) = match name {
            "wal_level" if value == "logical" => ("postgres.wal_level", value.into()),
            "max_wal_senders" | "max_replication_slots" => {
                let known =
                    self.agent.get("postgres").and_then(|it| it.get("max_senders")?.as_integer());
                ("postgres.max_senders", parse_number(value)?.max(known.unwrap_or(20)).into())
            }
            "wal_keep_size" => {
                let is_bare = value.ends_with(|c: char| c.is_ascii_digit());
                (
                    "postgres.wal_keep_mib",
                    (parse_number(value)? >> if is_bare { 0 } else { 20 }).into(),
                )
            }
            "unix_socket_directories" if value.starts_with('/') => {
                ("postgres.socket_dir", value.split(',').next().unwrap_or_default().into())
            }
            "ssl" | "ssl_cert_file" | "ssl_key_file" => {
                let why = "PostgreSQL uses the agent's certificate, unless you set your own in \
                     [postgres.tls]";
                return Ok(KeyMapping::Not(ImportStatus::Warning, why.to_owned()));
            }
            "synchronous_commit"
                if !["on", "true", "yes"].contains(&value.to_lowercase().as_str()) =>
            {
                let why = "Regent sets synchronous_commit to on, unless postgresql.conf has \
                    remote_apply";
                return Ok(KeyMapping::Not(ImportStatus::Warning, why.to_owned()));
            }
            _ => {
                let one = ServiceSettings {
                    parameters: [(name.to_owned(), value.to_owned())].into(),
                    ..ServiceSettings::default()
                };
                if let Some(it) = one
                    .validate(spec)
                    .into_iter()
                    .chain(one.check_new_unsafe_settings(None, spec))
                    .next()
                {
                    let fate = if it.problem.code() == Some("parameter_managed") {
                        ImportStatus::Needless
                    } else {
                        ImportStatus::Unsupported
                    };
                    return Ok(KeyMapping::Not(fate, format!("{}; {}", it.problem, it.fix)));
                }
                self.parameters.insert(name.to_owned(), value.into());
                return Ok(KeyMapping::to("postgresql.parameters"));
            }
        };
        set_at_path(&mut self.agent, place, value);
        Ok(KeyMapping::to(place))
    }
}

enum KeyMapping {
    To(String),
    Not(ImportStatus, String),
}

impl KeyMapping {
    fn to(place: &str) -> Self {
        Self::To(place.to_owned())
    }

    fn unknown() -> Self {
        Self::Not(ImportStatus::Unsupported, "Regent has no equivalent setting".to_owned())
    }
}
