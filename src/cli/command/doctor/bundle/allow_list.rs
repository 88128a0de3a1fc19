//! Decides which values of a declaration or a configuration file appear in a support bundle.
//!
//! `regent services show` hides only the secrets that follow a keyword such as `password=`. A bundle
//! leaves the site, so here a value that can hold arbitrary text is hidden as a whole, and so is the
//! value of any configuration key that is not listed below.

use regent_core::spec::{SECRET_PLACEHOLDER, SettingQuotingContext, has_secret_reference};
use regent_engine::postgres::is_free_text_parameter;
use toml::Value;

use super::known_secrets::KnownSecrets;
use crate::declare::{Declaration, writer};

/// The configuration keys whose values are shown, by table. The first table is the top level.
const SHOWN_KEYS: [(&str, &str); 25] = [
    (
        "",
        "node_id cluster data_dir volume_id join label coordinators_survive leader_regions profile \
         service instance nodes state_dir report_interval_ms fencer fence_budget_ms",
    ),
    ("advertise", "grpc http"),
    ("audit", "keep_records"),
    ("backup", "every_ms differential_every_ms incremental_every_ms align_to"),
    ("dns", "listen zone ttl ns"),
    ("driver", "data_dir listen_host port run_as"),
    (
        "driver.settings",
        "server config_file user password_file replication_user replication_password_file \
         kept_copies",
    ),
    ("hooks", "timeout_ms repeat_ms"),
    ("http", "address advertise patroni_metrics"),
    ("http.tls", "cert key"),
    ("initial_members", "id address http_address label"),
    ("initial_members.locality", "region zone host"),
    (
        "limits",
        "max_connections max_connections_per_client max_streams_per_connection max_request_bytes \
         max_inflight",
    ),
    ("listen", "grpc http http_plaintext monitor"),
    ("locality", "region zone host"),
    ("log", "format level"),
    ("notify", "escalate_after_ms"),
    ("notify.receivers", "name kind secret_file ca_file min_severity"),
    (
        "postgres",
        "data_dir listen_host port passfile passfile_source bin_dir allow_untested_version run_as \
         peers forbid_declared secrets_dir socket_dir wal_keep_mib slot_keep_mib wal_level \
         max_senders wal_dir copy_max_mib_s copy_compression copy_stall_s other_bin_dirs \
         staging_port",
    ),
    ("postgres.tls", "cert key ca"),
    ("program", "dir log run_as check_interval_ms check_failures"),
    ("sentinel", "listen"),
    ("timing", "heartbeat_ms election_min_ms election_max_ms commit_tick_ms round_ms dial_ms"),
    ("tls", "cert key ca trust_domain revoked"),
    ("watchdog", "device timeout_ms"),
];
/// The configuration keys whose value is a program and its arguments. Only the program is shown.
const COMMAND_KEYS: [&str; 7] = [
    "backup.program",
    "driver.command",
    "hooks.fence",
    "hooks.question",
    "hooks.role",
    "program.check",
    "program.command",
];

/// Hides the secrets that follow a keyword.
pub fn hide_keywords(text: &str) -> String {
    SettingQuotingContext::Parameter("").hide_secrets(text)
}

/// Returns the declaration as TOML, and adds the hidden values to `secrets`.
pub fn declaration(mut declaration: Declaration, secrets: &mut KnownSecrets) -> String {
    let Declaration { spec, settings } = &mut declaration;
    spec.description = hide_keywords(&spec.description);
    if let Some(check) = &mut spec.policy.check {
        hide(&mut check.query, secrets);
    }
    let overrides = settings.instances.values_mut().flat_map(|it| &mut it.parameters);
    for (name, value) in settings.parameters.iter_mut().chain(overrides) {
        // Unlike `may_hold_secret`, this hides a short number too, because a bundle leaves the site.
        if !is_free_text_parameter(name) {
            *value = hide_keywords(value);
        } else if !matches!(value.as_str(), "" | "on" | "off") && !is_only_reference(value) {
            hide(value, secrets);
        }
    }
    for rule in settings.access.iter_mut().chain(&mut settings.ident).flatten() {
        hide_rule_options(rule, secrets);
    }
    writer::service(&declaration)
}

fn is_only_reference(value: &str) -> bool {
    has_secret_reference(value)
        && value.starts_with("${secret:")
        && value.find('}') == Some(value.len() - 1)
}

/// Returns the configuration file as TOML, and adds the hidden values to `secrets`.
pub fn host_config(mut config: Value, secrets: &mut KnownSecrets) -> Result<String, String> {
    filter_value("", &mut config, secrets);
    toml::to_string(&config).map_err(|_| "the file cannot be written as TOML".to_owned())
}

/// Hides everything in `value` that is not on the allow-list. `key` is its dotted key.
fn filter_value(key: &str, value: &mut Value, secrets: &mut KnownSecrets) {
    match value {
        Value::Table(table) => {
            for (name, inner) in table.iter_mut() {
                let inner_key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                filter_value(&inner_key, inner, secrets);
            }
        }
        Value::Array(elements) => {
            let program = elements.first().and_then(Value::as_str).filter(|it| is_one_word(it));
            let shown_count = usize::from(COMMAND_KEYS.contains(&key) && program.is_some());
            for element in elements.iter_mut().skip(shown_count) {
                filter_value(key, element, secrets);
            }
        }
        Value::String(rule) if key == "postgres.client_hba" => hide_rule_options(rule, secrets),
        // A key that was pasted in place of its path must not be shown.
        Value::String(text) if is_shown(key) && !text.contains("PRIVATE KEY") => {
            if key.ends_with("secret_file") || key.ends_with("password_file") {
                if !text.starts_with('/') {
                    hide(text, secrets);
                }
            } else {
                *text = hide_keywords(text);
            }
        }
        Value::String(text) => hide(text, secrets),
        _ if is_shown(key) => {}
        _ => {
            secrets.add_hidden_value(&value.to_string());
            *value = SECRET_PLACEHOLDER.into();
        }
    }
}

fn is_one_word(text: &str) -> bool {
    !text.contains(|c: char| c.is_whitespace() || c == '=')
}

fn is_shown(key: &str) -> bool {
    let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
    SHOWN_KEYS.iter().any(|(it, names)| *it == table && names.split(' ').any(|it| it == name))
}

fn hide(text: &mut String, secrets: &mut KnownSecrets) {
    secrets.add_hidden_value(text);
    SECRET_PLACEHOLDER.clone_into(text);
}

/// Returns the offset at which the options or the comment of an access rule begin.
pub fn rule_options_start(rule: &str) -> Option<usize> {
    let first = rule.find(['=', '#'])?;
    Some(rule[..first].rfind([' ', '\t']).map_or(0, |blank| blank + 1))
}

/// Hides the options and the comment of an access rule, because an LDAP URL or a RADIUS option can
/// hold a secret.
fn hide_rule_options(rule: &mut String, secrets: &mut KnownSecrets) {
    if let Some(start) = rule_options_start(rule) {
        secrets.add_hidden_value(&rule[start..]);
        rule.replace_range(start.., SECRET_PLACEHOLDER);
    }
}
