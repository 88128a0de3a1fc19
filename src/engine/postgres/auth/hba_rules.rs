//! Decides which `pg_hba.conf` rules are in effect: the configured ones, provided that PostgreSQL
//! accepts them.
//!
//! A typo in a rule would otherwise take effect at the next start or promotion, when no operator is
//! watching. PostgreSQL then rejects the whole file, and either fails to start or admits no client.
//! So the agent validates the rules before it first writes the file ([`trial_start`]).
//!
//! Accepted rules are saved as the last valid rules, which stay in effect if a later rule is
//! rejected. If none were saved, the rules before the first rejected one are used. The first
//! matching rule decides, so this prefix admits no client that the full list would reject.
//!
//! The decision is made once per set of configured rules, so that the file on disk can be compared
//! with it.

use std::path::PathBuf;
use std::sync::Arc;

use regent_core::spec::SettingQuotingContext;

use super::pg_hba;
use crate::error::DiskError;
use crate::postgres::config::trial_start::{self, TrialFindings};
use crate::postgres::names::ADOPTED_HBA_FILE;
use crate::postgres::options::{HbaRuleSet, PostgresOptions, ValidatedAccessRules};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;

const LAST_VALID_FILE: &str = "access.valid";
const HEADER: &str = "# The access rules that PostgreSQL took last. Written by Regent.";

impl HbaRuleSet {
    /// Returns the rules from the declaration, from the adoption or from the agent's configuration
    /// file, in that order of precedence, even if PostgreSQL rejects them.
    pub(crate) fn configured(options: &PostgresOptions) -> Self {
        let declared = options.declared.current().access;
        let clients = declared.or_else(|| options.adopted_hba.current());
        let clients = clients.unwrap_or_else(|| options.client_hba.clone());
        Self { peers: options.peers.clone(), clients }
    }

    /// Returns the rules that are in effect.
    pub(crate) fn effective(options: &PostgresOptions) -> Self {
        let instead = options.access.validation().and_then(|settled| settled.replacement.clone());
        instead.unwrap_or_else(|| Self::configured(options))
    }

    fn text(&self) -> String {
        let peers = self.peers.iter().map(|peer| format!("peer {peer}\n"));
        let clients = self.clients.iter().map(|line| format!("client {line}\n"));
        format!("{HEADER}\n{}{}", peers.collect::<String>(), clients.collect::<String>())
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        lines.next().filter(|line| *line == HEADER)?;
        let mut rules = Self::default();
        for line in lines {
            match line.split_once(' ')? {
                ("peer", peer) => rules.peers.push(peer.to_owned()),
                ("client", line) => rules.clients.push(line.to_owned()),
                _ => return None,
            }
        }
        Some(rules)
    }
}

/// A faulty access rule: its zero-based index among the peers or the client rules, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
enum HbaRuleFault {
    Peer(usize, String),
    Client(usize, String),
    Unknown(String),
}

impl HbaRuleFault {
    fn describe(&self, verdict: &AccessRuleVerdict) -> String {
        let rules = &verdict.rules;
        let source = if verdict.is_adopted { ADOPTED_HBA_FILE } else { "postgres.client_hba" };
        match self {
            Self::Peer(at, why) => format!("postgres.peers, {:?}: {why}", rules.peers[*at]),
            Self::Client(at, why) => {
                let rule = SettingQuotingContext::Rule.hide_secrets(&rules.clients[*at]);
                format!("{source}, line {}: {why} in {rule:?}", at + 1)
            }
            Self::Unknown(why) => format!("{source}: {why}"),
        }
    }
}

/// The result of validating the configured access rules with PostgreSQL.
#[derive(Debug, Default)]
pub(crate) struct AccessRuleVerdict {
    rules: HbaRuleSet,
    /// True if the client rules are those that an adoption kept.
    is_adopted: bool,
    refused: Vec<HbaRuleFault>,
    unmatched: Vec<HbaRuleFault>,
    /// Errors in the user name maps.
    pub maps: Vec<String>,
    /// An error in the TLS certificate or key.
    pub tls: Option<String>,
}

impl AccessRuleVerdict {
    /// Returns one message for each rule that PostgreSQL rejects.
    pub(crate) fn rejection_messages(&self) -> Vec<String> {
        self.refused.iter().map(|fault| fault.describe(self)).collect()
    }

