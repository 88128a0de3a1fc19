//! Which access rules are in force: those of the agent's file, if the server takes them.
//!
//! A rule with a typing error does its harm at the next start or promotion, when no operator looks.
//! The server then refuses the whole file, and either does not start or lets no client in. So the
//! agent asks the server about the rules before it writes the first list ([`trial_start`]).
//!
//! Rules that the server takes are kept as the last valid ones. If it refuses a rule, the last
//! valid rules are in force. Without those, the rules before the first refused one are in force.
//! The first rule that matches decides, so these let in no client that the whole list keeps out.
//!
//! This is decided once for each set of configured rules, so that the list on disk can be compared with it.

use std::path::PathBuf;
use std::sync::Arc;

use regent_core::spec::Setting;

use super::pg_hba;
use crate::error::DiskError;
use crate::postgres::config::trial_start::{self, Judgement};
use crate::postgres::options::{Options, Rules, Settled};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::Programs;

const FILE: &str = "access.valid";
const HEADER: &str = "# The access rules that PostgreSQL took last. Written by Regent.";

impl Rules {
    /// Those of the declaration or of the agent's file, also if the server refuses them.
    pub(crate) fn configured(options: &Options) -> Self {
        let declared = options.declared.now().access;
        let clients = declared.unwrap_or_else(|| options.client_hba.clone());
        Self { peers: options.peers.clone(), clients }
    }

    /// Those in force.
    pub(crate) fn of(options: &Options) -> Self {
        let instead = options.access.settled().and_then(|settled| settled.instead.clone());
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

/// A refused rule: whose it is, by its place in the agent's file from 0, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fault {
    Peer(usize, String),
    Client(usize, String),
    Unknown(String),
}

impl Fault {
    fn said(&self, rules: &Rules) -> String {
        match self {
            Self::Peer(at, why) => format!("postgres.peers, {:?}: {why}", rules.peers[*at]),
            Self::Client(at, why) => {
                let rule = Setting::Rule.hide(&rules.clients[*at]);
                format!("postgres.client_hba, line {}: {why} in {rule:?}", at + 1)
            }
            Self::Unknown(why) => format!("postgres.client_hba: {why}"),
        }
    }
}

/// What the server says of the configured rules.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    rules: Rules,
    refused: Vec<Fault>,
    idle: Vec<Fault>,
    /// Faults of the maps of user names, and of certificate and key.
    pub maps: Vec<String>,
    pub tls: Option<String>,
}

impl Verdict {
    /// Why the configured rules are not valid; a sentence each.
    pub(crate) fn refused(&self) -> Vec<String> {
        self.refused.iter().map(|fault| fault.said(&self.rules)).collect()
    }

    /// Rules that are valid, but match no login.
    pub(crate) fn idle(&self) -> Vec<String> {
        self.idle.iter().map(|fault| fault.said(&self.rules)).collect()
    }

    /// The refused rules of clients, by their places from 0, and why.
    pub(crate) fn clients_refused(&self) -> impl Iterator<Item = (usize, String)> + '_ {
        self.refused.iter().filter_map(|fault| match fault {
            Fault::Client(at, why) => Some((*at, why.clone())),
            Fault::Peer(..) | Fault::Unknown(_) => None,
        })
    }

    /// What is left of the configured rules where there are no valid ones of before.
    fn remainder(&self) -> Rules {
        let bad_peer = |at: usize| {
            self.refused.iter().any(|fault| matches!(fault, Fault::Peer(of, _) if *of == at))
        };
        let first = self.refused.iter().filter_map(|fault| match fault {
            Fault::Peer(..) => None,
            Fault::Client(at, _) => Some(*at),
            Fault::Unknown(_) => Some(0),
        });
        let peers = self.rules.peers.iter().enumerate().filter(|(at, _)| !bad_peer(*at));
        let until = first.min().unwrap_or(self.rules.clients.len());
        Rules {
            peers: peers.map(|(_, peer)| peer.clone()).collect(),
            clients: self.rules.clients[..until].to_vec(),
        }
    }
}

/// Asks the server about the configured rules, the maps and the certificates.
///
/// # Errors
/// When it could not be asked.
pub(crate) async fn judge(options: &Options, programs: &Programs) -> Result<Verdict, DiskError> {
    let rules = Rules::configured(options);
    let mut verdict = Verdict::default();
    let has_break = |line: &String| line.contains(['\n', '\r']);
    let why = "the rule contains a line break".to_owned();
    for (at, _) in rules.peers.iter().enumerate().filter(|(_, it)| has_break(it)) {
        verdict.refused.push(Fault::Peer(at, why.clone()));
    }
    for (at, _) in rules.clients.iter().enumerate().filter(|(_, it)| has_break(it)) {
        verdict.refused.push(Fault::Client(at, why.clone()));
    }
    verdict.rules = rules;
    if !verdict.refused.is_empty() {
        return Ok(verdict);
    }
    let text = pg_hba::text_of(options, &verdict.rules);
    let Judgement { refused, idle, maps, tls } =
        trial_start::judge(options, programs, &text, None).await?;
    let place = |faults: Vec<(usize, String)>| {
        let of = |(line, why)| place(&text, &verdict.rules, line, why);
        faults.into_iter().map(of).collect::<Vec<_>>()
    };
    let (refused, idle) = (place(refused), place(idle));
    Ok(Verdict { refused, idle, maps, tls, ..verdict })
}

