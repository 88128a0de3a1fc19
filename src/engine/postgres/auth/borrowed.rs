//! Handles logins on a standby of an external primary, under the takeover role creation rule (O5).
//!
//! A standby cannot create roles, so the agent logs in as a superuser of the external primary, over
//! the Unix socket with `peer` authentication. After promotion, one transaction creates Regent's
//! roles, removes the epochs of any other Regent installation, and tags the `regent` schema. Each
//! standby switches to Regent's roles when it sees that tag.

use std::path::PathBuf;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use regent_core::mutant::{Mutant, is_rule_disabled};
use tokio::time::{Instant, sleep, timeout_at};

use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::facts::DataDirInspection;
use crate::postgres::auth::{passfile, pg_hba};
use crate::postgres::connection::link::{SessionPurpose, SqlSession, get};
use crate::postgres::connection::observe::has_taken_over;
use crate::postgres::instance::{self, Postgres};
use crate::postgres::names::AGENT_ROLE;
use crate::postgres::options::{BorrowedLogin, PostgresOptions, SuperuserAccessPurpose};
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::{initdb, marker, pg_control};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for logins that are already in progress as the superuser to finish.
const LOGIN_DRAIN_TIME: Duration = Duration::from_millis(500);

/// Returns the path of the state file, which holds the superuser's name followed by one service tag
/// per line.
fn state_file_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("outside")
}

impl PostgresOptions {
    /// Loads the borrowed superuser's name and the tags from the state file when the agent starts.
    pub(in crate::postgres) fn load_borrowed_login(&self) -> Result<(), DiskError> {
        let text = durable::read(&state_file_path(self))?.unwrap_or_default();
        let mut lines = text.lines().map(str::to_owned);
        let found =
            lines.next().map(|superuser| BorrowedLogin { superuser, tags: lines.collect() });
        if let Some(found) = &found {
            pg_hba::remember_admission(self, SuperuserAccessPurpose::Copy, &found.superuser);
        }
        *self.shared.borrowed.lock() = found;
        Ok(())
    }
}

/// Adds the `pg_hba.conf` rule for the borrowed superuser, if the data is a clone of an external
/// primary.
pub(crate) fn admit_borrowed_superuser(
    options: &PostgresOptions,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let Some(it) = options.borrowed() else { return Ok(()) };
    pg_hba::admit(options, SuperuserAccessPurpose::Copy, Some(&it.superuser), owner).map(drop)
}

/// Creates Regent's roles on a promoted standby of an external primary, unless they already exist.
pub(crate) async fn create_regent_roles(
    pg: &Postgres,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let Some(borrowed) = pg.options.borrowed() else { return Ok(()) };
    let monitor = pg.monitor(by).await?;
    let state =
        monitor.row("read PostgreSQL's state", "SELECT pg_is_in_recovery() AS is", by).await?;
    if get(&state, "is")? || has_taken_over(&monitor, &borrowed, by).await? {
        return Ok(());
    }
    let secrets = pg.run_file_io(|options, _| passfile::read(&options.passfile)).await?;
    let tag = escape_literal(borrowed.tags.last().map_or("", String::as_str));
    // Commit locally, because no standby can log in before this commit. The epoch's commit follows
    // and waits for the standbys. Logging is disabled to hide the passwords, and event triggers are
    // disabled so that they cannot reject a statement.
    let sql = "SET log_statement = 'none'; SET log_min_duration_statement = -1;
        SET log_min_error_statement = 'panic'; SET synchronous_commit = 'local';
        SET session_replication_role = 'replica'";
    let roles = initdb::create_roles_sql(&secrets, pg.programs().version);
    let epochs = if is_rule_disabled(Mutant::ForeignEpochsRemoved) {
        ""
    } else {
        "DELETE FROM regent.epoch;"
    };
    let roles = format!("BEGIN; {roles} {epochs} COMMENT ON SCHEMA regent IS {tag}; COMMIT");
    let (link, what) = (
        SqlSession::open(&pg.options, AGENT_ROLE, SessionPurpose::Commits, by).await?,
        "create Regent's roles",
    );
    for statements in [sql, &roles] {
        timeout_at(by, link.execute(what, statements))
            .await
            .map_err(|_| SqlError::TimedOut(what))??;
    }
    tracing::info!(
        "created Regent's database roles on this instance, which was a standby of an external \
         primary and has now been promoted"
    );
    Ok(())
}

