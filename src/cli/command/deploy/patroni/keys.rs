//! Maps each Patroni configuration key to its Regent equivalent. The resulting notes never include
//! a value from the file, because it could be a password.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use regent_core::spec::{LossBound, ServiceSettings, ServiceSpec, TimeoutSet};
use serde_json::Value;
use toml::Table;

use super::super::host::{DeployHost, DeployedService};
use super::check::ParameterCheck;
use super::report::{DecisionTopic, ImportDecision, ImportNote, ImportStatus};
use super::values::{
    parameter_name, parse_bool, parse_listen_address, parse_number, set_at_path, string_value,
};
use super::yaml::PatroniSettings;

/// The instance for which a Patroni configuration is converted.
#[derive(Clone, Copy)]
pub struct ImportTarget<'a> {
    pub service: &'a DeployedService,
    pub spec: &'a ServiceSpec,
    pub host: &'a DeployHost,
    pub check: &'a ParameterCheck,
}

/// The settings imported from one host's Patroni configuration, for its agent and for the service
/// declaration.
#[derive(Debug, Default)]
pub struct ImportedSettings {
    pub service: Table,
    pub instance: Table,
    pub parameters: Table,
    pub agent: Table,
    /// The contents of the host's secret files, keyed by the name in `${secret:NAME}`.
    pub secrets: BTreeMap<String, String>,
    /// True if the agent gets no `[postgres.tls]`, so that the host's own TLS settings apply.
    pub keeps_own_tls: bool,
    pub is_excluded_from_reads: bool,
    pub notes: BTreeSet<ImportNote>,
    pub decisions: BTreeSet<ImportDecision>,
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
        ImportStatus::Needless,
        "Regent clones from another instance, or from the archive if the agent has [backup]"),
    (&["citus"], ImportStatus::Unsupported, "Regent does not manage Citus clusters"),
    (&["watchdog"], ImportStatus::Unsupported,
        "Regent has its own watchdog process (the fencer), which kills the primary; to add a \
         watchdog device, use [watchdog] in the agent's configuration"),
    (&["slots"], ImportStatus::Unsupported,
        "physical slots do not survive a failover; for logical slots, see docs/postgres-replication.md"),
    (&["standby_cluster"], ImportStatus::Unsupported,
        "a standby cluster cannot be adopted; declare a new service that replicates from the same \
         external primary (docs/follow.md)"),
    (&["tags.replicatefrom", "tags.nostream"], ImportStatus::Unsupported,
        "Regent chooses the server from which each standby streams; for cascading replication, \
         see relays in docs/regions.md"),
    (&["primary_start_timeout", "master_start_timeout", "primary_stop_timeout", "master_stop_timeout"],
        ImportStatus::Unsupported,
        "Regent always fails over after a crash of the primary, if a failover is possible"),
    (&["pause"], ImportStatus::Unsupported, "the service starts unpaused; see `regent pause`"),
];

const ALWAYS_HOLDS: &str = "the primary will keep running when the coordinators are unreachable, as \
    long as its standbys respond";
const RULES_OF_HOST: &str =
    "Patroni does not manage pg_hba.conf, so `regent agent adopt` takes the rules from that file";

