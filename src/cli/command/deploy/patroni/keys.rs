//! The place of each key of Patroni in Regent. No note has a value of the file, which could be a password.

use std::collections::BTreeSet;

use regent_core::spec::{ServiceSpec, Settings};
use serde_json::Value;
use toml::Table;

use super::yaml::Keys;

/// In the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    Carried,
    Needless,
    Unsupported,
    /// A guarantee changes.
    Warning,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct Note {
    pub fate: Fate,
    pub key: String,
    pub text: String,
}

/// The additions to the files of one host, and to the declaration.
#[derive(Debug, Default)]
pub struct Carried {
    pub service: Table,
    pub instance: Table,
    pub parameters: Table,
    pub agent: Table,
    pub takes_no_reads: bool,
    pub notes: BTreeSet<Note>,
}

/// Keys, or tables of keys, that have no place. The first match counts.
#[rustfmt::skip]
const WITHOUT_PLACE: &[(&[&str], Fate, &str)] = &[
    (&["etcd", "etcd3", "consul", "zookeeper", "exhibitor", "kubernetes", "raft", "namespace"],
        Fate::Needless, "the coordinators replace the DCS"),
    (&["ttl", "loop_wait", "retry_timeout"], Fate::Needless,
        "agents report changes immediately; see policy.ttl_ms and policy.detection for timeouts"),
    (&["bootstrap"], Fate::Needless, "the database is already initialized"),
    (&["log"], Fate::Needless, "the agent logs to the systemd journal"),
    (&["ctl", "restapi.authentication", "restapi.allowlist", "restapi.allowlist_include_members"],
        Fate::Needless,
        "the agent's HTTP port is read-only, and commands authenticate with certificates"),
    (&["postgresql.authentication", "postgresql.pgpass", "postgresql.use_unix_socket",
        "postgresql.use_unix_socket_repl"], Fate::Needless,
        "`regent agent adopt` creates Regent's own roles"),
    (&["postgresql.use_pg_rewind", "postgresql.use_slots",
        "postgresql.remove_data_directory_on_rewind_failure",
        "postgresql.remove_data_directory_on_diverged_timelines", "check_timeline", "member_slots_ttl",
        "ignore_slots", "max_timelines_history"],
        Fate::Needless, "Regent always rewinds or clones a diverged instance, and keeps only its \
            own replication slots"),
    (&["postgresql.connect_address", "postgresql.config_dir"], Fate::Needless,
        "the address comes from the host list, and `regent agent adopt` finds the files"),
    (&["restapi.cafile", "restapi.verify_client"], Fate::Warning,
        "the agent's HTTP port is read-only, and does not require a client certificate"),
    (&["restapi.keyfile_password"], Fate::Unsupported, "decrypt the key with `openssl pkey`"),
    (&["postgresql.callbacks"], Fate::Unsupported,
        "use the agent's hooks.role instead, which takes different arguments"),
    (&["postgresql.pre_promote"], Fate::Unsupported,
        "the coordinators' hooks.fence is similar, but runs only if Regent cannot prove that \
         the old primary is fenced"),
    (&["postgresql.create_replica_methods", "postgresql.basebackup", "postgresql.pgbackrest"],
        Fate::Unsupported, "Regent clones with pg_basebackup"),
    (&["watchdog"], Fate::Unsupported,
        "Regent has its own watchdog process (the fencer), which kills the primary; to add a \
         watchdog device, use [watchdog] in the agent's configuration"),
    (&["slots"], Fate::Unsupported,
        "physical slots do not survive a failover; for logical slots, see docs/postgres-replication.md"),
    (&["standby_cluster"], Fate::Unsupported,
        "a standby cluster cannot be adopted; declare a new service that replicates from the same \
         external primary (docs/follow.md)"),
    (&["tags.replicatefrom", "tags.nostream"], Fate::Unsupported,
        "every standby streams directly from the primary"),
    (&["primary_start_timeout", "master_start_timeout", "primary_stop_timeout", "master_stop_timeout"],
        Fate::Unsupported,
        "Regent always fails over after a crash of the primary, if a failover is possible"),
    (&["pause"], Fate::Unsupported, "the service starts unpaused; see `regent pause`"),
];

pub fn text<'k>(keys: &'k Keys, key: &str) -> Option<&'k str> {
    keys.get(key)?.as_str()
}

