//! The restore of a drill: the newest state of an archive is restored, checked by SQL, and removed.
//!
//! The copy replays as a standby, which runs no job. It opens only in a network of its own, because a
//! database that is restored sends the mails and calls the servers of the real one.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::time::WallMs;
use tokio::time::Instant;

use super::server::{Reach, Server};
use super::{Copy, Progress, StageError, dirs, recover, refused};
use crate::postgres::archive::catalog::{Route, segment_of};
use crate::postgres::archive::{Archive, word};
use crate::postgres::options::Options;
use crate::postgres::{copy, durable};

/// How to restore and what to check.
#[derive(Clone, Debug)]
pub struct Recipe {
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
pub struct Trial {
    /// The backup.
    pub backup: String,
    /// When its newest commit was made.
    pub newest: WallMs,
}

/// The directory of one drill. It is removed however the drill ends.
struct Scratch(Options);

impl Drop for Scratch {
    fn drop(&mut self) {
        let home = durable::parent(&self.0.data_dir);
        if let Err(error) = dirs::remove(&self.0.data_dir).and_then(|()| copy::remove_tree(home)) {
            tracing::error!(%error, "the restored copy is still there");
        }
    }
}

impl Recipe {
    /// Runs it.
    ///
    /// # Errors
    /// When the restore fails, or a check does not answer true.
    pub async fn run(&self, progress: Progress<'_>) -> Result<Trial, StageError> {
        let home = self.dir.join(format!("regent-drill-{}", std::process::id()));
        let (bin_dir, run_as) = (self.bin_dir.clone(), self.run_as.clone());
        let options = Options { bin_dir, run_as, ..Options::new(home.join("data"), 5432) };
        let any = options.any_programs()?;
        let route = self.archive.list(&options, &any).await?.route(None, None).map_err(refused)?;
        let (needs, (_, free)) = (route.backup.bytes + (256 << 20), copy::free(&self.dir)?);
        if needs > free {
            let (dir, needs, free) = (self.dir.display(), needs >> 20, free >> 20);
            return Err(refused(format!(
                "{dir} has {free} MiB free, and the copy needs {needs} MiB"
            )));
        }
        if route.backup.space_count > 0 {
            return Err(refused("the backup has tablespaces, which a drill cannot isolate"));
        }
        let copy =
            Copy { programs: options.programs(route.backup.version)?, options: options.clone() };
        let _scratch = Scratch(options);
        durable::make_dir(&home, copy.programs.owner)?;
        copy.restore(&self.archive, &route, progress).await?;
        self.replay(&copy, &route, progress).await?;
        let (from, to) =
            (("false".to_owned(), route.line.timeline), (None, route.newest_timeline + 1));
        let (server, _) = copy.recover(from, to, Reach::Nothing, |_| {}).await?;
        let sql = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint";
        let newest =
            server.psql.run("postgres", sql).await?.parse().map_or(route.backup.ended, WallMs);
        for (database, sql) in &self.checks {
            progress(format!("checks: {sql}"));
            let answer = server
                .psql
                .run(database, &format!("SET search_path = \"$user\", public;\n{sql}"))
                .await?;
            if answer != "t" {
                return Err(refused(format!(
                    "the check {sql:?} has answered {answer:?}, and not true"
                )));
            }
        }
        Ok(Trial { backup: route.backup.id, newest })
    }

    /// Replays until the server asks for a segment beyond the archive's last one.
    async fn replay(
        &self,
        copy: &Copy,
        route: &Route,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        let missing = copy.options.data_dir.with_extension("missing");
        let (program, note) =
            (self.archive.command(&copy.options), word(&missing.display().to_string()));
        let command = format!("{program} fetch %f %p || {{ echo %f >> {note}; exit 1; }}");
        let mut settings = recover::replay_settings(command, route.line.timeline);
        settings.insert("wal_retrieve_retry_interval", "1s".to_owned());
        let mut server =
            Server::start(&copy.options, &copy.programs, Reach::Socket, settings).await?;
        let begun = Instant::now();
        loop {
            server.is_alive()?;
            let asked = durable::read(&missing)?.unwrap_or_default();
            let ours = |name: &&str| {
                segment_of(name, route.segment_bytes)
                    .is_some_and(|it| route.line.file_of(it, route.segment_bytes) == *name)
            };
            if let Some(name) = asked.lines().find(ours) {
                return match segment_of(name, route.segment_bytes) > Some(route.segments.1) {
                    true => server.stop().await,
                    false => Err(refused(format!(
                        "the WAL segment {name} cannot be fetched: {}",
                        server.errors()
                    ))),
                };
            }
            progress(recover::replayed(&server, route, begun));
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}
