//! Runs a restore drill: restores the newest state in a backup archive, checks it with SQL queries,
//! and deletes it.
//!
//! The restored copy has no network access. Otherwise it could send the same emails and call the
//! same servers as the production database.

use std::path::PathBuf;

use regent_core::time::WallMs;

use super::dirs;
use super::error::refused;
use super::recover::{RecoveredCopy, ReplayTarget};
use super::sandbox::{KernelSupport, NetworkAccess};
use super::staged_copy::StagedCopy;
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::postgres::archive::route::RestoreTargetSpec;
use crate::postgres::basebackup::{self, layout};
use crate::postgres::options::{BackupArchiveOptions, PostgresOptions};
use crate::postgres::pgdata::durable;

/// Describes what a restore drill restores and checks.
#[derive(Clone, Debug)]
pub struct RestoreDrillSpec {
    /// The backup archive to restore from.
    pub archive: BackupArchiveOptions,
    /// Parent directory of the temporary copy.
    pub dir: PathBuf,
    /// Directory of the PostgreSQL binaries. `None` searches the usual locations.
    pub bin_dir: Option<PathBuf>,
    /// Operating system user that runs the server if this process is root.
    pub run_as: Option<String>,
    /// Pairs of a database name and a query that must return true in that database.
    pub checks: Vec<(String, String)>,
}

/// The result of a successful restore drill.
#[derive(Clone, Debug)]
pub struct RestoreDrillResult {
    /// ID of the backup that was restored.
    pub backup: String,
    /// Time of the newest restored commit, or the end of the backup if WAL replay found no commit.
    pub newest_commit_time: WallMs,
    /// Warnings about damaged backups, from the backup tool, and about isolation that the kernel
    /// could not enforce. `None` if there are none.
    pub caveat: Option<String>,
}

/// Guard that deletes a drill's temporary directory, however the drill ends.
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
    /// Prefix of the progress message that is reported for each check query.
    pub const CHECK_PROGRESS_PREFIX: &str = "checks";

    /// Restores the archive into a temporary directory and runs the check queries.
    ///
    /// # Errors
    /// Fails if the restore fails or a check does not return true.
    pub async fn run(
        &self,
        progress: ProgressCallback<'_>,
    ) -> Result<RestoreDrillResult, CutoverPhaseError> {
        let home = self.dir.join(format!("regent-drill-{:016x}", rand::random::<u64>()));
        let (bin_dir, run_as) = (self.bin_dir.clone(), self.run_as.clone());
        let options =
            PostgresOptions { bin_dir, run_as, ..PostgresOptions::new(home.join("data"), 5432) };
        let any = options.any_programs()?;
        durable::make_dir(&home, any.owner)?;
        let _scratch = ScratchDirGuard(options.clone());
        let route = self.archive.route((&options, &any), None, RestoreTargetSpec::default()).await;
        let (route, _) = route.map_err(add_drill_advice)?;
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
        // A real restore connects to every database, so the drill must fail if that is impossible.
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
            newest_commit_time: newest_commit.time_upper_bound(),
            caveat: (!all.is_empty()).then(|| all.join("; ")),
        })
    }
}

/// Adds an explanation to an error that suggests options of `database restore`, because a drill has
/// no such options.
fn add_drill_advice(error: CutoverPhaseError) -> CutoverPhaseError {
    const DRILL_ADVICE: &str = "a drill cannot choose a timeline or a backup. After an upgrade, \
        install both PostgreSQL versions on the drill's host, or take a new \
        backup";
    match error {
        CutoverPhaseError::Refused(mut why) if why.iter().any(|line| line.contains(" --")) => {
            // Insert the advice near the front, because the stored drill record keeps only the
            // beginning of the error.
            why.insert(1, DRILL_ADVICE.to_owned());
            CutoverPhaseError::Refused(why)
        }
        other => other,
    }
}