fn flag(value: &str) -> Result<bool, String> {
    match value.to_lowercase().as_str() {
        "on" | "true" | "yes" | "1" | "quorum" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("use true or false".to_owned()),
    }
}

/// A number, or bytes with a unit of PostgreSQL.
fn number(value: &str) -> Result<i64, String> {
    let digits = value.trim_end_matches(char::is_alphabetic);
    let power = ["B", "kB", "MB", "GB", "TB"].iter().position(|it| *it == &value[digits.len()..]);
    let factor = power.or((digits == value).then_some(0)).map(|power| 1_i64 << (10 * power));
    let both = digits.trim().replace('_', "").parse::<i64>().ok().zip(factor);
    both.and_then(|(count, factor)| count.checked_mul(factor))
        .ok_or("use a whole number".to_owned())
}

/// The hosts and the port of `listen`.
pub fn listen(value: &str, usual: u16) -> Result<(&str, u16), String> {
    match value.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((hosts, port)) => Ok((hosts, port.parse().map_err(|_| "use host:port")?)),
        None => Ok((value, usual)),
    }
}

pub fn set(table: &mut Table, path: &str, value: impl Into<toml::Value>) {
    match path.split_once('.') {
        None => drop(table.insert(path.to_owned(), value.into())),
        Some((key, rest)) => {
            if let toml::Value::Table(inner) = table.entry(key).or_insert(Table::new().into()) {
                set(inner, rest, value);
            }
        }
    }
}