    /// Returns one message for each rule that is valid but can match no login.
    pub(crate) fn unmatched_rule_messages(&self) -> Vec<String> {
        self.unmatched.iter().map(|fault| fault.describe(self)).collect()
    }

    /// Returns the zero-based index and the reason for each rejected client rule.
    pub(crate) fn rejected_client_rules(&self) -> impl Iterator<Item = (usize, String)> + '_ {
        self.refused.iter().filter_map(|fault| match fault {
            HbaRuleFault::Client(at, why) => Some((*at, why.clone())),
            HbaRuleFault::Peer(..) | HbaRuleFault::Unknown(_) => None,
        })
    }

    /// Returns the rules to use when no earlier valid rules exist: the accepted peers, and the
    /// client rules before the first rejected one.
    fn usable_rules(&self) -> HbaRuleSet {
        let bad_peer = |at: usize| {
            self.refused.iter().any(|fault| matches!(fault, HbaRuleFault::Peer(of, _) if *of == at))
        };
        let first = self.refused.iter().filter_map(|fault| match fault {
            HbaRuleFault::Peer(..) => None,
            HbaRuleFault::Client(at, _) => Some(*at),
            HbaRuleFault::Unknown(_) => Some(0),
        });
        let peers = self.rules.peers.iter().enumerate().filter(|(at, _)| !bad_peer(*at));
        let until = first.min().unwrap_or(self.rules.clients.len());
        HbaRuleSet {
            peers: peers.map(|(_, peer)| peer.clone()).collect(),
            clients: self.rules.clients[..until].to_vec(),
        }
    }
}

/// Validates the configured access rules, user name maps and certificates with PostgreSQL.
///
/// # Errors
/// When the validation cannot be run.
pub(crate) async fn validate_rules(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<AccessRuleVerdict, DiskError> {
    let rules = HbaRuleSet::configured(options);
    let is_adopted = options.adopted_hba.current().as_ref() == Some(&rules.clients);
    let mut verdict = AccessRuleVerdict { is_adopted, ..AccessRuleVerdict::default() };
    let has_break = |line: &String| line.contains(['\n', '\r']);
    let why = "the rule contains a line break".to_owned();
    for (at, _) in rules.peers.iter().enumerate().filter(|(_, it)| has_break(it)) {
        verdict.refused.push(HbaRuleFault::Peer(at, why.clone()));
    }
    for (at, _) in rules.clients.iter().enumerate().filter(|(_, it)| has_break(it)) {
        verdict.refused.push(HbaRuleFault::Client(at, why.clone()));
    }
    verdict.rules = rules;
    if !verdict.refused.is_empty() {
        return Ok(verdict);
    }
    let text = pg_hba::render_with_rules(options, &verdict.rules);
    let TrialFindings { rejected_rules, unmatchable_rules, map_errors, tls_error } =
        trial_start::validate_access_rules(options, programs, &text, None).await?;
    let place = |faults: Vec<(usize, String)>| {
        let of = |(line, why)| fault_at_line(&text, &verdict.rules, line, why);
        faults.into_iter().map(of).collect::<Vec<_>>()
    };
    let (rejected_rules, unmatchable_rules) = (place(rejected_rules), place(unmatchable_rules));
    Ok(AccessRuleVerdict {
        refused: rejected_rules,
        unmatched: unmatchable_rules,
        maps: map_errors,
        tls: tls_error,
        ..verdict
    })
}

/// Maps a one-based line number of the generated `pg_hba.conf` to the configured rule that produced
/// it. The client rules are the last lines.
fn fault_at_line(text: &str, rules: &HbaRuleSet, line: usize, why: String) -> HbaRuleFault {
    let before = text.lines().count() - rules.clients.len();
    if line > before {
        return HbaRuleFault::Client(line - before - 1, why);
    }
    let text = line.checked_sub(1).and_then(|at| text.lines().nth(at)).unwrap_or_default();
    let is_of = |peer: &String| text.contains(&format!(" {peer} "));
    match rules.peers.iter().position(is_of) {
        Some(at) => HbaRuleFault::Peer(at, why),
        None => HbaRuleFault::Unknown(why),
    }
}

fn last_valid_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join(LAST_VALID_FILE)
}

/// Decides which rules are in effect, unless that is already decided. If validation cannot be run,
/// the configured rules are used.
pub(crate) async fn resolve_effective_rules(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) {
    if options.access.validation().is_some() {
        return;
    }
    match choose_rules(options, programs).await {
        Ok(settled) => *options.access.0.write() = Some(Arc::new(settled)),
        Err(error) => {
            tracing::warn!(%error, "cannot validate the access rules; using them as configured");
        }
    }
}

