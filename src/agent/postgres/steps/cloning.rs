//! The agent step that clones this instance. It tries other sources first, to spare the primary the
//! load.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::StepResult;
use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{
    CloneRequest, CloneSource, CopySourceServer, DataDirInspection, DataGenerationId, RebuildError,
};
use tokio::time::timeout;

use crate::local::discovery_to_core;
use crate::postgres::steps::clone_progress::CloneProgressTracker;
use crate::postgres::steps::{QUICK_STEP_TIMEOUT, StepExecutor};
use crate::report::TaskReport;
use crate::step_error::{StepError, failed};

/// How long the first attempt of a clone waits for a primary that is still starting.
const PRIMARY_START_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl StepExecutor {
    /// Returns the first standby that is declared as a clone source and is reachable.
    async fn declared_source(&self) -> Option<(&InstanceName, CopySourceServer)> {
        for name in &self.clone_sources {
            let Ok(source) = self.source(name) else { continue };
            let address = format!("{}:{}", source.host, source.port);
            if matches!(timeout(QUICK_STEP_TIMEOUT, self.engine.knock(&address)).await, Ok(Ok(())))
            {
                return Some((name, source));
            }
        }
        None
    }

    /// Returns the sources to try before the primary: the archive, and then nearby standbys. After
    /// every third failure one more standby is skipped, because it may be damaged.
    fn sources_before_primary(&self) -> Vec<(&str, CloneSource)> {
        let Some(near) = &self.near_sources else { return Vec::new() };
        let standbys = near.iter().skip(self.input.failure_count as usize / 3 % (near.len() + 1));
        let standbys = standbys
            .filter_map(|it| Some((it.as_str(), CloneSource::Standby(self.source(it).ok()?))));
        let archive = CloneSource::Archive { newer_than: self.backups_suspect_until };
        [("the archive", archive)].into_iter().chain(standbys).collect()
    }

    async fn clone_any(
        &self,
        (name, primary): (&InstanceName, CopySourceServer),
        progress: &Mutex<CloneProgressTracker>,
    ) -> Result<Option<DataGenerationId>, RebuildError> {
        let (engine, discard) = (self.engine.as_ref(), self.may_discard_data);
        let note = |copied| progress.lock().record(copied, Instant::now());
        let begin = |name: &str| *progress.lock() = CloneProgressTracker::new(name, Instant::now());
        let declared = self.declared_source().await;
        if self.is_external_host(name) {
            let (name, source) = declared.unwrap_or((name, primary.clone()));
            begin(name.as_str());
            if source != primary {
                engine.leave_fork(&primary).await?;
            }
            return engine.clone_from(&source, discard, &note).await.map(Some);
        }
        let declared =
            declared.map(|(name, source)| (name.as_str(), CloneSource::Declared(source)));
        let mut sources: Vec<_> =
            declared.into_iter().chain(self.sources_before_primary()).collect();
        sources.push((name.as_str(), CloneSource::Primary));
        for (name, from) in sources {
            begin(name);
            let order = CloneRequest {
                from,
                primary: primary.clone(),
                instance: self.me.to_string(),
                discard,
            };
            if let Some(generation) = engine.clone_by(&order, &note).await? {
                return Ok(Some(generation));
            }
        }
        Ok(None)
    }

    /// If the data directory is unusable, waits until it changes and returns true. The agent
    /// inspects the directory again before its next step, so a directory whose permissions were
    /// fixed needs no clone.
    async fn wait_for_operator(&self) -> bool {
        let Ok(found @ DataDirInspection::Unsafe { .. }) = self.engine.check().await else {
            return false;
        };
        while self.engine.check().await.is_ok_and(|now| now == found) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        true
    }

    /// Waits briefly for the primary to respond. In a new service it is still starting when its
    /// standbys begin to clone, which should not count as a failure. The clone itself reports any
    /// lasting problem.
    async fn wait_for_start(&self, primary: &CopySourceServer) {
        let answers = async {
            while self.engine.source_line(primary, QUICK_STEP_TIMEOUT).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = tokio::time::timeout(PRIMARY_START_TIMEOUT, answers).await;
    }

    pub(crate) async fn clone_from(&self, name: &InstanceName) -> Result<StepResult, StepError> {
        let (action, primary) = ("cloning", self.source(name)?);
        if self.input.failure_count == 0 {
            self.wait_for_start(&primary).await;
        }
        let tell = |kind, detail| drop(self.reports.send(TaskReport::Condition(kind, detail)));
        let progress = Mutex::new(CloneProgressTracker::new(name.as_str(), Instant::now()));
        tracing::info!("starting a clone of the whole database");
        tell(ConditionKind::Copying, Some("choosing a source for the clone".to_owned()));
        let mut clone = std::pin::pin!(self.clone_any((name, primary), &progress));
        let cloned = loop {
            match timeout(PROGRESS_INTERVAL, &mut clone).await {
                Ok(cloned) => break cloned,
                Err(_) => tell(
                    ConditionKind::Copying,
                    Some(progress.lock().describe_progress(Instant::now())),
                ),
            }
        };
        tell(ConditionKind::Copying, None);
        let (from, is_refused) =
            (progress.lock().from.clone(), matches!(cloned, Err(RebuildError::NotOurs { .. })));
        let cloned = cloned.map_err(failed(action));
        let why = cloned
            .as_ref()
            .err()
            .map(|error| format!("the clone of {from} failed: {}", error.reason));
        if let Some(why) = why.as_ref().filter(|_| is_refused) {
            tracing::error!(
                why,
                "the clone would overwrite a data directory that Regent does not manage; leaving \
                 the directory unchanged"
            );
        }
        tell(ConditionKind::CopyFailed, why);
        if is_refused && self.wait_for_operator().await {
            tell(ConditionKind::CopyFailed, None);
        }
        let generation = cloned?
            .ok_or(StepError { action, reason: "no source is left to clone from".to_owned() })?;
        tracing::info!(%from, "cloned this instance");
        let now = self.engine.check().await.map_err(failed(action))?;
        Ok(StepResult::Cloned(discovery_to_core(&now), generation.0))
    }
}