impl Carried {
    /// `keys` are those that are in force on the host with this address.
    pub fn of(keys: &Keys, spec: &ServiceSpec, ip: std::net::IpAddr) -> Result<Self, String> {
        let mut all = Self::default();
        let is_on =
            |key| text(keys, key).map_or(Ok(false), flag).map_err(|why| format!("{key}: {why}"));
        let is_sync = is_on("synchronous_mode")?;
        all.replication(is_sync, is_on("synchronous_mode_strict")?, is_on("failsafe_mode")?);
        for (key, value) in keys {
            let is_inside = |it: &&str| {
                key.strip_prefix(it).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            if key == "tags.nostream" && value.as_str().map(flag) == Some(Ok(false)) {
                all.note(Fate::Needless, key, "every standby uses streaming replication");
                continue;
            }
            if let Some((_, fate, why)) =
                WITHOUT_PLACE.iter().find(|(all, ..)| all.iter().any(is_inside))
            {
                all.note(*fate, key, why);
                continue;
            }
            let taken = match value {
                Value::Array(lines) => all.list(key, lines),
                other => all.scalar(key, other.as_str().unwrap_or_default(), (spec, ip, is_sync)),
            };
            match taken.map_err(|why| format!("{key}: {why}"))? {
                Taken::To(place) => all.note(Fate::Carried, key, &place),
                Taken::Not(fate, why) => all.note(fate, key, &why),
            }
        }
        if !keys.contains_key("postgresql.pg_hba") {
            let why = "the Patroni files contain no pg_hba rules; copy the rules from pg_hba.conf \
                 into postgres.client_hba";
            all.note(Fate::Warning, "postgresql.pg_hba", why);
        }
        Ok(all)
    }

    pub fn note(&mut self, fate: Fate, key: &str, text: &str) {
        self.notes.insert(Note { fate, key: key.to_owned(), text: text.to_owned() });
    }

    fn replication(&mut self, is_sync: bool, is_strict: bool, is_failsafe: bool) {
        if !is_sync {
            set(&mut self.service, "policy.mode", "lease");
            let why = "replication is asynchronous, so a failover can lose the commits of about \
                the last policy.ttl_ms (see policy.loss_bound); mode = \"quorum\" loses none";
            self.note(Fate::Warning, "synchronous_mode", why);
        } else if !is_strict {
            set(&mut self.service, "policy.on_too_few_sync", "degrade");
            let why = "if no standby is available, commits continue unreplicated, and a failover \
                 then needs approval";
            self.note(Fate::Warning, "synchronous_mode_strict", why);
        }
        if !is_failsafe {
            self.note(
                Fate::Warning,
                "failsafe_mode",
                "the primary will keep running when the coordinators are unreachable, as long \
                 as its standbys respond",
            );
        }
    }

    fn list(&mut self, key: &str, lines: &[Value]) -> Result<Taken, String> {
        let (table, place) = match key {
            "postgresql.pg_hba" => (&mut self.agent, "postgres.client_hba"),
            "postgresql.pg_ident" => (&mut self.service, "postgresql.ident"),
            _ => return Ok(Taken::unknown()),
        };
        let lines: Option<Vec<_>> =
            lines.iter().filter(|it| !it.is_null()).map(Value::as_str).collect();
        set(table, place, lines.ok_or("an entry is not a string; put it in quotes")?);
        Ok(Taken::To(place.to_owned()))
    }

    fn scalar(
        &mut self,
        key: &str,
        value: &str,
        (spec, ip, is_sync): (&ServiceSpec, std::net::IpAddr, bool),
    ) -> Result<Taken, String> {
        if let Some(name) = key.strip_prefix("postgresql.parameters.") {
            return self.parameter(&name.to_lowercase(), value, spec);
        }
        if let Some(name) = key.strip_prefix("tags.") {
            return self.tag(name, value);
        }
        let (table, place, value): (_, _, toml::Value) = match key {
            "scope" => return Ok(Taken::to("name")),
            "name" => return Ok(Taken::to("the instance is named after its host")),
            "synchronous_mode" => return Ok(Taken::to("policy.mode")),
            "failsafe_mode" => return Ok(Taken::to("policy.on_coordinator_loss")),
            "postgresql.data_dir" => return Ok(Taken::to("postgres.data_dir")),
            "postgresql.pg_hba" | "postgresql.pg_ident" => {
                return Err("use a list of lines".to_owned());
            }
            "synchronous_mode_strict" | "synchronous_node_count" | "maximum_lag_on_syncnode"
                if !is_sync =>
            {
                return Ok(Taken::Not(Fate::Needless, "replication is asynchronous".to_owned()));
            }
            "maximum_lag_on_failover" | "maximum_lag_on_syncnode" if is_sync => {
                return Ok(Taken::Not(
                    Fate::Needless,
                    "with quorum commit, a failover loses no acknowledged commit".to_owned(),
                ));
            }
            "synchronous_mode_strict" => return Ok(Taken::to("policy.on_too_few_sync")),
            "synchronous_node_count" => {
                let most = spec.instances.len() as i64 - 1;
                (
                    &mut self.service,
                    "policy.sync_standbys",
                    number(value)?.clamp(1, most.max(1)).into(),
                )
            }
            "maximum_lag_on_failover" => {
                let why = "a failover waits for approval if the standby's lag plus the WAL of one \
                    lease period (policy.ttl_ms) exceeds this limit";
                self.note(Fate::Warning, key, why);
                (&mut self.service, "policy.loss_bound.max_bytes", number(value)?.into())
            }
            "postgresql.listen" => {
                let hosts = listen(value, 5432)?.0.split(',').map(str::trim);
                let others =
                    Vec::from_iter(hosts.filter(|it| !["127.0.0.1", "localhost"].contains(it)));
                // A second address may be a virtual one, which comes and goes.
                if !matches!(others[..], ["0.0.0.0" | "*" | "[::]"] | [_, _, ..]) {
                    return Ok(Taken::to("postgres.port"));
                }
                if others.len() > 1 {
                    self.note(
                        Fate::Warning,
                        key,
                        "PostgreSQL will listen on all addresses of the host",
                    );
                }
                (&mut self.agent, "postgres.listen_host", "*".into())
            }
            "restapi.listen" => {
                let (host, port) = listen(value, 8008)?;
                let ip = if ["0.0.0.0", "*", ""].contains(&host) { [0; 4].into() } else { ip };
                (
                    &mut self.agent,
                    "http.address",
                    std::net::SocketAddr::new(ip, port).to_string().into(),
                )
            }
            "restapi.connect_address" => (&mut self.agent, "http.advertise", value.into()),
            "restapi.certfile" => {
                // Without a file of its own, the key is in the certificate's.
                set(&mut self.agent, "http.tls.key", value);
                self.note(Fate::Warning, key, "the HTTP port also works without TLS");
                (&mut self.agent, "http.tls.cert", value.into())
            }
            "restapi.keyfile" => (&mut self.agent, "http.tls.key", value.into()),
            "postgresql.bin_dir" if value.is_empty() => return Ok(Taken::to("postgres.bin_dir")),
            "postgresql.bin_dir" => (&mut self.agent, "postgres.bin_dir", value.into()),
            "postgresql.recovery_conf.restore_command" => {
                (&mut self.agent, "postgres.restore_command", value.into())
            }
            _ => return Ok(Taken::unknown()),
        };
        set(table, place, value);
        Ok(Taken::to(place))
    }

    fn tag(&mut self, name: &str, value: &str) -> Result<Taken, String> {
        let (place, value): (_, toml::Value) = match name {
            "noloadbalance" => {
                self.takes_no_reads = flag(value)?;
                return Ok(Taken::to("policy.read_weights"));
            }
            // This key comes after `failover_priority`, and wins as in Patroni.
            "nofailover" if flag(value)? => ("priority", 0.into()),
            "nofailover" => return Ok(Taken::to("instances.priority")),
            // An instance without the tag has 1 in Patroni, and 100 here.
            "failover_priority" => ("priority", number(value)?.max(0).saturating_mul(100).into()),
            "nosync" => ("never_sync", flag(value)?.into()),
            "clonefrom" => ("clone_source", flag(value)?.into()),
            "sync_priority" if number(value)? <= 0 => ("never_sync", true.into()),
            "sync_priority" => {
                return Ok(Taken::Not(Fate::Needless, "Regent uses quorum commit".to_owned()));
            }
            "region" | "zone" | "host" => {
                return Ok(Taken::Not(
                    Fate::Needless,
                    "taken from the host list instead".to_owned(),
                ));
            }
            _ => {
                set(&mut self.agent, &format!("http.tags.{}", name.replace('.', "_")), value);
                return Ok(Taken::to("http.tags"));
            }
        };
        self.instance.insert(place.to_owned(), value);
        Ok(Taken::To(format!("instances.{place}")))
    }

    fn parameter(&mut self, name: &str, value: &str, spec: &ServiceSpec) -> Result<Taken, String> {
        let (place, value): (_, toml::Value) = match name {
            "wal_level" if value == "logical" => ("postgres.wal_level", value.into()),
            "max_wal_senders" | "max_replication_slots" => {
                let known =
                    self.agent.get("postgres").and_then(|it| it.get("max_senders")?.as_integer());
                ("postgres.max_senders", number(value)?.max(known.unwrap_or(20)).into())
            }
            "wal_keep_size" => {
                let is_bare = value.ends_with(|c: char| c.is_ascii_digit());
                ("postgres.wal_keep_mib", (number(value)? >> if is_bare { 0 } else { 20 }).into())
            }
            "unix_socket_directories" if value.starts_with('/') => {
                ("postgres.socket_dir", value.split(',').next().unwrap_or_default().into())
            }
            "ssl" | "ssl_cert_file" | "ssl_key_file" => {
                let why = "PostgreSQL uses the agent's certificate, unless you set your own in \
                     [postgres.tls]";
                return Ok(Taken::Not(Fate::Warning, why.to_owned()));
            }
            "synchronous_commit"
                if !["on", "true", "yes"].contains(&value.to_lowercase().as_str()) =>
            {
                let why = "Regent sets synchronous_commit to on, unless postgresql.conf has \
                    remote_apply";
                return Ok(Taken::Not(Fate::Warning, why.to_owned()));
            }
            _ => {
                let one = Settings {
                    parameters: [(name.to_owned(), value.to_owned())].into(),
                    ..Settings::default()
                };
                if let Some(it) =
                    one.validate(spec).into_iter().chain(one.new_bypasses(None, spec)).next()
                {
                    let fate = if it.problem.code() == Some("parameter_managed") {
                        Fate::Needless
                    } else {
                        Fate::Unsupported
                    };
                    return Ok(Taken::Not(fate, format!("{}; {}", it.problem, it.fix)));
                }
                self.parameters.insert(name.to_owned(), value.into());
                return Ok(Taken::to("postgresql.parameters"));
            }
        };
        set(&mut self.agent, place, value);
        Ok(Taken::to(place))
    }
}

enum Taken {
    To(String),
    Not(Fate, String),
}

impl Taken {
    fn to(place: &str) -> Self {
        Self::To(place.to_owned())
    }

    fn unknown() -> Self {
        Self::Not(Fate::Unsupported, "Regent has no equivalent setting".to_owned())
    }
}