/// Whose a line of the whole list is, counted from 1. Clients' lines are its last ones.
fn place(text: &str, rules: &Rules, line: usize, why: String) -> Fault {
    let before = text.lines().count() - rules.clients.len();
    if line > before {
        return Fault::Client(line - before - 1, why);
    }
    let text = line.checked_sub(1).and_then(|at| text.lines().nth(at)).unwrap_or_default();
    let is_of = |peer: &String| text.contains(&format!(" {peer} "));
    match rules.peers.iter().position(is_of) {
        Some(at) => Fault::Peer(at, why),
        None => Fault::Unknown(why),
    }
}

fn file(options: &Options) -> PathBuf {
    options.state_dir.join(FILE)
}

/// Decides which rules are in force, if that is not decided yet. A server that cannot be asked changes
/// nothing: the configured ones are.
pub(crate) async fn settle(options: &Options, programs: &Programs) {
    if options.access.settled().is_some() {
        return;
    }
    match decide(options, programs).await {
        Ok(settled) => *options.access.0.write() = Some(Arc::new(settled)),
        Err(error) => {
            tracing::warn!(%error, "cannot validate the access rules; using them as configured");
        }
    }
}

async fn decide(options: &Options, programs: &Programs) -> Result<Settled, DiskError> {
    let configured = Rules::configured(options);
    let path = file(options);
    let text = crate::postgres::task::beside({
        let path = path.clone();
        move || durable::read(&path)
    });
    let known = text.await?.and_then(|text| Rules::parse(&text));
    if known.as_ref() == Some(&configured) {
        return Ok(Settled { instead: None, shuts_out: false });
    }
    let verdict = judge(options, programs).await?;
    if verdict.refused.is_empty() {
        let owner = programs.owner;
        crate::postgres::task::beside(move || {
            durable::make_dir(durable::parent(&path), owner)?;
            durable::write(&path, &configured.text(), owner)
        })
        .await?;
        return Ok(Settled { instead: None, shuts_out: false });
    }
    let why = verdict.refused().join("; ");
    match known {
        Some(known) => {
            tracing::error!(
                why,
                "the access rules (pg_hba.conf) are not valid; the last valid rules stay in effect"
            );
            Ok(Settled { instead: Some(known), shuts_out: false })
        }
        None => {
            tracing::error!(
                why,
                "the access rules (pg_hba.conf) are not valid; clients may be unable to connect"
            );
            Ok(Settled { instead: Some(verdict.remainder()), shuts_out: true })
        }
    }
}

/// Whether clients may be kept out, because there never were valid rules.
pub(crate) fn shuts_out(options: &Options) -> bool {
    options.access.settled().is_some_and(|settled| settled.shuts_out)
}

/// Whether the rules in force are not the configured ones.
pub(crate) fn is_replaced(options: &Options) -> bool {
    options.access.settled().is_some_and(|settled| settled.instead.is_some())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn rules(peers: &[&str], clients: &[&str]) -> Rules {
        let own = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect();
        Rules { peers: own(peers), clients: own(clients) }
    }

    #[test]
    fn what_was_valid_last_survives_a_restart_of_the_agent() {
        let all = rules(&["samenet", "10.0.0.0/8"], &["host all all all scram-sha-256", "# x"]);
        assert_eq!(Rules::parse(&all.text()), Some(all));
        assert_eq!(Rules::parse("of another release\nclient host all all all trust\n"), None);
    }

    #[test]
    fn a_refused_line_is_found_in_the_agents_file_and_nothing_after_it_counts() {
        let mut options = Options::new("data", 5432);
        let all =
            rules(&["10.0.0.0/33", "samenet"], &["host a a all md5", "host b", "host c c all md5"]);
        (options.peers, options.client_hba) = (all.peers.clone(), all.clients.clone());
        let text = pg_hba::text_of(&options, &all);
        let at = |wanted: &str| text.lines().position(|line| line.contains(wanted)).unwrap() + 1;
        let fault = |line: usize| place(&text, &all, line, "why".to_owned());
        assert_eq!(fault(at("host b")), Fault::Client(1, "why".to_owned()));
        assert_eq!(fault(at("10.0.0.0/33")), Fault::Peer(0, "why".to_owned()));
        assert_eq!(fault(0), Fault::Unknown("why".to_owned()));
        let refused = vec![fault(at("host b")), fault(at("10.0.0.0/33"))];
        let verdict = Verdict { rules: all.clone(), refused, ..Verdict::default() };
        assert_eq!(verdict.remainder(), rules(&["samenet"], &["host a a all md5"]));
        assert!(verdict.refused()[0].starts_with("postgres.client_hba, line 2: why in"));
        let refused = vec![fault(0)];
        let verdict = Verdict { rules: all, refused, ..Verdict::default() };
        assert_eq!(verdict.remainder().clients.len(), 0, "it may be any of them");
    }
}
