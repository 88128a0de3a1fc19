//! The restore of a drill: the newest state of an archive is restored, checked by SQL, and removed.
//!
//! The copy has no network, because a restored database sends the mails and calls the servers of the real
//! one.

use std::path::PathBuf;

use regent_core::time::WallMs;

use super::dirs;
use super::error::refused;
use super::recover::{RecoveredCopy, ReplayTarget};
use super::sandbox::{KernelSupport, NetworkAccess};
use super::staged_copy::StagedCopy;
use crate::capability::{ProgressCallback, StageError};
use crate::postgres::archive::route::RestoreTargetSpec;
use crate::postgres::basebackup::{self, layout};
use crate::postgres::options::{Archive, PostgresOptions};
use crate::postgres::pgdata::durable;

/// How to restore and what to check.
#[derive(Clone, Debug)]
pub struct RestoreDrillSpec {
    /// The archive.
    pub archive: Archive,
    /// The directory below which the copy is made.
    pub dir: PathBuf,
    /// Where PostgreSQL's programs are, if not in the usual places.
    pub bin_dir: Option<PathBuf>,
    /// The user of the server, if this process is root.
    pub run_as: Option<String>,
    /// A database and a query each. The query must answer true.
    pub checks: Vec<(String, String)>,
}

/// What a drill has restored.
#[derive(Clone, Debug)]
pub struct RestoreDrillResult {
    /// The backup.
    pub backup: String,
    /// When its newest commit was made, or the end of the backup if the replay has found no commit.
    pub newest_commit_time: WallMs,
    /// Damaged backups, warnings of the backup program, and what the kernel of this host could not enforce.
    pub caveat: Option<String>,
}

/// The directory of one drill. It is removed however the drill ends.
struct ScratchDirGuard(PostgresOptions);

impl Drop for ScratchDirGuard {
    fn drop(&mut self) {
        let home = durable::parent(&self.0.data_dir);
        if let Err(error) = dirs::remove(&self.0.data_dir).and_then(|()| layout::remove_tree(home))
        {
            tracing::error!(
                %error,
                "cannot delete the temporary copy of the database that the restore drill created; \
                 delete it manually to free the disk space"
            );
        }
    }
}

impl RestoreDrillSpec {
    /// Begins the line of progress for each query of a recipe.
    pub const CHECK_PROGRESS_PREFIX: &str = "checks";

    /// Runs it.
    ///
    /// # Errors
    /// When the restore fails, or a check does not answer true.
    pub async fn run(
        &self,
        progress: ProgressCallback<'_>,
    ) -> Result<RestoreDrillResult, StageError> {
        let home = self.dir.join(format!("regent-drill-{:016x}", rand::random::<u64>()));
        let (bin_dir, run_as) = (self.bin_dir.clone(), self.run_as.clone());
        let options =
            PostgresOptions { bin_dir, run_as, ..PostgresOptions::new(home.join("data"), 5432) };
        let any = options.any_programs()?;
        durable::make_dir(&home, any.owner)?;
        let _scratch = ScratchDirGuard(options.clone());
        let route = self.archive.route((&options, &any), None, RestoreTargetSpec::default()).await;
        let route = route.map_err(add_drill_advice)?;
        let (needs, (_, free)) =
            (route.backup.bytes + (256 << 20), basebackup::device_and_free_bytes(&self.dir)?);
        if needs > free {
            let (dir, needs, free) = (self.dir.display(), needs >> 20, free >> 20);
            return Err(refused(format!(
                "{dir} has {free} MiB free, and the copy needs {needs} MiB"
            )));
        }
        let copy = StagedCopy { programs: options.programs(route.backup.version)?, options };
        let (warnings, _) = copy.restore(&self.archive, &route, progress).await?;
        let wal = (&self.archive, &route, None);
        let (RecoveredCopy { server, newest_commit, .. }, _) = copy
            .recover_archived(wal, (ReplayTarget::default(), 0), NetworkAccess::Nothing, progress)
            .await?;
        // A real restore enters each database, so a drill must not pass without that.
        for (_, database) in server.psql.databases().await? {
            let entered = server.psql.run(&database, "").await;
            entered
                .map_err(|why| refused(format!("cannot connect to database {database}: {why}")))?;
        }
        for (database, sql) in &self.checks {
            progress(format!("{}: {sql}", Self::CHECK_PROGRESS_PREFIX));
            let answer = server
                .psql
                .run(database, &format!("SET search_path = \"$user\", public;\n{sql}"))
                .await?;
            if answer != "t" {
                return Err(refused(format!(
                    "the check {sql:?} returned {answer:?} instead of true"
                )));
            }
        }
        let all: Vec<_> = route
            .caveats
            .into_iter()
            .chain(warnings)
            .chain(KernelSupport::detect().isolation_warning())
            .collect();
        Ok(RestoreDrillResult {
            backup: route.backup.id,
            newest_commit_time: newest_commit.bound(),
            caveat: (!all.is_empty()).then(|| all.join("; ")),
        })
    }
}

/// A refusal may advise options of `database restore`, which a drill lacks.
fn add_drill_advice(error: StageError) -> StageError {
    const DRILL_ADVICE: &str = "a drill cannot choose a timeline or a backup. After an upgrade, \
        install both PostgreSQL versions on the drill's host, or take a new \
        backup";
    match error {
        StageError::Refused(mut why) if why.iter().any(|line| line.contains(" --")) => {
            // The record of a drill keeps only the beginning.
            why.insert(1, DRILL_ADVICE.to_owned());
            StageError::Refused(why)
        }
        other => other,
    }
}
