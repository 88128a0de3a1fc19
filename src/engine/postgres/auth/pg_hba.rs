//! The access list: the one in use is either the closed one or the open one.
//!
//! The closed list lets in only Regent's own roles, each only from where it has work to do. A
//! rename replaces the file, so that the server never reads half of one. The file is never synced.
//! It counts only while a server runs that was told to read it, and the closed list is written
//! before each start.

use crate::error::DiskError;
use crate::facts::SyncCommitOverride;
use crate::postgres::names::{ACTIVE_HBA_FILE, NONEXISTENT_ROLE, REWIND_ROLE};
use crate::postgres::options::{HbaRuleSet, PostgresOptions, SuperuserAccessPurpose};
use crate::postgres::pgdata::durable::{self, FileOwner};

impl SuperuserAccessPurpose {
    /// The end of the lines that [`admit`] writes.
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
    // The agent checks each database as a client meets it.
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
        // A logical slot belongs to a database, and a standby copies it from there. The agent of a site
        // sets the gates in the application's database.
        text += &format!("host all {agent},{stream} 127.0.0.1/32 scram-sha-256\n");
        if options.socket_dir.is_some() {
            text += &format!("local all {agent},{stream} scram-sha-256\n");
        }
    }
    // `samehost` has loopback in it, which is the agent's own way in above.
    let host = if options.tls.is_some() { "hostssl" } else { "host" };
    for peer in &rules.peers {
        // The role that streams asks for the logical slots to synchronise, from version 17 on.
        text += &format!("{host} postgres {rewind},{stream} {peer} scram-sha-256\n");
        text += &format!("{host} replication {stream} {peer} scram-sha-256\n");
    }
    text
}

/// The closed list, for the server of a staged copy.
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

/// Keeps the rule of [`admit`] in the lists that a new start of the agent writes.
pub(crate) fn remember_admission(
    options: &PostgresOptions,
    purpose: SuperuserAccessPurpose,
    user: &str,
) {
    options.shared.admitted.lock().insert(purpose, peer_rule(purpose, user));
}

/// Lets PostgreSQL's user of this host in as the superuser `user` over the socket, in the open and in the
/// closed list; `None` ends that. For a repair `user` may also log in on loopback, with its password. Returns
/// whether the list in use has changed.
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
        // The rule hides the site's own ones for this role. Root can become PostgreSQL's user anyway.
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

/// A name as `pg_hba.conf` wants it. A name that would mean something else there, or end the line,
/// becomes `all`. These names are refused, so `all` refuses too many logins, but never too few.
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
    // A verification reads each database. The closed list stays as earlier releases wrote it.
    let host = if options.tls.is_some() { "hostssl" } else { "host" };
    text += &format!("host all {REWIND_ROLE} 127.0.0.1/32 scram-sha-256\n");
    for peer in &rules.peers {
        text += &format!("{host} all {REWIND_ROLE} {peer} scram-sha-256\n");
    }
    // A client's line may be as wide as "all": it is not for Regent's roles.
    let ours = format!(
        "{},{},{}",
        crate::postgres::names::AGENT_ROLE,
        crate::postgres::names::REPLICATION_ROLE,
        crate::postgres::names::REWIND_ROLE
    );
    text += &format!("local all {ours} reject\nhost all {ours} all reject\n");
    // No role has this name. A login with it tells the agent which list is in use.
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

/// The open list with these rules; the clients' ones are its last lines.
pub(crate) fn render_with_rules(options: &PostgresOptions, rules: &HbaRuleSet) -> String {
    render_admitting_clients(options, rules, &[])
}

/// The rules of a cluster that Regent lets go of: the same people get in from the same places, and
/// the owner of the data by the socket.
pub(crate) fn render_unmanaged(options: &PostgresOptions) -> String {
    let first = "# Left by Regent, which does not manage this cluster any more.\n\
                 local all postgres peer\n";
    let open = render_with_rules(options, &HbaRuleSet::effective(options));
    let lines =
        open.lines().filter(|line| !line.starts_with('#') && !line.contains(NONEXISTENT_ROLE));
    first.to_owned() + &lines.map(|line| format!("{line}\n")).collect::<String>()
}

/// Puts a list in use: the open one but for some, or the closed one. A line break in an option is
/// refused.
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

/// Whether the file in use is the closed list.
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
        let line = |wanted: &str| text.lines().position(|line| line == wanted);
        let open = line("host all all all scram-sha-256").unwrap();
        for wanted in [
            "host all \"app\" all reject",
            "host \"d b\" \"a\"\"b\" all reject",
            "host \"shop\" all all reject",
            "local all \"app\" reject",
        ] {
            assert!(line(wanted).unwrap() < open, "{wanted}: {text}");
        }
        // The open list can be told from the closed one even if it refuses every role.
        let all = render_admitting_clients(&options, &rules, &[of("", "")]);
        let at = |text: &str| all.find(text).unwrap();
        assert!(at(NONEXISTENT_ROLE) < at("host all all all reject"), "{all}");
    }
}
