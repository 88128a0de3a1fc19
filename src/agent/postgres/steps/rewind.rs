//! The agent steps that reconcile this instance's data with the primary's: comparing timeline
//! histories, and running pg_rewind.

use regent_core::agent::StepResult;
use regent_core::id::InstanceName;
use regent_core::role::Position;
use regent_engine::{RebuildError, TimelineHistoryFile, TimelineRelation};

use crate::local::discovery_to_core;
use crate::postgres::steps::{QUICK_STEP_TIMEOUT, StepExecutor};
use crate::step_error::{StepError, failed};

/// Builds the error for a data directory that belongs to a different PostgreSQL cluster. The agent
/// does not start, rewind or replace such a directory.
fn other_cluster_error(
    action: &'static str,
    of: &InstanceName,
    found: u64,
    expected: u64,
) -> StepError {
    let reason = format!(
        "the data directory belongs to a different PostgreSQL cluster: its system identifier is \
         {found}, but {of} has the system identifier {expected}; the agent will not start or change \
         it. Move it away so that the agent can clone {of}"
    );
    StepError { action, reason }
}

/// How long a former primary may spend archiving its last WAL segments before it rejoins. It is
/// limited because commits may be waiting for this standby.
const FINAL_ARCHIVE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

impl StepExecutor {
    /// Creates the directories for the upstream server's tablespaces, because a standby exits when
    /// it replays a tablespace that has no local directory.
    pub(crate) async fn make_tablespaces(&self, upstream: &InstanceName) {
        let Ok(source) = self.source(upstream) else { return };
        match self.engine.make_tablespaces(&source, QUICK_STEP_TIMEOUT).await {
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

    /// Checks whether the upstream server responds as a primary, and if so updates this standby's
    /// replication settings. Any error counts as "not primary", so this step never fails.
    pub(crate) async fn probe_upstream(&self, name: &InstanceName) -> StepResult {
        let ask = async {
            let source = self.source(name)?;
            let line = self.engine.source_line(&source, QUICK_STEP_TIMEOUT).await;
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
        StepResult::AskedUpstream { is_primary }
    }

    pub(crate) async fn compare_histories(
        &self,
        name: &InstanceName,
    ) -> Result<StepResult, StepError> {
        let action = "comparing timeline histories";
        let source = self.source(name)?;
        let line = self
            .engine
            .source_line(&source, self.login_step_timeout())
            .await
            .map_err(failed(action))?;
        match tokio::time::timeout(
            FINAL_ARCHIVE_TIMEOUT,
            self.engine.archive_leftovers(&line.history),
        )
        .await
        {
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
        let mut relation = self.engine.compare(&line).await.map_err(failed(action))?;
        if self.is_external_host(name)
            && matches!(relation, TimelineRelation::Follows | TimelineRelation::Diverged)
        {
            let own = self.engine.wal_end().await.map_err(failed(action))?;
            // A former external primary must not overwrite a standby that has newer data (external
            // source selection rule, O1).
            if own.timeline > line.history.timeline {
                return Err(StepError {
                    action,
                    reason: format!(
                        "{name} is on an older timeline than this instance, so it may be \
                        a former primary; this instance keeps its newer data and does not follow \
                        it"
                    ),
                });
            }
            let from = Position { end: own.end, timeline: own.timeline, ..Position::default() };
            if relation == TimelineRelation::Follows && self.engine.lacks_wal(&source, from).await {
                relation = TimelineRelation::WalGone { from: own.end };
            }
        }
        let diverged = match relation {
            TimelineRelation::Follows => false,
            TimelineRelation::Diverged => true,
            TimelineRelation::WalGone { from } => {
                let why = format!(
                    "{name} no longer has the WAL starting at {from}, so this instance must be \
                     cloned again"
                );
                tracing::warn!(
                    why,
                    "this standby cannot catch up by streaming from its upstream server; it must \
                     be cloned again"
                );
                return Ok(StepResult::NeedsClone(why));
            }
            TimelineRelation::OtherCluster { found, expected } => {
                return Err(other_cluster_error(action, name, found, expected));
            }
        };
        Ok(StepResult::Compared { has_diverged: diverged })
    }

    pub(crate) async fn rewind(&self, name: &InstanceName) -> Result<StepResult, StepError> {
        let doing = "rewinding";
        let source = self.source(name)?;
        let line = self
            .engine
            .source_line(&source, self.login_step_timeout())
            .await
            .map_err(failed(doing))?;
        if let TimelineRelation::OtherCluster { found, expected } =
            self.engine.compare(&line).await.map_err(failed(doing))?
        {
            return Err(other_cluster_error(doing, name, found, expected));
        }
        let TimelineHistoryFile { timeline, text: history } = line.history;
        let result = self.engine.rewind(&source, timeline, &history).await;
        let (generation, lost) = match result {
            Ok(done) => done,
            Err(error) => {
                let now = self.engine.check().await.map_err(failed(doing))?;
                // Data that cannot be rewound now cannot be rewound later either, so it must be
                // cloned.
                let never = matches!(error, RebuildError::CannotRewind(_));
                tracing::warn!(error = %failed(doing)(error).reason, "the rewind failed");
                return Ok(StepResult::NotRebuilt {
                    found: discovery_to_core(&now),
                    needs_clone: never,
                });
            }
        };
        tracing::info!(
            lost = lost.count,
            from = %lost.from,
            to = %lost.to,
            "rewound this instance with pg_rewind so that it can follow the primary; the WAL that \
             only this instance had was saved first"
        );
        Ok(StepResult::Rewound(generation.0))
    }
}
