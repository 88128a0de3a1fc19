//! Flattens a service declaration into keys and values, to compare two declarations and to find the
//! changes that need approval in a guarded service (guarded declaration change rule, H5).

use std::collections::{BTreeMap, BTreeSet};

use super::policy_key::{DeclarationKeyValues, DeclarationValue, PolicyKeyGuard};
use super::secrets::{SettingQuotingContext, has_secret_reference};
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
pub fn is_privileged_parameter(name: &str) -> bool {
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
    pub fn keys(&self) -> DeclarationKeyValues {
        vec![
            ("address", DeclarationValue::text(&self.address)),
            ("priority", DeclarationValue::Number(self.priority.into())),
            ("locality.region", DeclarationValue::text(&self.locality.region)),
            ("locality.zone", DeclarationValue::text(&self.locality.zone)),
            ("locality.host", DeclarationValue::text(&self.locality.host)),
        ]
    }
}

/// Which changes of a key need approval, in addition to those that [`super::Policy::keys_weakened_by`]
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
    value: DeclarationValue,
    /// The value with its secrets hidden.
    shown: DeclarationValue,
    guard: ChangeGuard,
    is_setting: bool,
}

/// One key that differs between two declarations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclarationKeyChange {
    /// The key, such as `instances.pg2.address`.
    pub key: String,
    /// The old value without secrets. `None`: the key is new.
    pub from: Option<DeclarationValue>,
    /// The new value without secrets. `None`: the key is removed.
    pub to: Option<DeclarationValue>,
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
    pub fn changes_to(self, new: ServiceDeclaration<'_>) -> Vec<DeclarationKeyChange> {
        let (was, now) = (self.entries(), new.entries());
        let keys: BTreeSet<_> = was.keys().chain(now.keys()).collect();
        let change = |key: &String| {
            let (was, now) = (was.get(key), now.get(key));
            if was.map(|it| &it.value) == now.map(|it| &it.value) {
                return None;
            }
            let bars = key.ends_with(".priority")
                && now.is_some_and(|it| it.value == DeclarationValue::Number(0));
            Some(DeclarationKeyChange {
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
        let mut add = |key: String, value: DeclarationValue, guard, is_setting| {
            all.insert(key, DeclaredKey { shown: value.clone(), value, guard, is_setting });
        };
        for (key, value) in [
            ("description", DeclarationValue::text(&spec.description)),
            ("engine", DeclarationValue::text(spec.engine)),
            ("topology", DeclarationValue::text(spec.topology)),
            ("partitions", DeclarationValue::list(&spec.partitions)),
            ("instances", DeclarationValue::list(spec.instances.iter().map(|one| &one.name))),
        ] {
            add(key.to_owned(), value, ChangeGuard::Never, false);
        }
        for (key, value) in spec.policy.key_descriptors_and_values() {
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
                DeclarationValue::Number((*weight).into()),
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
                DeclarationValue::Flag(own.is_some_and(|it| it.never_sync)),
                ChangeGuard::OnceSet,
                true,
            );
            if own.is_some_and(|it| it.clone_source) {
                add(key("clone_source"), DeclarationValue::Flag(true), ChangeGuard::Never, true);
            }
        }
        if let Some(rules) = &settings.access {
            // Without this key, the access rules in each agent's configuration file apply.
            add(
                "postgresql.access".to_owned(),
                DeclarationValue::text(format!("{} rules", rules.len())),
                ChangeGuard::Always,
                true,
            );
        }
        all.extend(self.setting_entries());
        all
    }

    /// Returns the entries for the PostgreSQL parameters, user name maps and access rules.
    fn setting_entries(self) -> Vec<(String, DeclaredKey)> {
        let entry = |place: SettingQuotingContext<'_>, text: &str| {
            let is_plain = matches!(
                place,
                SettingQuotingContext::Parameter(name) if !is_privileged_parameter(name)
            );
            DeclaredKey {
                value: DeclarationValue::text(text),
                shown: DeclarationValue::Text(place.hide_secrets(text)),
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
                    entry(SettingQuotingContext::Parameter(name), value),
                ));
            }
        }
        for (at, map) in self.settings.ident.iter().flatten().enumerate() {
            all.push((format!("postgresql.ident[{at}]"), entry(SettingQuotingContext::Rule, map)));
        }
        for (at, rule) in self.settings.access.iter().flatten().enumerate() {
            all.push((
                format!("postgresql.access[{at}]"),
                entry(SettingQuotingContext::Rule, rule),
            ));
        }
        all
    }
}
