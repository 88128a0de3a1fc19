//! Builds the staged copy for a point-in-time restore, from the backup archive or from a delayed
//! standby, and lists the commits that the restore discards.

use std::time::Duration;

use regent_core::calendar::format_utc;
use regent_core::cutover::{CutoverGoal, CutoverOrder};
use regent_core::role::Lsn;
use regent_core::time::WallMs;

use super::error::refused;
use super::newest_commit::NewestCommit;
use super::recover::{self, RecoveredCopy, ReplayTarget};
use super::sandbox::NetworkAccess;
use super::server::StagedServer;
use super::staged_copy::StagedCopy;
use super::tally::{self, CommitTally};
use super::{Staging, remains, subscriptions};
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::orders::CopySourceServer;
use crate::postgres::archive::owner;
use crate::postgres::pgdata::pg_control;
use crate::postgres::wal::pg_wal;

/// Selects the databases that `DROP DATABASE` has marked invalid, with that
/// transaction's ID (`xmax`). The statement removes the files before it commits.
const INVALID_DATABASES_SQL: &str = "SELECT xmax, datname FROM pg_database WHERE datconnlimit = -2";

/// A copy that has replayed to its target.
struct ReplayedCopy {
    copy: StagedCopy,
    server: StagedServer,
    /// LSN at which the replay began. It ended at `fork`.
    redo: Lsn,
    fork: Lsn,
    newest_commit: NewestCommit,
    /// LSN from which the instance's own commits are discarded. `None` if its data has a different
    /// system identifier.
    lost_from: Option<Lsn>,
    warnings: Vec<String>,
    archive_timeout: Option<Duration>,
}

impl Staging {
    /// Builds the staged copy and returns its notes. The flag is true for a restore in place, in
    /// which the copy comes from the same database as this instance's own data.
    pub(super) async fn restore(
        &mut self,
        order: &CutoverOrder,
        (of, delayed): (&str, Option<&CopySourceServer>),
        to: Option<WallMs>,
        progress: ProgressCallback<'_>,
    ) -> Result<(Vec<String>, bool), CutoverPhaseError> {
        let mut done =
            self.replay(order, (of, delayed), ReplayTarget { to, before: None }, progress).await?;
        let mut notes = Vec::new();
        if let Some((before, database)) =
            find_unfinished_drop(&done).await?.filter(|_| to.is_some())
        {
            progress(format!(
                "restarting the restore, because the target time is within DROP DATABASE {database}"
            ));
            drop(done);
            self.discard().await?;
            done = self
                .replay(order, (of, delayed), ReplayTarget { to, before: Some(before) }, progress)
                .await?;
            let invalid = done.server.psql.run("postgres", INVALID_DATABASES_SQL).await?;
            if invalid.lines().any(|line| line.split_once('|').is_some_and(|it| it.1 == database)) {
                let why = format!(
                    "DROP DATABASE {database} was in progress: choose an earlier target time"
                );
                return Err(refused(why));
            }
            notes.push(format!(
                "the target time falls within DROP DATABASE {database}, so the restore stops \
                 before that statement"
            ));
        }
        self.archive_timeout = done.archive_timeout;
        let is_in_place = done.lost_from.is_some();
        let (
            options,
            ReplayedCopy { copy, server, redo, fork, newest_commit, lost_from, warnings, .. },
        ) = (self.live.options.clone(), done);
        notes.extend(warnings);
        notes.push(match newest_commit {
            NewestCommit::At(at) => {
                format!("the last restored commit is from {}, at LSN {fork}", format_utc(at))
            }
            NewestCommit::NotAfter(at) => {
                format!(
                    "replay ended at LSN {fork} without replaying a commit; the restored data has \
                     no commit later than {}",
                    format_utc(at)
                )
            }
        });
        self.install_regent_roles(&server).await?;
        // Record that the archive still belongs to this service, whatever the system identifier of
        // the restored data.
        let known = self.live.archived_systems().await.unwrap_or_default();
        if let Some(own) = options.archive.as_ref().filter(|_| !known.is_empty()) {
            server.psql.run("postgres", &owner::record_systems_sql(&own.service, &known)).await?;
        }
        if let Some(sql) = self.live.findings_sql_for_restore().await {
            server.psql.run("postgres", &sql).await?;
        }
        let is_other = options.archive.as_ref().is_some_and(|own| own.service != of);
        notes.extend(subscriptions::handle_restored_copy(&server.psql, !is_other).await?);
        notes.extend(remains::restored_prepared_notes(&server.psql).await?);
        if let Some(from) = lost_from {
            progress("listing the commits after the target time".to_owned());
            let list = options.state_dir.join(format!("after-{}.txt", order.id));
            let mut tally = CommitTally::new(&server.psql, Some(list.clone())).await?;
            tally
                .count_commits_from((redo.min(from), from), &options, self.live.programs())
                .await?;
            notes.extend(tally.summary("after the target time, so far"));
            notes.push(format!("{} lists every transaction in {}", self.me, list.display()));
            self.tally = Some(tally);
        } else if pg_control::data_version(&options.data_dir)?.is_some() {
            let why = "the current data has a different system identifier or cannot be read";
            notes.push(format!("{why}, so its commits cannot be listed: all of it is moved aside"));
        } else if !is_other {
            notes.push(format!(
                "{} has no data, so later commits are unknown: those after the \
                target time cannot be listed",
                self.me
            ));
        }
        self.staged = Some((copy, server));
        Ok((notes, is_in_place))
    }

