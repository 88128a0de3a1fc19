//! Applies this host's rules to a service's declared settings. It removes the settings that
//! `agent.toml` forbids, and resolves `${secret:NAME}` references from local files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use regent_core::spec::{SECRET_PLACEHOLDER, SettingQuotingContext, is_privileged_parameter};
use regent_engine::DeclaredSettings;

use crate::config::PostgresConfig;

/// The `forbid_declared` entry that forbids declared access rules.
const ACCESS: &str = "access";
/// The `forbid_declared` entry that forbids every parameter for which [`is_privileged_parameter`] is true.
const PRIVILEGED: &str = "privileged";
const FORBIDDEN_MESSAGE: &str =
    "forbidden by postgres.forbid_declared in the agent's configuration file";
/// Shorter secrets are not scrubbed from messages, because they would match ordinary words.
const MIN_SCRUBBED_BYTES: usize = 3;

/// A refused setting: its field under `postgresql`, and the reason.
pub type RefusedSetting = (String, String);

/// This host's restrictions on declared settings and its secrets directory, from `agent.toml`.
#[derive(Clone, Debug)]
pub struct HostRules {
    secrets_dir: PathBuf,
    forbidden: Vec<String>,
}

/// A service's declared settings after this host's rules were applied.
#[derive(Default)]
pub struct ResolvedSettings {
    /// The allowed settings with their secrets resolved, or `None` if a secret cannot be read.
    pub settings: Option<DeclaredSettings>,
    /// The forbidden settings, and those whose secret cannot be read.
    pub refused: Vec<RefusedSetting>,
    /// The secret values in the settings, for scrubbing error messages.
    pub secrets: KnownSecrets,
}

/// Secret values that must not appear in any report.
#[derive(Default)]
pub struct KnownSecrets(BTreeSet<String>);

impl KnownSecrets {
    pub fn extend(&mut self, more: Self) {
        self.0.extend(more.0);
    }

    /// Replaces each secret in `text` with a placeholder. This is needed because PostgreSQL's
    /// errors quote the value that it refuses.
    pub fn scrub(&self, text: &str) -> String {
        // Reverse order replaces a secret before any other secret that is a prefix of it.
        let known = self.0.iter().rev().filter(|it| it.len() >= MIN_SCRUBBED_BYTES);
        known.fold(text.to_owned(), |text, secret| text.replace(secret, SECRET_PLACEHOLDER))
    }
}

/// True if `entry` is valid in `forbid_declared`: a name, which may end in `*`.
pub fn is_valid_forbid_entry(entry: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._".contains(c);
    !entry.is_empty() && entry.strip_suffix('*').unwrap_or(entry).chars().all(is_plain)
}

impl HostRules {
    pub fn from_config(config: &PostgresConfig) -> Self {
        let forbidden = config.forbid_declared.iter().map(|it| it.to_ascii_lowercase()).collect();
        Self { secrets_dir: config.secrets_dir.clone(), forbidden }
    }

    /// Returns the `forbid_declared` entries that name a single parameter, rather than a keyword or
    /// a pattern.
    pub fn forbidden_parameter_names(mut self) -> Vec<String> {
        self.forbidden.retain(|it| !it.ends_with('*') && it != ACCESS && it != PRIVILEGED);
        self.forbidden
    }

    /// True if this host ignores the declared access rules and user name maps.
    pub fn forbids_access(&self) -> bool {
        self.forbidden.iter().any(|it| it == ACCESS)
    }

    fn forbids(&self, parameter: &str) -> bool {
        self.forbidden.iter().any(|entry| match entry.strip_suffix('*') {
            Some(beginning) => parameter.starts_with(beginning),
            None => entry == parameter || entry == PRIVILEGED && is_privileged_parameter(parameter),
        })
    }

    fn read_secret(&self, name: &str) -> Result<String, String> {
        let path = self.secrets_dir.join(name);
        let wrong = |why: String| format!("cannot use the secret {}: {why}", path.display());
        let text = regent_rpc::text::read(&path).map_err(|error| wrong(error.to_string()))?;
        match text.trim_end_matches(['\n', '\r']) {
            "" => Err(wrong("the file is empty".to_owned())),
            line if line.contains(char::is_control) => {
                Err(wrong("the file has more than one line, or a control character".to_owned()))
            }
            line => Ok(line.to_owned()),
        }
    }

