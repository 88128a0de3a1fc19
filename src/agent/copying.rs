//! Steps that bring this instance's data in line with the primary's: compare and rewind.

use regent_core::agent::Done;
use regent_core::id::InstanceName;
use regent_core::role::Position;
use regent_engine::{HistoryFile, RebuildError, Relation};

use crate::local::found;
use crate::step_error::{StepError, failed};
use crate::steps::{SOON, Tools};

/// The data directory is of another cluster, so it is no instance's copy. The agent neither starts
/// nor rewinds nor replaces it.
fn other_cluster(doing: &'static str, of: &InstanceName, found: u64, wanted: u64) -> StepError {
    let why = format!(
        "the data directory belongs to a different PostgreSQL cluster: its system identifier is \
         {found}, but {of} has the system identifier {wanted}; the agent will not start or change \
         it. Move it away so that the agent can clone {of}"
    );
    StepError { doing, why }
}

/// A former primary archives its last segments for so long before it rejoins. Commits may wait for it.
const LEFTOVERS: std::time::Duration = std::time::Duration::from_secs(10);

impl Tools {
    /// A standby ends when it replays a new tablespace for which this host has no directory.
    pub(crate) async fn make_tablespaces(&self, upstream: &InstanceName) {
        let Ok(source) = self.source(upstream) else { return };
        match self.engine.make_tablespaces(&source, SOON).await {
            Ok(absent) if absent.is_empty() => {}
            Ok(absent) => {
                let absent: Vec<_> = absent.iter().map(|dir| dir.to_string_lossy()).collect();
                tracing::error!(
                    absent = absent.join(", "),
                    "cannot create tablespace directories; create them, owned by PostgreSQL's user"
                );
            }
            Err(error) => tracing::debug!(%error, "cannot list the primary's tablespaces"),
        }
    }

    /// A refusal is an answer too, so this step does not fail.
    pub(crate) async fn ask_upstream(&self, name: &InstanceName) -> Done {
        let ask = async {
            let source = self.source(name)?;
            let line = self.engine.source_line(&source, SOON).await;
            let line = line.map_err(failed("querying the upstream server"))?;
            if let Err(error) =
                self.engine.restream(&self.upstream(name)?, &line, &self.guard).await
            {
                tracing::warn!(
                    %error,
                    "cannot update this standby's replication settings for its upstream server; \
                     replication may stay interrupted"
                );
            }
            Ok(())
        };
        let tell = |error: &StepError| {
            tracing::info!(
                %error,
                upstream = %name,
                "the upstream server is not responding as a primary; this standby is waiting for it"
            )
        };
        let is_primary = ask.await.inspect_err(tell).is_ok();
        Done::AskedUpstream { is_primary }
    }

    pub(crate) async fn compare(&self, name: &InstanceName) -> Result<Done, StepError> {
        let doing = "comparing timeline histories";
        let source = self.source(name)?;
        let line =
            self.engine.source_line(&source, self.for_login()).await.map_err(failed(doing))?;
        match tokio::time::timeout(LEFTOVERS, self.engine.archive_leftovers(&line.history)).await {
            Ok(Ok(0)) => {}
            Ok(Ok(count)) => {
                tracing::info!(count, "archived the remaining WAL segments of this former primary")
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "this former primary cannot archive its last WAL segments, \
                    so they may be missing from the archive")
            }
            Err(_) => {
                tracing::warn!(
                    "archiving this former primary's last WAL segments timed out, so \
                    they may be missing from the archive"
                )
            }
        }
        let mut relation = self.engine.compare(&line).await.map_err(failed(doing))?;
        if self.is_outside(name) && matches!(relation, Relation::Follows | Relation::Diverged) {
            let own = self.engine.wal_end().await.map_err(failed(doing))?;
            // O1: a former primary of the source must not replace a newer copy.
            if own.timeline > line.history.timeline {
                return Err(StepError {
                    doing,
                    why: format!(
                        "{name} is on an older timeline than this instance, so it may be \
                        a former primary; this instance keeps its newer data and does not follow \
                        it"
                    ),
                });
            }
            let from = Position { end: own.end, timeline: own.timeline, ..Position::default() };
            if relation == Relation::Follows && self.engine.lacks_wal(&source, from).await {
                relation = Relation::WalGone { from: own.end };
            }
        }
        let diverged = match relation {
            Relation::Follows => false,
            Relation::Diverged => true,
            Relation::WalGone { from } => {
                let why = format!(
                    "{name} no longer has the WAL starting at {from}, so this instance must be \
                     cloned again"
                );
                tracing::warn!(
                    why,
                    "this standby cannot catch up by streaming from its upstream server; it must \
                     be cloned again"
                );
                return Ok(Done::NeedsClone(why));
            }
            Relation::OtherCluster { found, wanted } => {
                return Err(other_cluster(doing, name, found, wanted));
            }
        };
        Ok(Done::Compared { has_diverged: diverged })
    }

    pub(crate) async fn rewind(&self, name: &InstanceName) -> Result<Done, StepError> {
        let doing = "rewinding";
        let source = self.source(name)?;
        let line =
            self.engine.source_line(&source, self.for_login()).await.map_err(failed(doing))?;
        if let Relation::OtherCluster { found, wanted } =
            self.engine.compare(&line).await.map_err(failed(doing))?
        {
            return Err(other_cluster(doing, name, found, wanted));
        }
        let HistoryFile { timeline, text: history } = line.history;
        let result = self.engine.rewind(&source, timeline, &history).await;
        let (generation, lost) = match result {
            Ok(done) => done,
            Err(error) => {
                let now = self.engine.check().await.map_err(failed(doing))?;
                // What cannot be rewound now cannot be later either: only a clone helps.
                let never = matches!(error, RebuildError::CannotRewind(_));
                tracing::warn!(error = %failed(doing)(error).why, "the rewind failed");
                return Ok(Done::NotRebuilt { found: found(&now), needs_clone: never });
            }
        };
        tracing::info!(
            lost = lost.count,
            from = %lost.from,
            to = %lost.to,
            "rewound this instance with pg_rewind so that it can follow the primary; the WAL that \
             only this instance had was saved first"
        );
        Ok(Done::Rewound(generation.0))
    }
}