impl Postgres {
    /// See [`crate::ExternalStandbyOperations::become_copy`].
    pub async fn become_copy(&self) -> Result<u32, DiskError> {
        let refused = |why: &str| Err(DiskError::Setting(why.to_owned()));
        let Some(source) = self.options.shared.source.lock().clone() else {
            return refused("the service does not follow an external primary");
        };
        if self.options.socket_dir.is_none() {
            return refused(
                "postgres.socket_dir must be set, because the agent connects to a standby of an \
                 external primary through the Unix socket",
            );
        }
        let was = self.options.borrowed();
        let is_free = async || {
            let is_clone = marker::interrupted(&self.options)?.is_some();
            Ok::<_, DiskError>(
                is_clone
                    || pg_control::discover(&self.options, self.programs()).await?
                        == DataDirInspection::Empty,
            )
        };
        if was.is_none() && !is_free().await? {
            return refused(
                "the data directory is not a clone of the external primary. To serve this data, \
                 delete the service and declare it without policy.follow. To follow the external \
                 primary, move the files away",
            );
        }
        let user = source.user.clone();
        let secrets = self
            .run_file_io(move |it, _| {
                passfile::password(&it.passfile, &user).and(passfile::read(&it.passfile))
            })
            .await;
        let secrets = secrets.map_err(|error| {
            DiskError::Setting(format!(
                "{error}; `regent agent init --follow-user` writes the passfile"
            ))
        })?;
        // Keep earlier tags. A service that is declared again gets a new tag, but the data may
        // carry the former one.
        let (mut tags, tag) = (
            was.clone().map(|it| it.tags).unwrap_or_default(),
            format!("Regent {:016x}", source.tag),
        );
        tags.retain(|it| *it != tag);
        tags.push(tag);
        let now = BorrowedLogin { superuser: source.superuser, tags };
        if was.as_ref() != Some(&now) {
            self.modify_files(move |options, programs| {
                durable::make_dir(&options.state_dir, programs.owner)?;
                let text = format!("{}\n{}\n", now.superuser, now.tags.join("\n"));
                durable::write(&state_file_path(options), &text, programs.owner)?;
                *options.shared.borrowed.lock() = Some(now);
                admit_borrowed_superuser(options, programs.owner)
            })
            .await?;
        }
        // A 16-bit checksum is too short to reveal the passwords.
        let all = [&secrets.agent, &secrets.replication, &secrets.rewind]
            .map(|it| it.reveal())
            .join("\n");
        Ok(crc32c::crc32c(all.as_bytes()) & 0xffff)
    }

    /// See [`crate::ExternalStandbyOperations::end_copy`].
    pub async fn end_copy(&self, server: &dyn ServerProcess) -> Result<(), ServerChangeError> {
        let Some(borrowed) = self.options.borrowed() else { return Ok(()) };
        let by = Instant::now() + QUERY_TIMEOUT;
        if !has_taken_over(&*self.monitor(by).await?, &borrowed, by).await? {
            return Ok(());
        }
        self.modify_files(|options, _| {
            durable::remove(&state_file_path(options))
                .and_then(|()| durable::sync_dir(&options.state_dir))
        })
        .await?;
        *self.options.shared.borrowed.lock() = None;
        // Repeat, because a session that is in use survives the first call.
        for _ in 0..3 {
            instance::close_all(self);
            sleep(LOGIN_DRAIN_TIME).await;
        }
        self.modify_files(|options, programs| {
            pg_hba::admit(options, SuperuserAccessPurpose::Copy, None, programs.owner)
        })
        .await?;
        tracing::info!(
            "this instance now has Regent's roles; the agent no longer connects as a superuser"
        );
        server.reload().await.map_err(ServerChangeError::Signal)
    }
}