impl ImportedSettings {
    /// Converts `keys`, the effective Patroni settings of one host.
    pub fn from_patroni(keys: &PatroniSettings, target: ImportTarget<'_>) -> Result<Self, String> {
        let mut all = Self::default();
        let is_on = |key| {
            string_value(keys, key)
                .map_or(Ok(false), parse_bool)
                .map_err(|why| format!("{key}: {why}"))
        };
        let is_sync = is_on("synchronous_mode")?;
        let loss_ms = LossBound::default_max_ms(target.spec.policy.ttl_ms);
        // With the default bound, each failover after a longer lease would wait for approval.
        if !is_sync && loss_ms > LossBound::default_max_ms(TimeoutSet::LAN.ttl_ms) {
            set_at_path(&mut all.service, "policy.loss_bound.max_ms", loss_ms.cast_signed());
        }
        all.import_replication_mode(
            is_sync,
            is_on("synchronous_mode_strict")?,
            is_on("failsafe_mode")?,
        );
        for (key, value) in keys {
            let is_inside = |it: &&str| {
                key.strip_prefix(it).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
            };
            if is_turned_off(keys, key) {
                all.add_note(ImportStatus::Needless, key, "this feature is turned off in Patroni");
                continue;
            }
            if parameter_name(key).is_some() && value.is_string() {
                continue;
            }
            if let Some((_, fate, why)) =
                UNMAPPED_KEYS.iter().find(|(all, ..)| all.iter().any(is_inside))
            {
                all.add_note(*fate, key, why);
                continue;
            }
            let taken = match value {
                Value::Array(lines) => all.import_list(key, lines, keys, target),
                other => {
                    let value = other.as_str().unwrap_or_default();
                    all.import_scalar(key, value, (keys, target, is_sync))
                }
            };
            all.add_mapping(key, taken.map_err(|why| format!("{key}: {why}"))?);
        }
        all.import_parameters(keys, target)?;
        if !keys.contains_key("postgresql.pg_hba") {
            all.add_note(ImportStatus::Needless, "postgresql.pg_hba", RULES_OF_HOST);
        }
        all.decisions.extend(super::report::decisions_about_tools(keys));
        Ok(all)
    }

    pub fn add_mapping(&mut self, key: &str, mapping: KeyMapping) {
        match mapping {
            KeyMapping::To(place) => self.add_note(ImportStatus::Carried, key, &place),
            KeyMapping::Not(fate, why) => self.add_note(fate, key, &why),
        }
    }

