//! Flattens a service declaration into keys and values, to compare two declarations and to find the
//! changes that need approval in a guarded service (guarded declaration change rule, H5).

use std::collections::{BTreeMap, BTreeSet};

use super::policy_key::{KeyValue, KeyValues, PolicyKeyGuard};
use super::secrets::{SettingContext, has_secret_reference};
use super::{InstanceSpec, ServiceSettings, ServiceSpec};

/// A PostgreSQL parameter with one of these suffixes specifies a program, a library or a file.
const PRIVILEGED_SUFFIXES: [&str; 8] =
    ["_command", "_library", "_libraries", "_path", "_file", "_filename", "_dir", "_directory"];
/// PostgreSQL parameters with these prefixes control who can log in, what a role may do, or whether
/// a commit is durable.
const PRIVILEGED_PREFIXES: [&str; 19] = [
    "allow_",
    "archive_mode",
    "data_sync_retry",
    "db_user_namespace",
    "event_triggers",
    "ignore_",
    "include",
    "jit_provider",
    "krb_",
    "lo_compat_privileges",
    "log_file_mode",
    "oauth_",
    "password_encryption",
    "scram_iterations",
    "session_",
    "ssl_",
    "unix_socket_",
    "wal_sync_method",
    "zero_damaged_pages",
];
/// Extensions whose parameters are safe to set. A parameter of any other extension might run code,
/// as `plperl.on_init` does.
const HARMLESS_EXTENSIONS: [&str; 3] = ["auto_explain", "pg_prewarm", "pg_stat_statements"];

/// True if this parameter can give the privileges of a superuser or of PostgreSQL's OS user, or can
/// cause data loss.
pub fn is_privileged(name: &str) -> bool {
    match name.split_once('.') {
        Some((extension, _)) => !HARMLESS_EXTENSIONS.contains(&extension),
        None => {
            name == "role"
                || PRIVILEGED_SUFFIXES.iter().any(|it| name.ends_with(it))
                || PRIVILEGED_PREFIXES.iter().any(|it| name.starts_with(it))
        }
    }
}

impl InstanceSpec {
    /// Returns the keys and values of this `[[instances]]` entry, except its name and server
    /// settings.
    pub fn keys(&self) -> KeyValues {
        vec![
            ("address", KeyValue::text(&self.address)),
            ("priority", KeyValue::Number(self.priority.into())),
            ("locality.region", KeyValue::text(&self.locality.region)),
            ("locality.zone", KeyValue::text(&self.locality.zone)),
            ("locality.host", KeyValue::text(&self.locality.host)),
        ]
    }
}

/// Which changes of a key need approval, in addition to those that [`super::Policy::weakened_by`]
/// returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChangeGuard {
    Never,
    /// Adding, changing or removing the value needs approval.
    Always,
    /// Changing or removing the value needs approval. Adding it does not, because a new instance
    /// needs a TLS certificate, which no operator can issue.
    OnceSet,
}

#[derive(Debug)]
struct DeclaredKey {
    value: KeyValue,
    /// The value with its secrets hidden.
    shown: KeyValue,
    guard: ChangeGuard,
    is_setting: bool,
}

/// One key that differs between two declarations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key, such as `instances.pg2.address`.
    pub key: String,
    /// The old value without secrets. `None`: the key is new.
    pub from: Option<KeyValue>,
    /// The new value without secrets. `None`: the key is removed.
    pub to: Option<KeyValue>,
    /// True if `to` hides a secret in the new value.
    pub hides: bool,
    /// True if this change needs approval in a service whose policy restricts its approvers.
    pub is_guarded: bool,
    /// The key belongs to [`ServiceSettings`].
    pub is_setting: bool,
}

/// A service's complete declaration: its spec and its server settings.
#[derive(Clone, Copy, Debug)]
pub struct ServiceDeclaration<'a> {
    pub spec: &'a ServiceSpec,
    pub settings: &'a ServiceSettings,
}

