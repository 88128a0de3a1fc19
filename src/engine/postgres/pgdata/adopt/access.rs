//! Decides which access rules an adopted server has.
//!
//! No rule may be dropped or overtaken unless the operator has allowed it, because that could lock
//! clients out, or admit clients that the server rejected before.

use regent_core::spec::SettingQuotingContext;

use super::{AdoptionOptions, AdoptionReport};
use crate::error::DiskError;
use crate::postgres::auth::adopted_rules;
use crate::postgres::auth::rule_files::{self, RuleFields};
use crate::postgres::config::conf_files::DISABLED_PREFIX;
use crate::postgres::names::INCLUDE_LINE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

fn shown(rule: &RuleFields) -> String {
    SettingQuotingContext::Rule.hide_secrets(&rule.join(" "))
}

/// Describes the rules of `old` that `new` lacks, or puts behind a rule with another method.
fn differences(old: &[RuleFields], new: &[RuleFields]) -> Vec<String> {
    let gone = old.iter().filter(|rule| !new.contains(rule));
    let order = |(kept, first)| format!("order: `{}` comes before `{}`", shown(first), shown(kept));
    gone.map(|rule| format!("access: {}", shown(rule)))
        .chain(rule_files::shadowed_rules(old, new).into_iter().map(order))
        .collect()
}

/// Hides the secrets of these rules, so that a secret equals a reference to a secret file.
fn without_secrets(rules: &[RuleFields]) -> Vec<RuleFields> {
    let hide = |field: &String| {
        let any_secret = |_: &str| Ok::<_, std::convert::Infallible>("secret".to_owned());
        let Ok(resolved) = SettingQuotingContext::Rule.resolve_secret_references(field, any_secret);
        match SettingQuotingContext::Rule.hide_secrets(&resolved) {
            hidden if hidden == resolved => field.clone(),
            hidden => hidden.replace('"', ""),
        }
    };
    rules.iter().map(|rule| rule.iter().map(hide).collect()).collect()
}

impl AdoptionReport {
    /// Chooses between the server's rules and `client_hba`, and records the consequences.
    /// `declared` holds the rules in the service's declaration, which replace both.
    pub(super) fn check_access_rules(
        &mut self,
        options: &PostgresOptions,
        choices: &AdoptionOptions,
        declared: Option<&[String]>,
    ) -> Result<(), DiskError> {
        let kept_path = adopted_rules::path(options);
        // An interrupted adoption may have disabled `hba_file`, but only after it kept the rules.
        let config = durable::read(&self.files.config)?.unwrap_or_default();
        let is_resumed = config.contains(DISABLED_PREFIX) || config.contains(INCLUDE_LINE);
        if is_resumed && self.running.is_none() && kept_path.exists() {
            self.files.hba.clone_from(&kept_path);
        }
        let source = self.files.hba.display().to_string();
        if !self.files.hba.exists() && !choices.replace_access {
            self.obstacles.push(format!(
                "{source} does not exist, so the server's access rules are unknown: start the \
                 server first, or pass --replace-access to use client_hba"
            ));
        }
        let version = self.version;
        let parse = |lines: &[String]| {
            let rules = lines.iter().flat_map(|line| rule_files::parse_rules(line, version));
            Vec::from_iter(rules.map(|it| rule_files::with_absolute_paths(it, &options.data_dir)))
        };
        let (old, own) = (rule_files::read(&self.files.hba, version)?, parse(&options.client_hba));
        let lost = differences(&old, &own);
        if !lost.is_empty() && !choices.replace_access {
            self.kept_rules = Some(old.iter().map(|rule| rule.join(" ")).collect());
        }
        let added = Vec::from_iter(own.iter().filter(|rule| !old.contains(rule)).map(shown));
        let added = added.join("`, `");
        if let Some(declared) = declared {
            let lost = differences(&without_secrets(&old), &without_secrets(&parse(declared)));
            if !lost.is_empty() && !choices.replace_access {
                self.obstacles.push(format!(
                    "postgresql.access in the service's declaration would drop or reorder rules \
                     of {source}: correct or remove that list, or accept it with --replace-access"
                ));
            }
            self.replaced.extend(lost);
        } else if self.kept_rules.is_some() {
            let unused = match added.as_str() {
                "" => String::new(),
                added => format!(", so `{added}` will not apply"),
            };
            self.notes.push(format!(
                "the access rules of {source} stay in effect, and move to {}; that file replaces \
                 client_hba in the agent's config file{unused}",
                kept_path.display()
            ));
        } else {
            self.replaced.extend(lost);
            if !added.is_empty() {
                self.notes.push(format!("client_hba adds to the access rules: `{added}`"));
            }
        }
        Ok(())
    }

    /// Writes the rules that the adoption keeps, or removes those of an earlier adoption.
    pub(super) fn store_access_rules(
        &self,
        options: &PostgresOptions,
        owner: FileOwner,
    ) -> Result<(), DiskError> {
        let path = adopted_rules::path(options);
        match &self.kept_rules {
            Some(_) if self.files.hba == path => {}
            Some(rules) => {
                let text = adopted_rules::format(options, &self.files.hba, rules);
                durable::write(&path, &text, owner)?;
            }
            None => durable::remove(&path)?,
        }
        adopted_rules::load(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declared_rule_with_a_secret_file_equals_the_rule_with_the_secret() {
        let rule = |text: &str| {
            let line = format!("host all all all ldap ldapserver={text}");
            without_secrets(&rule_files::parse_rules(&line, 18))
        };
        let old = rule("a ldapbindpasswd=\"open sesame\"");
        assert!(differences(&old, &rule("a ldapbindpasswd=\"x\"")).is_empty());
        assert!(differences(&old, &rule("a ldapbindpasswd=${secret:ldap}")).is_empty());
        assert_eq!(differences(&old, &rule("b ldapbindpasswd=x")).len(), 1);
    }
}
