//! Periodically checks the Valkey server's configuration for problems, and lists the saved copies
//! of discarded data.
//!
//! A review also queries the upstream server, so it runs in a background thread and cannot delay an
//! `observe` call.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::discard::DiscardedCopyKind;
use super::error::{Error, Result};
use super::info::ServerInfo;
use super::resp::RespConnection;
use super::server::{DEFAULT_USER, ValkeyServer, authenticate};
use super::start::{DUAL_CHANNEL_SETTING, REQUIRED_SETTINGS};

/// Interval between reviews, which is long because the configuration rarely changes. A server
/// restart or a change of the replication link triggers a review immediately.
const INTERVAL: Duration = Duration::from_secs(10);
const REVIEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Commands that can change a server's role. `PSYNC` is included because its `FAILOVER` argument
/// promotes a replica.
const ROLE_COMMANDS: [&[&str]; 5] = [
    &["REPLICAOF", "NO", "ONE"],
    &["SLAVEOF", "NO", "ONE"],
    &["FAILOVER"],
    &["CONFIG", "SET", "port", "0"],
    &["PSYNC", "?", "-1"],
];

#[derive(Default)]
pub struct ValkeyConfigReview {
    /// The server's run id and replication link status at the last review, and the time when that
    /// review started.
    last: Option<(String, Instant)>,
    running: Option<JoinHandle<Result<ConfigReviewFindings>>>,
    findings: ConfigReviewFindings,
}

/// The result of one review.
#[derive(Clone, Default)]
pub struct ConfigReviewFindings {
    pub warnings: Vec<String>,
    pub discarded: Vec<String>,
}

impl ValkeyConfigReview {
    /// Returns the findings of the last complete review, and begins another if one is due.
    pub fn findings(
        &mut self,
        server: &Arc<ValkeyServer>,
        info: &ServerInfo,
    ) -> ConfigReviewFindings {
        if let Some(Ok(Ok(found))) =
            self.running.take_if(|it| it.is_finished()).map(JoinHandle::join)
        {
            self.findings = found;
        }
        let subject = ["run_id", "master_link_status"].map(|it| info.text_field(it)).join(" ");
        let is_due =
            self.last.as_ref().is_none_or(|(of, at)| *of != subject || at.elapsed() > INTERVAL);
        if is_due && self.running.is_none() {
            let server = server.clone();
            self.last = Some((subject, Instant::now()));
            self.running = thread::Builder::new().spawn(move || review(&server)).ok();
        }
        self.findings.clone()
    }
}

fn review(server: &ValkeyServer) -> Result<ConfigReviewFindings> {
    let (mut warnings, dir) = (review_configuration(server)?, &server.hello.data_dir);
    let copies = DiscardedCopyKind::Discarded.list(dir).unwrap_or_else(|error| {
        warnings.push(Error::file("list the discarded copies in", dir, &error).to_string());
        Vec::new()
    });
    Ok(ConfigReviewFindings {
        warnings,
        discarded: copies.iter().map(|it| it.display().to_string()).collect(),
    })
}

fn review_configuration(server: &ValkeyServer) -> Result<Vec<String>> {
    let deadline = Instant::now() + REVIEW_TIMEOUT;
    let mut found = Vec::new();
    for login in BTreeSet::from([server.credentials(), server.replication_credentials()]) {
        found.extend(login_warning(
            "this server",
            RespConnection::connect_unix(&server.socket, deadline)?,
            login,
        ));
    }
    let mut connection = match server.connect(deadline) {
        Err(_) if !found.is_empty() => return Ok(found),
        connected => connected?,
    };
    let own = ServerInfo::read(&mut connection)?;
    found.extend(review_users(server, &mut connection)?);
    for (name, required) in REQUIRED_SETTINGS {
        let value = connection.config_get(name)?;
        if value != required {
            found.push(format!("{name} was changed to {value}; a safe failover needs {required}"));
        }
    }
    // Redis does not have this setting, and returns no value for it.
    if connection.config_get(DUAL_CHANNEL_SETTING)? == "yes" {
        found.push(format!("{DUAL_CHANNEL_SETTING} was changed to yes; the driver needs no"));
    }
    let broken = own.upstream().filter(|_| !own.is_streaming());
    if let Some(Ok(upstream)) =
        broken.map(|address| RespConnection::connect_tcp(&address, deadline))
    {
        found.splice(..0, login_warning("the primary", upstream, server.replication_credentials()));
    }
    let read = |address: String| {
        ServerInfo::read(&mut server.log_in(RespConnection::connect_tcp(&address, deadline)?)?)
    };
    if let Some(Ok(upstream)) = own.upstream().filter(|_| own.is_streaming()).map(read) {
        for name in ["maxmemory", "maxmemory_policy"] {
            let (here, there) = (own.text_field(name), upstream.text_field(name));
            if here != there {
                found.push(format!(
                    "{name} is {here} here but {there} on the primary; this server may evict keys \
                     if it is promoted"
                ));
            }
        }
    }
    Ok(found)
}

/// Tries a new login with the password file, and returns a warning if it fails. Existing sessions
/// and replication streams keep working, so they would not reveal a wrong password.
fn login_warning(
    by: &str,
    mut connection: RespConnection,
    login: Option<(&str, &Path)>,
) -> Option<String> {
    let (user, file) = login?;
    match authenticate(&mut connection, user, file).err()? {
        error if error.code() == Some("WRONGPASS") => Some(format!(
            "{by} refuses the password in {}; add it to the user {user} with ACL SETUSER on every \
             server",
            file.display()
        )),
        Error::Other(why) => Some(why),
        _ => None,
    }
}

fn review_users(server: &ValkeyServer, connection: &mut RespConnection) -> Result<Vec<String>> {
    let own = [&server.settings.user, &server.settings.replication_user].map(Option::as_deref);
    let host = &server.hello.listen_host;
    let is_local = ["127.0.0.1", "::1", "localhost"].contains(&host.as_str());
    let (mut found, mut administrators) = (Vec::new(), Vec::new());
    for line in connection.run(&["ACL", "LIST"])? {
        let words: Vec<_> = line.split(' ').collect();
        let ["user", user, ref rules @ ..] = words[..] else { continue };
        let is_default = user == DEFAULT_USER;
        if is_default
            && rules.contains(&"nopass")
            && !is_local
            && connection.config_get("protected-mode")? == "yes"
        {
            found.push(
                "protected mode refuses connections from other hosts; give the default user a \
                 password"
                    .into(),
            );
        }
        if rules.contains(&"off") || !is_default && own.contains(&Some(user)) {
            continue;
        }
        let may_run = |command: &&[&str]| {
            connection
                .run_for_text(&[&["ACL", "DRYRUN", user], *command].concat())
                .is_ok_and(|it| it == "OK")
        };
        if ROLE_COMMANDS.iter().any(may_run) {
            administrators.push(user.to_owned());
        }
    }
    if !administrators.is_empty() {
        let names = administrators.join(", ");
        found.push(format!(
            "these users can change the server's role: {names}; restrict client users with the \
             ACL rules -@admin +role"
        ));
    }
    Ok(found)
}