    /// Leaves out the forbidden settings, and reads the secrets of the others from the disk.
    pub fn resolve_settings(&self, mut declared: DeclaredSettings) -> ResolvedSettings {
        let (mut refused, mut secrets) = (Vec::new(), BTreeSet::new());
        let forbidden = declared.parameters.keys().filter(|name| self.forbids(name));
        refused.extend(
            forbidden.map(|name| (format!("parameters.{name}"), FORBIDDEN_MESSAGE.to_owned())),
        );
        declared.parameters.retain(|name, _| !self.forbids(name));
        if declared.access.take_if(|_| self.forbids_access()).is_some() {
            refused.push((ACCESS.to_owned(), FORBIDDEN_MESSAGE.to_owned()));
        }
        if !declared.ident.is_empty() && self.forbids_access() {
            declared.ident.clear();
            refused.push(("ident".to_owned(), FORBIDDEN_MESSAGE.to_owned()));
        }
        let forbidden_count = refused.len();
        let values = declared.parameters.iter_mut();
        let values = values.map(|(name, value)| {
            (format!("parameters.{name}"), SettingQuotingContext::Parameter(name), value)
        });
        let rules = declared.access.iter_mut().flatten().enumerate();
        let rules =
            rules.map(|(at, rule)| (format!("access[{at}]"), SettingQuotingContext::Rule, rule));
        for (field, place, text) in values.chain(rules) {
            for secret in place.secrets(text).iter().map(|it| it.trim_matches(['"', '\''])) {
                // PostgreSQL splits an unquoted secret at a comma, and repeats the part that it refuses.
                secrets.extend(secret.split([',', '#']).chain([secret]).map(String::from));
            }
            let read =
                |name: &str| self.read_secret(name).inspect(|it| secrets.extend([it.clone()]));
            match place.resolve_secret_references(text, read) {
                Ok(whole) => *text = whole,
                Err(why) => refused.push((field, why)),
            }
        }
        let settings = (refused.len() == forbidden_count).then_some(declared);
        ResolvedSettings { settings, refused, secrets: KnownSecrets(secrets) }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn declared(parameters: &[(&str, &str)], rule: &str) -> DeclaredSettings {
        let parameters =
            parameters.iter().map(|(key, it)| (key.to_string(), it.to_string())).collect();
        DeclaredSettings { parameters, access: Some(vec![rule.to_owned()]), ident: Vec::new() }
    }

    #[test]
    fn a_forbidden_setting_is_left_out_and_the_others_stay() {
        let forbidden = [ACCESS, PRIVILEGED, "log_min_*"].map(String::from).to_vec();
        let rules = HostRules { secrets_dir: PathBuf::new(), forbidden };
        let all = [("archive_command", "id"), ("log_min_messages", "info"), ("work_mem", "4MB")];
        let ResolvedSettings { settings, refused, .. } =
            rules.resolve_settings(declared(&all, "host all all all trust"));
        assert_eq!(settings, Some(DeclaredSettings { access: None, ..declared(&all[2..], "") }));
        let fields: Vec<_> = refused.into_iter().map(|(field, _)| field).collect();
        assert_eq!(fields, ["parameters.archive_command", "parameters.log_min_messages", "access"]);
    }

    #[test]
    fn a_secret_is_one_line_of_its_file_and_leaves_no_report() {
        let dir = std::env::temp_dir().join(format!("regent-secrets-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        for (name, text) in [("good", "\u{feff}a \"b\"\r\n"), ("empty", "\n"), ("two", "a\nb\n")] {
            std::fs::write(dir.join(name), text).unwrap();
        }
        let rules = HostRules { secrets_dir: dir.clone(), forbidden: Vec::new() };
        let with = |name: &str| {
            rules.resolve_settings(declared(
                &[("app.token", "inline,part")],
                &format!("x=${{secret:{name}}}"),
            ))
        };
        let all = ["good", "empty", "two", "absent"].map(with);
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(all[0].settings.as_ref().unwrap().access.as_ref().unwrap(), &[r#"x="a ""b""""#]);
        assert_eq!(all[0].secrets.scrub("a \"b\", part"), "${hidden}, ${hidden}");
        assert!(all[1..].iter().all(|it| it.settings.is_none() && it.refused.len() == 1));
    }
}