    async fn replay(
        &self,
        order: &CutoverOrder,
        (of, delayed): (&str, Option<&CopySourceServer>),
        target: ReplayTarget,
        progress: ProgressCallback<'_>,
    ) -> Result<ReplayedCopy, CutoverPhaseError> {
        let (options, reach) = (&self.live.options, NetworkAccess::Port(self.free_port()));
        if let Some(source) = delayed {
            let copy = self.new_copy(order, self.live.programs().version)?;
            copy.clone_from(source, progress).await?;
            // Query the standby again, because it may have advanced since the plan. Its current
            // state is at least as recent as the clone's.
            let start = NewestCommit::of_standby(options, source).await?;
            let wal = copy.options.state_dir.join("wal");
            let own = options.data_dir.join("pg_wal");
            let line = pg_wal::newest_timeline(
                &options.data_dir,
                copy.fetch_standby_wal(source, &wal).await?,
            )?;
            // A standby that has not streamed since a failover lacks the newest WAL, which its slot
            // retains on this instance.
            let command = format!(
                "{} || {}",
                recover::restore_command_for_dir(&own),
                recover::restore_command_for_dir(&wal)
            );
            let (from, to) = ((command, line), (target, order.timeline.max(line + 1)));
            let tell = |_: &StagedServer, stall: Option<String>| {
                progress(stall.unwrap_or_else(|| "replaying the delayed standby's WAL".to_owned()));
            };
            let RecoveredCopy { server, redo, fork, newest_commit } =
                copy.recover(start, from, to, reach, tell).await?;
            let (lost_from, warnings, archive_timeout) = (Some(fork), Vec::new(), None);
            return Ok(ReplayedCopy {
                copy,
                server,
                redo,
                fork,
                newest_commit,
                lost_from,
                warnings,
                archive_timeout,
            });
        }
        let archive = self.archive(of)?;
        let (route, own) = self.plan_restore_route(&archive, target.to, order).await?;
        let copy = self.new_copy(order, route.backup.version)?;
        let (mut warnings, archive_timeout) = copy.restore(&archive, &route, progress).await?;
        let wal = (&archive, &route, own.as_ref().map(|_| options.data_dir.join("pg_wal")));
        let (RecoveredCopy { server, redo, fork, newest_commit }, shortfall) =
            copy.recover_archived(wal, (target, order.timeline), reach, progress).await?;
        warnings.extend(shortfall);
        // If the restore follows another history, everything after the common part is discarded.
        // The replay may have stopped before the histories diverge.
        let lost_from =
            own.map(|own| route.line.last_common_lsn(fork, &own).unwrap_or(fork).min(fork));
        Ok(ReplayedCopy {
            copy,
            server,
            redo,
            fork,
            newest_commit,
            lost_from,
            warnings,
            archive_timeout,
        })
    }

    /// Adds advice to a failed clone of the restored copy if it reports a bad page checksum, since
    /// that damage comes from the backup.
    pub(super) async fn explain_clone_failure(
        &self,
        order: &CutoverOrder,
        error: CutoverPhaseError,
    ) -> CutoverPhaseError {
        let CutoverGoal::Restore { of, to, delayed: None } = &order.goal else { return error };
        if !error.with_causes().contains("checksum") {
            return error;
        }
        let found =
            async { self.plan_restore_route(&self.archive(of.as_str())?, *to, order).await };
        match found.await {
            Ok((route, _)) => recover::with_backup_advice(&error, &route),
            Err(_) => error,
        }
    }
}

/// Returns the first WAL record and the database of a `DROP DATABASE` that was in
/// progress at the target. A drop that was interrupted long before has no record in the copy's WAL,
/// and its database stays invalid.
async fn find_unfinished_drop(
    done: &ReplayedCopy,
) -> Result<Option<(Lsn, String)>, CutoverPhaseError> {
    let mut all = Vec::new();
    for line in done.server.psql.run("postgres", INVALID_DATABASES_SQL).await?.lines() {
        let (xid, name) =
            line.split_once('|').ok_or_else(|| refused("pg_database cannot be read"))?;
        let first =
            tally::find_drop_database_start(&done.copy, xid, (done.redo, done.fork)).await?;
        all.extend(first.map(|first| (first, name.to_owned())));
    }
    Ok(all.into_iter().min())
}
