//! Checks that a standby has replayed `regent agent adopt --prepare`, and that its passfile fits.
//!
//! An adopted standby has no upstream until the service has a primary, and its agent must log in
//! before it gives the standby one. A standby that lacks Regent's roles would never receive them.

use super::{AdoptionReport, ServerFacts};
use crate::error::DiskError;
use crate::postgres::auth::{passfile, scram};
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;

/// Queries for the state of Regent's roles and of WAL replay. Changing the owner of `regent.canary`
/// is the last of the statements that create the roles.
pub(super) const FACTS_SQL: &str = "SELECT 'verifier.' || rolname || '=' || rolpassword FROM pg_authid
  WHERE rolname LIKE 'regent%' AND rolcanlogin AND has_database_privilege(oid, 'postgres', 'CONNECT');
SELECT 'prepared=' || EXISTS (SELECT FROM pg_tables
  WHERE (schemaname, tablename, tableowner) = ('regent', 'canary', 'regent_agent'));
SELECT 'delay=' || current_setting('recovery_min_apply_delay');
SELECT 'paused=' || pg_is_wal_replay_paused() WHERE pg_is_in_recovery();
SELECT 'streaming=' || EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming');
SELECT 'backlog=' || pg_size_pretty(bytes)
  FROM pg_wal_lsn_diff(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) AS bytes WHERE bytes > 0;
";

/// Returns the reason, with its fix, why this standby will not replay new WAL promptly.
fn replay_hindrance(facts: &ServerFacts) -> Option<String> {
    match facts.get("delay") {
        _ if facts.get("paused") == "true" => {
            Some("WAL replay is paused: run SELECT pg_wal_replay_resume()".to_owned())
        }
        "0" | "" if facts.get("streaming") == "true" => None,
        "0" | "" => Some("it does not stream from the primary: repair its replication".to_owned()),
        delay => Some(format!(
            "recovery_min_apply_delay is {delay}: wait that long after --prepare, or set it to 0"
        )),
    }
}

impl AdoptionReport {
    /// Records what keeps this standby's agent from logging in. `facts` is `None` if the server
    /// could not be queried.
    pub(super) fn check_standby(
        &mut self,
        options: &PostgresOptions,
        facts: Option<&ServerFacts>,
    ) -> Result<(), DiskError> {
        let path = options.passfile.display();
        let has_passfile = durable::read(&options.passfile)?.is_some_and(|it| !it.is_empty());
        if !has_passfile {
            self.obstacles.push(format!(
                "{path} is missing: --prepare creates this file on the primary's host, so copy it \
                 from there afterwards"
            ));
        }
        let Some(facts) = facts else {
            if self.running.is_none() {
                self.notes.push(
                    "the server is stopped, so it is unknown whether it has replayed --prepare \
                     and whether the passfile fits; if not, its agent cannot log in, and the \
                     instance must be cloned again"
                        .to_owned(),
                );
            }
            return Ok(());
        };
        let roles = [AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE];
        let verifier = |role: &str| facts.get(&format!("verifier.{role}"));
        // The review of the configuration reports a passfile that lacks a role.
        let is_wrong = |role: &&str| {
            passfile::password(&options.passfile, role)
                .is_ok_and(|secret| !scram::matches_password(verifier(role), &secret))
        };
        let hindrance = replay_hindrance(facts);
        if facts.get("prepared") != "true" || roles.iter().any(|role| verifier(role).is_empty()) {
            let cause = match (hindrance, facts.get("backlog")) {
                (Some(hindrance), _) => format!("and {hindrance}"),
                // Without a passfile, the operator has presumably not run `--prepare` yet.
                (None, _) if !has_passfile => return Ok(()),
                (None, "") => "although it has replayed all WAL that it received: run --prepare \
                     on the primary, or wait for the rest of the WAL"
                    .to_owned(),
                (None, backlog) => {
                    format!("because its replay is {backlog} behind: try again later")
                }
            };
            self.obstacles.push(format!(
                "this standby has not replayed the roles that --prepare creates, {cause}"
            ));
            self.awaits_replay = has_passfile;
        } else if let Some(role) = roles.into_iter().find(is_wrong) {
            let lag =
                hindrance.map(|it| format!("; if it is that file, the standby lags, as {it}"));
            self.obstacles.push(format!(
                "the password of {role} in {path} is wrong for this standby: copy the passfile \
                 from the primary's host again{}",
                lag.unwrap_or_default()
            ));
            self.awaits_replay = true;
        } else if facts.get("streaming") != "true" {
            self.notes.push(
                "this standby does not stream; if the primary has removed WAL that it needs, its \
                 agent will clone the database again"
                    .to_owned(),
            );
        }
        Ok(())
    }
}
