//! Generates `pg_hba.conf` in two forms: the *open* form admits clients, and the *closed* form
//! admits only Regent's own roles, each from the addresses that it needs.
//!
//! The file is replaced by a rename, so that the server never reads a partial file. It is never
//! synced, because it matters only to a running server, and the closed form is written before every
//! start.

use crate::error::DiskError;
use crate::facts::SyncCommitOverride;
use crate::postgres::names::{ACTIVE_HBA_FILE, NONEXISTENT_ROLE, REWIND_ROLE};
use crate::postgres::options::{HbaRuleSet, PostgresOptions, SuperuserAccessPurpose};
use crate::postgres::pgdata::durable::{self, FileOwner};

impl SuperuserAccessPurpose {
    /// Returns the comment that ends each line written by [`admit`] for this purpose.
    const fn line_marker(self) -> &'static str {
        match self {
            Self::Upgrade => " # for an upgrade by Regent",
            Self::Repair => " # for a repair by an operator",
            Self::Agent => " # for one login of the agent",
            Self::Copy => " # for the agent, until the takeover",
        }
    }
}

fn render_rejecting_clients(options: &PostgresOptions, rules: &HbaRuleSet) -> String {
    let (agent, stream, rewind) = (
        crate::postgres::names::AGENT_ROLE,
        crate::postgres::names::REPLICATION_ROLE,
        crate::postgres::names::REWIND_ROLE,
    );
    let mut text = String::from("# Written by Regent; changes are lost.\n");
    // The agent needs access to every database, to check each one as a client would.
    if options.socket_dir.is_some() {
        text +=
            &format!("local postgres {stream} scram-sha-256\nlocal all {agent} scram-sha-256\n");
    }
    text += &format!("host all {agent} 127.0.0.1/32 scram-sha-256\n");
    for loopback in ["127.0.0.1/32", "::1/128"] {
        text += &format!("host postgres {agent},{stream},{rewind} {loopback} scram-sha-256\n");
        text += &format!("host replication {stream} {loopback} scram-sha-256\n");
    }
    if options.logical_wal {
        // A logical slot belongs to a database, and a standby copies the slot from there. In an
        // active-active pair, the agent also sets the write gates in the application's database.
        text += &format!("host all {agent},{stream} 127.0.0.1/32 scram-sha-256\n");
        if options.socket_dir.is_some() {
            text += &format!("local all {agent},{stream} scram-sha-256\n");
        }
    }
    // A `samehost` peer includes loopback, but the agent's own logins match the loopback rules
    // above first.
    let host = if options.tls.is_some() { "hostssl" } else { "host" };
    for peer in &rules.peers {
        // From PostgreSQL 17 on, the replication role connects to `postgres` to synchronize logical
        // slots.
        text += &format!("{host} postgres {rewind},{stream} {peer} scram-sha-256\n");
        text += &format!("{host} replication {stream} {peer} scram-sha-256\n");
    }
    text
}

/// Returns the `pg_hba.conf` text that rejects all clients. Servers of staged copies use it.
pub(crate) fn rules_rejecting_clients(options: &PostgresOptions) -> String {
    render_rejecting_clients(options, &HbaRuleSet::effective(options))
}

fn strip_marked_lines(purpose: SuperuserAccessPurpose, text: &str) -> String {
    let kept = text.lines().filter(|line| !line.ends_with(purpose.line_marker()));
    kept.map(|line| format!("{line}\n")).collect()
}

fn peer_rule(purpose: SuperuserAccessPurpose, user: &str) -> String {
    format!("local all {} peer map=regent{}\n", quote_name(user), purpose.line_marker())
}

/// Registers the rule of [`admit`] after an agent restart, so that it stays in the files that the
/// agent writes.
pub(crate) fn remember_admission(
    options: &PostgresOptions,
    purpose: SuperuserAccessPurpose,
    user: &str,
) {
    options.shared.admitted.lock().insert(purpose, peer_rule(purpose, user));
}

