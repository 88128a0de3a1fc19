//! Steps that bring this instance's data in line with the primary's: compare, rewind, copy.

use std::time::{Duration, Instant};

use regent_core::agent::Done;
use regent_core::id::InstanceName;
use regent_core::role::Position;
use regent_core::role::condition::ConditionKind;
use regent_engine::{Copied, Discovery, HistoryFile, RebuildError, Relation, Source};

use crate::clone_progress;
use crate::local::found;
use crate::report::Report;
use crate::step_error::{StepError, failed};
use crate::steps::{SOON, Tools};

/// The data directory is of another cluster, so it is no instance's copy. The agent neither starts
/// nor rewinds nor replaces it.
fn other_cluster(doing: &'static str, of: &InstanceName, found: u64, wanted: u64) -> StepError {
    let why = format!(
        "the data directory is of database system {found}, {of} is of {wanted}: nothing of it is \
         started or changed; move it away to have {of} cloned"
    );
    StepError { doing, why }
}

/// A former primary archives its last segments for so long before it rejoins. Commits may wait for it.
const LEFTOVERS: std::time::Duration = std::time::Duration::from_secs(10);
/// The first attempt of a clone waits so long for a primary that is starting.
const STARTS_WITHIN: Duration = Duration::from_secs(5);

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
                    "directories of tablespaces cannot be created: create them for PostgreSQL's user"
                );
            }
            Err(error) => tracing::debug!(%error, "the tablespaces of the primary are not known"),
        }
    }

    /// A refusal is an answer too, so this step does not fail.
    pub(crate) async fn ask_upstream(&self, name: &InstanceName) -> Done {
        let ask = async {
            let source = self.source(name)?;
            let line = self.engine.source_line(&source, SOON).await;
            let line = line.map_err(failed("asking the upstream"))?;
            if let Err(error) =
                self.engine.restream(&self.upstream(name)?, &line, &self.guard).await
            {
                tracing::warn!(%error, "cannot update how this standby gets its WAL");
            }
            Ok(())
        };
        let tell = |error: &StepError| {
            tracing::info!(
                %error,
                upstream = %name,
                "the upstream does not answer as a primary; this standby waits"
            )
        };
        let is_primary = ask.await.inspect_err(tell).is_ok();
        Done::AskedUpstream { is_primary }
    }

    pub(crate) async fn compare(&self, name: &InstanceName) -> Result<Done, StepError> {
        let doing = "comparing histories";
        let source = self.source(name)?;
        let line =
            self.engine.source_line(&source, self.for_login()).await.map_err(failed(doing))?;
        match tokio::time::timeout(LEFTOVERS, self.engine.archive_leftovers(&line.history)).await {
            Ok(Ok(0)) => {}
            Ok(Ok(count)) => {
                tracing::info!(count, "archived the remaining WAL segments of this former primary")
            }
            Ok(Err(error)) => {
                tracing::warn!(%error, "this former primary cannot archive its last segments")
            }
            Err(_) => {
                tracing::warn!("archiving this former primary's last WAL segments timed out")
            }
        }
        let mut relation = self.engine.compare(&line).await.map_err(failed(doing))?;
        if self.is_outside(name) && matches!(relation, Relation::Follows | Relation::Diverged) {
            let own = self.engine.wal_end().await.map_err(failed(doing))?;
            // O1: a former primary of the source must not replace a newer copy.
            if own.timeline > line.history.timeline {
                return Err(StepError {
                    doing,
                    why: format!("{name} is on an older timeline than this copy"),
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
                let why = format!("{name} has no WAL from {from} on any more: a clone is needed");
                tracing::warn!(why, "this standby cannot catch up by streaming");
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
            "rewound this instance; its diverged WAL was saved first"
        );
        Ok(Done::Rewound(generation.0))
    }

    /// The instance to copy: a standby that the service names for that, while it answers, or the primary.
    async fn clone_source(&self, primary: &InstanceName) -> InstanceName {
        for name in &self.clone_sources {
            let Ok((host, port)) = self.address(name) else { continue };
            let address = format!("{host}:{port}");
            let answers = self.engine.knock(&address);
            if matches!(tokio::time::timeout(SOON, answers).await, Ok(Ok(()))) {
                return name.clone();
            }
        }
        primary.clone()
    }

    /// Waits until an unusable data directory changes, and returns whether it was unusable. The agent
    /// looks at the directory before its next step, so a cluster whose mode was corrected needs no clone.
    async fn wait_for_operator(&self) -> bool {
        let Ok(found @ Discovery::Unsafe { .. }) = self.engine.check().await else { return false };
        while self.engine.check().await.is_ok_and(|now| now == found) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        true
    }

    /// The primary of a new service is still starting when its standbys are told to clone it. That is no
    /// failure. A lasting cause is left for the clone to report.
    async fn wait_for_start(&self, primary: &Source) {
        let answers = async {
            while self.engine.source_line(primary, SOON).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = tokio::time::timeout(STARTS_WITHIN, answers).await;
    }

    pub(crate) async fn clone_from(&self, primary: &InstanceName) -> Result<Done, StepError> {
        let name = &self.clone_source(primary).await;
        let (source, primary) = (self.source(name)?, self.source(primary)?);
        if self.input.failure_count == 0 {
            self.wait_for_start(&primary).await;
        }
        let begun = Instant::now();
        let tell = |kind, detail| drop(self.reports.send(Report::Condition(kind, detail)));
        let last = parking_lot::Mutex::new((Copied::default(), begun));
        let progress = |copied: Copied| {
            let mut last = last.lock();
            *last = (copied, if copied.bytes == last.0.bytes { last.1 } else { Instant::now() });
            let text = clone_progress::text(name, copied, begun.elapsed(), last.1.elapsed());
            tell(ConditionKind::Copying, Some(text));
        };
        progress(Copied::default());
        tracing::info!(from = %name, "starting a clone of the whole database");
        let clone = async {
            if source != primary {
                self.engine.leave_fork(&primary).await?;
            }
            self.engine.as_ref().clone_from(&source, self.discard, &progress).await
        };
        let mut clone = std::pin::pin!(clone);
        let cloned = loop {
            if let Ok(cloned) =
                tokio::time::timeout(clone_progress::STALLED_AFTER / 2, &mut clone).await
            {
                break cloned;
            }
            let (copied, _) = *last.lock();
            progress(copied);
        };
        tell(ConditionKind::Copying, None);
        let is_refused = matches!(cloned, Err(RebuildError::NotOurs { .. }));
        let cloned = cloned.map_err(failed("cloning"));
        let why =
            cloned.as_ref().err().map(|error| format!("the clone of {name} failed: {}", error.why));
        if let Some(why) = why.as_ref().filter(|_| is_refused) {
            tracing::error!(why, "the data directory is not Regent's to replace; leaving it alone");
        }
        tell(ConditionKind::CopyFailed, why);
        if is_refused && self.wait_for_operator().await {
            tell(ConditionKind::CopyFailed, None);
        }
        let generation = cloned?;
        let now = self.engine.check().await.map_err(failed("cloning"))?;
        Ok(Done::Cloned(found(&now), generation.0))
    }
}