impl ServiceDeclaration<'_> {
    /// Returns the keys in which `new` differs, sorted by name.
    pub fn changes_to(self, new: ServiceDeclaration<'_>) -> Vec<KeyChange> {
        let (was, now) = (self.entries(), new.entries());
        let keys: BTreeSet<_> = was.keys().chain(now.keys()).collect();
        let change = |key: &String| {
            let (was, now) = (was.get(key), now.get(key));
            if was.map(|it| &it.value) == now.map(|it| &it.value) {
                return None;
            }
            let bars =
                key.ends_with(".priority") && now.is_some_and(|it| it.value == KeyValue::Number(0));
            Some(KeyChange {
                key: key.clone(),
                from: was.map(|it| it.shown.clone()),
                to: now.map(|it| it.shown.clone()),
                hides: now.is_some_and(|it| it.shown != it.value),
                is_guarded: was.is_some_and(|it| it.guard != ChangeGuard::Never || bars)
                    || now.is_some_and(|it| it.guard == ChangeGuard::Always),
                is_setting: was.or(now)?.is_setting,
            })
        };
        keys.into_iter().filter_map(change).collect()
    }

    fn entries(self) -> BTreeMap<String, DeclaredKey> {
        let Self { spec, settings } = self;
        let mut all = BTreeMap::new();
        let mut add = |key: String, value: KeyValue, guard, is_setting| {
            all.insert(key, DeclaredKey { shown: value.clone(), value, guard, is_setting });
        };
        for (key, value) in [
            ("description", KeyValue::text(&spec.description)),
            ("engine", KeyValue::text(spec.engine)),
            ("topology", KeyValue::text(spec.topology)),
            ("partitions", KeyValue::list(&spec.partitions)),
            ("instances", KeyValue::list(spec.instances.iter().map(|one| &one.name))),
        ] {
            add(key.to_owned(), value, ChangeGuard::Never, false);
        }
        for (key, value) in spec.policy.values() {
            let guard = if matches!(key.guard, PolicyKeyGuard::Always) {
                ChangeGuard::Always
            } else {
                ChangeGuard::Never
            };
            add(format!("policy.{}", key.name), value, guard, false);
        }
        for (name, weight) in &spec.policy.read_weights.0 {
            add(
                format!("policy.read_weights.{name}"),
                KeyValue::Number((*weight).into()),
                ChangeGuard::Never,
                false,
            );
        }
        for one in &spec.instances {
            let key = |own: &str| format!("instances.{}.{own}", one.name);
            for (own, value) in one.keys() {
                add(
                    key(own),
                    value,
                    if own == "priority" { ChangeGuard::Never } else { ChangeGuard::OnceSet },
                    false,
                );
            }
            let own = settings.instances.get(&one.name);
            add(
                key("never_sync"),
                KeyValue::Flag(own.is_some_and(|it| it.never_sync)),
                ChangeGuard::OnceSet,
                true,
            );
            if own.is_some_and(|it| it.clone_source) {
                add(key("clone_source"), KeyValue::Flag(true), ChangeGuard::Never, true);
            }
        }
        if let Some(rules) = &settings.access {
            // Without this key, the access rules in each agent's configuration file apply.
            add(
                "postgresql.access".to_owned(),
                KeyValue::text(format!("{} rules", rules.len())),
                ChangeGuard::Always,
                true,
            );
        }
        all.extend(self.setting_entries());
        all
    }

    /// Returns the entries for the PostgreSQL parameters, user name maps and access rules.
    fn setting_entries(self) -> Vec<(String, DeclaredKey)> {
        let entry = |place: SettingContext<'_>, text: &str| {
            let is_plain = matches!(place, SettingContext::Parameter(name) if !is_privileged(name));
            DeclaredKey {
                value: KeyValue::text(text),
                shown: KeyValue::Text(place.hide(text)),
                // Clients can read most parameters, so a parameter that refers to a secret could
                // leak it.
                guard: if is_plain && !has_secret_reference(text) {
                    ChangeGuard::Never
                } else {
                    ChangeGuard::Always
                },
                is_setting: true,
            }
        };
        let own = self
            .settings
            .instances
            .iter()
            .map(|(name, own)| (format!("instances.{name}"), &own.parameters));
        let mut all = Vec::new();
        for (place, parameters) in own.chain([("postgresql".to_owned(), &self.settings.parameters)])
        {
            for (name, value) in parameters {
                all.push((
                    format!("{place}.parameters.{name}"),
                    entry(SettingContext::Parameter(name), value),
                ));
            }
        }
        for (at, map) in self.settings.ident.iter().flatten().enumerate() {
            all.push((format!("postgresql.ident[{at}]"), entry(SettingContext::Rule, map)));
        }
        for (at, rule) in self.settings.access.iter().flatten().enumerate() {
            all.push((format!("postgresql.access[{at}]"), entry(SettingContext::Rule, rule)));
        }
        all
    }
}