    pub fn add_decision(&mut self, topic: DecisionTopic, text: &str) {
        self.decisions.insert(ImportDecision { topic, text: text.to_owned() });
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
            self.add_note(ImportStatus::Warning, "failsafe_mode", ALWAYS_HOLDS);
        }
    }

    fn import_list(
        &mut self,
        key: &str,
        lines: &[Value],
        keys: &PatroniSettings,
        target: ImportTarget<'_>,
    ) -> Result<KeyMapping, String> {
        let file = match key {
            "postgresql.pg_hba" => "hba_file",
            "postgresql.pg_ident" => "ident_file",
            _ => return Ok(KeyMapping::unknown()),
        };
        if keys.contains_key(&format!("postgresql.parameters.{file}")) {
            return Ok(KeyMapping::needless(&format!("Patroni ignores it, because {file} is set")));
        }
        let lines: Option<Vec<_>> =
            lines.iter().filter(|it| !it.is_null()).map(Value::as_str).collect();
        let lines = lines.ok_or("an entry is not a string; put it in quotes")?;
        if key == "postgresql.pg_hba" {
            // The rules stay out of the declaration, because they may contain an LDAP password or a
            // RADIUS secret.
            set_at_path(&mut self.agent, "postgres.client_hba", lines);
            return Ok(KeyMapping::unchecked("postgres.client_hba"));
        }
        let mut accepted = Vec::new();
        for (number, line) in (1..).zip(lines) {
            let ident = Some(vec![line.to_owned()]);
            let one = ServiceSettings { ident, ..ServiceSettings::default() };
            match one.validate(target.spec).first() {
                Some(it) => {
                    let why = format!("entry {number} is left out: {}", it.problem);
                    self.add_note(ImportStatus::Unsupported, key, &why);
                }
                None => accepted.push(line),
            }
        }
        set_at_path(&mut self.service, "postgresql.ident", accepted);
        Ok(KeyMapping::unchecked("postgresql.ident"))
    }

    fn import_scalar(
        &mut self,
        key: &str,
        value: &str,
        (keys, target, is_sync): (&PatroniSettings, ImportTarget<'_>, bool),
    ) -> Result<KeyMapping, String> {
        if let Some(name) = key.strip_prefix("tags.") {
            return self.import_tag(name, value, keys);
        }
        let ImportTarget { service, spec, host, .. } = target;
        let unless_replaced = |ours: &str, place: &str, option: &str| match ours == value {
            true => KeyMapping::to(place),
            false => KeyMapping::needless(&format!("{option} replaces it")),
        };
        let (table, place, value): (_, _, toml::Value) = match key {
            "scope" => return Ok(unless_replaced(spec.name.as_str(), "name", "--service")),
            "name" => return Ok(unless_replaced(&host.name, "instances.name", "the host's name")),
            "synchronous_mode" => return Ok(KeyMapping::to("policy.mode")),
            "failsafe_mode" if !parse_bool(value)? => return Ok(KeyMapping::warning(ALWAYS_HOLDS)),
            "failsafe_mode" => return Ok(KeyMapping::to("policy.on_coordinator_loss")),
            "postgresql.data_dir" => {
                return Ok(unless_replaced(&service.data_dir, "postgres.data_dir", "--data-dir"));
            }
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
                let (count, most) = (parse_number(value)?, spec.instances.len() as i64 - 1);
                set_at_path(&mut self.service, "policy.sync_standbys", count.clamp(1, most.max(1)));
                return Ok(match count <= most {
                    true => KeyMapping::to("policy.sync_standbys"),
                    false => KeyMapping::warning("reduced to the number of standbys"),
                });
            }
            "maximum_lag_on_failover" => {
                let why = "a failover waits for approval if the standby's lag plus the WAL of one \
                    lease period (policy.ttl_ms) exceeds this limit";
                self.add_note(ImportStatus::Warning, key, why);
                let text = "A failover waits for approval if it may lose more WAL than \
                    maximum_lag_on_failover. Review policy.loss_bound in service.toml.";
                self.add_decision(DecisionTopic::Failover, text);
                (&mut self.service, "policy.loss_bound.max_bytes", parse_number(value)?.into())
            }
            "postgresql.listen" => return self.import_postgres_address(value, target),
            "restapi.listen" => return self.import_http_address(value, host),
            "restapi.connect_address" => (&mut self.agent, "http.advertise", value.into()),
            "restapi.certfile" => {
                // Unless `restapi.keyfile` is set, the private key is in the certificate file.
                set_at_path(&mut self.agent, "http.tls.key", value);
                self.add_note(ImportStatus::Warning, key, "the HTTP port also works without TLS");
                (&mut self.agent, "http.tls.cert", value.into())
            }
            "restapi.keyfile" if !keys.contains_key("restapi.certfile") => {
                return Ok(KeyMapping::needless("Patroni ignores it without restapi.certfile"));
            }
            "restapi.keyfile" => (&mut self.agent, "http.tls.key", value.into()),
            "postgresql.bin_dir" if value.is_empty() => {
                return Ok(KeyMapping::needless("the agent finds PostgreSQL's programs itself"));
            }
            "postgresql.bin_dir" => (&mut self.agent, "postgres.bin_dir", value.into()),
            _ => return Ok(KeyMapping::unknown()),
        };
        set_at_path(table, place, value);
        let is_path = place.starts_with("http.tls.") || place == "postgres.bin_dir";
        Ok(if is_path { KeyMapping::unchecked(place) } else { KeyMapping::to(place) })
    }

    fn import_postgres_address(
        &mut self,
        value: &str,
        ImportTarget { service, host, .. }: ImportTarget<'_>,
    ) -> Result<KeyMapping, String> {
        let (hosts, port) = parse_listen_address(value, 5432)?;
        let hosts = hosts.split(',').map(str::trim);
        let others = Vec::from_iter(hosts.filter(|it| !["127.0.0.1", "localhost"].contains(it)));
        let is_wildcard = matches!(others[..], ["0.0.0.0" | "*" | "[::]"]);
        // Listen on all addresses if there are several, because one may be a virtual IP that is not
        // always assigned.
        if is_wildcard || others.len() > 1 {
            set_at_path(&mut self.agent, "postgres.listen_host", "*");
        }
        Ok(match others[..] {
            _ if port != service.port => KeyMapping::warning("--port replaces the port"),
            _ if is_wildcard => KeyMapping::to("postgres.listen_host"),
            [one] if is_address_of(one, host) => KeyMapping::to("postgres.port"),
            [_, _, ..] => {
                KeyMapping::warning("PostgreSQL will listen on all addresses of the host")
            }
            _ => KeyMapping::warning("PostgreSQL will listen on the address in the host list"),
        })
    }

    fn import_http_address(&mut self, value: &str, own: &DeployHost) -> Result<KeyMapping, String> {
        let (host, port) = parse_listen_address(value, 8008)?;
        let ip: IpAddr = match host {
            "0.0.0.0" | "*" | "" => [0; 4].into(),
            "[::]" => Ipv6Addr::UNSPECIFIED.into(),
            _ => own.ip,
        };
        set_at_path(&mut self.agent, "http.address", SocketAddr::new(ip, port).to_string());
        Ok(match ip.is_unspecified() || is_address_of(host, own) {
            true => KeyMapping::to("http.address"),
            false => KeyMapping::warning("the agent will listen on the address in the host list"),
        })
    }

    fn import_tag(
        &mut self,
        name: &str,
        value: &str,
        keys: &PatroniSettings,
    ) -> Result<KeyMapping, String> {
        // In Patroni, a boolean tag takes precedence over its priority tag, even if it is false.
        let flag = |key| string_value(keys, key).map(parse_bool).transpose();
        let (place, value): (_, toml::Value) = match name {
            "noloadbalance" => {
                self.is_excluded_from_reads = parse_bool(value)?;
                return Ok(KeyMapping::to("policy.read_weights"));
            }
            "nofailover" if parse_bool(value)? => ("priority", 0.into()),
            "nofailover" => return Ok(KeyMapping::to("instances.priority")),
            // Scale by 100, because the default priority is 1 in Patroni and 100 in Regent.
            "failover_priority" => {
                let lowest = match flag("tags.nofailover")? {
                    Some(true) => return Ok(KeyMapping::needless("nofailover takes precedence")),
                    Some(false) => 1,
                    None => 0,
                };
                ("priority", parse_number(value)?.saturating_mul(100).max(lowest).into())
            }
            "nosync" => ("never_sync", parse_bool(value)?.into()),
            "clonefrom" => ("clone_source", parse_bool(value)?.into()),
            "sync_priority" if flag("tags.nosync")?.is_some() => {
                return Ok(KeyMapping::needless("nosync takes precedence"));
            }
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
                // Patroni compares a health check's tag with `true`, however the file spells it.
                let words = ["true", "false"];
                let value =
                    words.into_iter().find(|it| it.eq_ignore_ascii_case(value)).unwrap_or(value);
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
}

/// True if `key` belongs to a Patroni feature that the configuration turns off.
fn is_turned_off(keys: &PatroniSettings, key: &str) -> bool {
    let is_false = |key| string_value(keys, key).map(parse_bool) == Some(Ok(false));
    match key {
        "pause" | "tags.nostream" => is_false(key),
        _ if key.starts_with("watchdog.") => {
            let mode = string_value(keys, "watchdog.mode");
            is_false("watchdog.mode") || matches!(mode, Some("disable" | "disabled"))
        }
        _ => key.starts_with("standby_cluster.") && !super::report::is_standby_cluster(keys),
    }
}

/// True if `address` is the name or the IP address of `host`.
pub fn is_address_of(address: &str, host: &DeployHost) -> bool {
    address == host.name || address.trim_matches(['[', ']']).parse() == Ok(host.ip)
}

pub enum KeyMapping {
    To(String),
    Not(ImportStatus, String),
}

impl KeyMapping {
    pub fn to(place: &str) -> Self {
        Self::To(place.to_owned())
    }

    /// The value was copied to `place`, but only the database hosts can check it.
    pub fn unchecked(place: &str) -> Self {
        Self::Not(ImportStatus::Unchecked, format!("{place}; only the hosts can check it"))
    }

    pub fn needless(why: &str) -> Self {
        Self::Not(ImportStatus::Needless, why.to_owned())
    }

    pub fn warning(why: &str) -> Self {
        Self::Not(ImportStatus::Warning, why.to_owned())
    }

    fn unknown() -> Self {
        Self::Not(ImportStatus::Unsupported, "Regent has no equivalent setting".to_owned())
    }
}