/// Lets PostgreSQL's OS user log in as the superuser `user` over the Unix socket, whether or not
/// clients are admitted. `None` revokes that access. For a repair, `user` may also log in over
/// loopback with its password. Returns true if a file changed.
pub(crate) fn admit(
    options: &PostgresOptions,
    purpose: SuperuserAccessPurpose,
    user: Option<&str>,
    owner: FileOwner,
) -> Result<bool, DiskError> {
    let mark = purpose.line_marker();
    let uid = owner.map_or_else(nix::unistd::geteuid, |(uid, _)| uid.into());
    let local =
        nix::unistd::User::from_uid(uid).ok().flatten().map(|it| it.name).unwrap_or_default();
    let (mut rule, map) = match user {
        None => Default::default(),
        // Map root too, because this rule hides the installation's own rules for the role. Root can
        // become PostgreSQL's OS user anyway.
        Some(user) => (
            peer_rule(purpose, user),
            [&local, "root"]
                .map(|it| format!("regent {} {}{mark}\n", quote_name(it), quote_name(user)))
                .concat(),
        ),
    };
    if let Some(user) = user.filter(|_| purpose == SuperuserAccessPurpose::Repair) {
        rule += &format!("host all {} 127.0.0.1/32 scram-sha-256{mark}\n", quote_name(user));
    }
    if user.is_some() && purpose == SuperuserAccessPurpose::Upgrade {
        rule += &format!("host all {REWIND_ROLE} 127.0.0.1/32 scram-sha-256{mark}\n");
    }
    options.shared.admitted.lock().insert(purpose, rule.clone());
    let mut has_changed = false;
    for (file, first) in [("pg_ident.conf", map), (ACTIVE_HBA_FILE, rule)] {
        let path = options.data_dir.join(file);
        let Some(was) = durable::read(&path)? else { continue };
        let text = format!("{first}{}", strip_marked_lines(purpose, &was));
        if text != was && (!first.is_empty() || was.contains(mark)) {
            durable::write_unsynced(&path, &text, owner)?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

/// Quotes a name for `pg_hba.conf`. A name that would have a special meaning there, or end the
/// line, becomes `all`. Such names occur in `reject` rules, so this rejects too many logins but
/// never too few.
fn quote_name(text: &str) -> String {
    match text {
        "" => "all".to_owned(),
        odd if odd.starts_with(['/', '+', '@']) || odd.contains(char::is_control) => {
            "all".to_owned()
        }
        plain => format!("\"{}\"", plain.replace('"', "\"\"")),
    }
}

fn render_admitting_clients(
    options: &PostgresOptions,
    rules: &HbaRuleSet,
    refused: &[SyncCommitOverride],
) -> String {
    let mut text = render_rejecting_clients(options, rules);
    // Data verification reads every database. These rules are only in the open form, so that the
    // closed form stays as earlier releases wrote it.
    let host = if options.tls.is_some() { "hostssl" } else { "host" };
    text += &format!("host all {REWIND_ROLE} 127.0.0.1/32 scram-sha-256\n");
    for peer in &rules.peers {
        text += &format!("{host} all {REWIND_ROLE} {peer} scram-sha-256\n");
    }
    // Reject Regent's roles here, because a client rule for "all" must not apply to them.
    let ours = format!(
        "{},{},{}",
        crate::postgres::names::AGENT_ROLE,
        crate::postgres::names::REPLICATION_ROLE,
        crate::postgres::names::REWIND_ROLE
    );
    text += &format!("local all {ours} reject\nhost all {ours} all reject\n");
    // No role has this name. The agent attempts a login with it to learn which form of the file the
    // server has loaded.
    text += &format!("host postgres {NONEXISTENT_ROLE} 127.0.0.1/32 scram-sha-256\n");
    for one in refused {
        let (database, role) = (quote_name(&one.database), quote_name(&one.role));
        text += &format!("local {database} {role} reject\nhost {database} {role} all reject\n");
    }
    for line in &rules.clients {
        text += line;
        text.push('\n');
    }
    text
}

/// Returns the `pg_hba.conf` text that admits clients under these rules. The client rules are the
/// last lines.
pub(crate) fn render_with_rules(options: &PostgresOptions, rules: &HbaRuleSet) -> String {
    render_admitting_clients(options, rules, &[])
}

/// Returns the `pg_hba.conf` text for a cluster that Regent stops managing. It keeps the current
/// access, and lets `postgres` log in over the Unix socket.
pub(crate) fn render_unmanaged(options: &PostgresOptions) -> String {
    let header = "# Left by Regent, which does not manage this cluster any more.\n";
    let open = render_with_rules(options, &HbaRuleSet::effective(options));
    let rules =
        open.lines().filter(|line| !line.starts_with('#') && !line.contains(NONEXISTENT_ROLE));
    // A repeated rule never matches. An adoption keeps the rules of an earlier release, so they would
    // otherwise accumulate.
    let mut seen = std::collections::BTreeSet::new();
    let rules = ["local all postgres peer"].into_iter().chain(rules).filter(|it| seen.insert(*it));
    header.to_owned() + &rules.map(|line| format!("{line}\n")).collect::<String>()
}

/// Writes `pg_hba.conf`. With `Some`, it admits clients except for the listed database and role
/// pairs; with `None`, it rejects all clients. Fails if a configured rule contains a line break.
pub(crate) fn install(
    options: &PostgresOptions,
    open: Option<&[SyncCommitOverride]>,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let rules = HbaRuleSet::effective(options);
    let lines = rules.peers.iter().chain(&rules.clients);
    if let Some(bad) = lines.into_iter().find(|l| l.contains(['\n', '\r'])) {
        return Err(DiskError::Setting(format!("an access rule has a line break: {bad:?}")));
    }
    let text = match open {
        Some(refused) => render_admitting_clients(options, &rules, refused),
        None => render_rejecting_clients(options, &rules),
    };
    let text = options.shared.admitted.lock().values().cloned().collect::<String>() + &text;
    durable::write_unsynced(&options.data_dir.join(ACTIVE_HBA_FILE), &text, owner)
}

/// Returns true if the `pg_hba.conf` on disk is the form that rejects all clients.
pub(crate) fn rejects_clients(options: &PostgresOptions) -> Result<bool, DiskError> {
    let in_use = durable::read(&options.data_dir.join(ACTIVE_HBA_FILE))?;
    let purposes = [
        SuperuserAccessPurpose::Upgrade,
        SuperuserAccessPurpose::Repair,
        SuperuserAccessPurpose::Agent,
        SuperuserAccessPurpose::Copy,
    ];
    let plain =
        |text| purposes.into_iter().fold(text, |text: String, it| strip_marked_lines(it, &text));
    Ok(in_use.is_some_and(|text| plain(text) == rules_rejecting_clients(options)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn of(role: &str, database: &str) -> SyncCommitOverride {
        let [role, database, value] = [role, database, "off"].map(str::to_owned);
        SyncCommitOverride { role, database, value }
    }

    #[test]
    fn what_is_refused_stands_before_what_is_let_in_and_no_odd_name_lets_more_in() {
        let mut options = PostgresOptions::new("data", 5432);
        options.client_hba = vec!["host all all all scram-sha-256".to_owned()];
        let refused = [of("app", ""), of("a\"b", "d b"), of("/x\ny", "shop")];
        let rules = HbaRuleSet::effective(&options);
        let text = render_admitting_clients(&options, &rules, &refused);
        let line = |expected: &str| text.lines().position(|line| line == expected);
        let open = line("host all all all scram-sha-256").unwrap();
        for expected in [
            "host all \"app\" all reject",
            "host \"d b\" \"a\"\"b\" all reject",
            "host \"shop\" all all reject",
            "local all \"app\" reject",
        ] {
            assert!(line(expected).unwrap() < open, "{expected}: {text}");
        }
        // The open list can be told from the closed one even if it refuses every role.
        let all = render_admitting_clients(&options, &rules, &[of("", "")]);
        let at = |text: &str| all.find(text).unwrap();
        assert!(at(NONEXISTENT_ROLE) < at("host all all all reject"), "{all}");
    }
}