async fn choose_rules(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<ValidatedAccessRules, DiskError> {
    let configured = HbaRuleSet::configured(options);
    let path = last_valid_path(options);
    let text = crate::postgres::task::run_blocking({
        let path = path.clone();
        move || durable::read(&path)
    });
    let known = text.await?.and_then(|text| HbaRuleSet::parse(&text));
    if known.as_ref() == Some(&configured) {
        return Ok(ValidatedAccessRules { replacement: None, may_reject_clients: false });
    }
    let verdict = validate_rules(options, programs).await?;
    if verdict.refused.is_empty() {
        let owner = programs.owner;
        crate::postgres::task::run_blocking(move || {
            durable::make_dir(durable::parent(&path), owner)?;
            durable::write(&path, &configured.text(), owner)
        })
        .await?;
        return Ok(ValidatedAccessRules { replacement: None, may_reject_clients: false });
    }
    let why = verdict.rejection_messages().join("; ");
    match known {
        Some(known) => {
            tracing::error!(
                why,
                "the access rules (pg_hba.conf) are not valid; the last valid rules stay in effect"
            );
            Ok(ValidatedAccessRules { replacement: Some(known), may_reject_clients: false })
        }
        None => {
            tracing::error!(
                why,
                "the access rules (pg_hba.conf) are not valid; clients may be unable to connect"
            );
            Ok(ValidatedAccessRules {
                replacement: Some(verdict.usable_rules()),
                may_reject_clients: true,
            })
        }
    }
}

/// Returns true if clients may be locked out, because the configured rules are invalid and no
/// earlier valid rules exist.
pub(crate) fn may_lock_out_clients(options: &PostgresOptions) -> bool {
    options.access.validation().is_some_and(|settled| settled.may_reject_clients)
}

/// Returns true if the rules in effect differ from the configured ones.
pub(crate) fn uses_fallback_rules(options: &PostgresOptions) -> bool {
    options.access.validation().is_some_and(|settled| settled.replacement.is_some())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn rules(peers: &[&str], clients: &[&str]) -> HbaRuleSet {
        let own = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect();
        HbaRuleSet { peers: own(peers), clients: own(clients) }
    }

    #[test]
    fn what_was_valid_last_survives_a_restart_of_the_agent() {
        let all = rules(&["samenet", "10.0.0.0/8"], &["host all all all scram-sha-256", "# x"]);
        assert_eq!(HbaRuleSet::parse(&all.text()), Some(all));
        assert_eq!(HbaRuleSet::parse("of another release\nclient host all all all trust\n"), None);
    }

    #[test]
    fn a_refused_line_is_found_in_the_agents_file_and_nothing_after_it_counts() {
        let mut options = PostgresOptions::new("data", 5432);
        let all =
            rules(&["10.0.0.0/33", "samenet"], &["host a a all md5", "host b", "host c c all md5"]);
        (options.peers, options.client_hba) = (all.peers.clone(), all.clients.clone());
        let text = pg_hba::render_with_rules(&options, &all);
        let at =
            |expected: &str| text.lines().position(|line| line.contains(expected)).unwrap() + 1;
        let fault = |line: usize| fault_at_line(&text, &all, line, "why".to_owned());
        assert_eq!(fault(at("host b")), HbaRuleFault::Client(1, "why".to_owned()));
        assert_eq!(fault(at("10.0.0.0/33")), HbaRuleFault::Peer(0, "why".to_owned()));
        assert_eq!(fault(0), HbaRuleFault::Unknown("why".to_owned()));
        let refused = vec![fault(at("host b")), fault(at("10.0.0.0/33"))];
        let verdict =
            AccessRuleVerdict { rules: all.clone(), refused, ..AccessRuleVerdict::default() };
        assert_eq!(verdict.usable_rules(), rules(&["samenet"], &["host a a all md5"]));
        assert!(verdict.rejection_messages()[0].starts_with("postgres.client_hba, line 2: why in"));
        let refused = vec![fault(0)];
        let verdict = AccessRuleVerdict { rules: all, refused, ..AccessRuleVerdict::default() };
        assert_eq!(verdict.usable_rules().clients.len(), 0, "it may be any of them");
    }
}
