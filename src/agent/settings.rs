//! What of its configuration keeps an instance from doing its part, now or at the next role change: a
//! sense that says so while there is time, and the restart of a standby whose settings are too low.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::agent::StepResult;
use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{
    ChangeError, ConfigReview, DatabaseCapabilities, SqlError, StandbyRestartGuard, WalReplayState,
    demands_text,
};
use regent_fencer::wire::StopMode;
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;
use crate::step_error::{StepError, failed};
use crate::steps::StepExecutor;
use crate::ticker::Ticker;

/// A standby that does not replay is told of at once.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A server that is busy answers later; it is asked again soon.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Whether files have changed is looked at this often at least, and at most twice as often.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the agent rests.
const IDLE_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Another standby needs about a second, and longer where it has much to replay.
const RESTART_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an orderly stop of a standby may take before it is ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The next standby is kept waiting for this long at most.
const RESTART_LOCK_MAX_HOLD: Duration = Duration::from_secs(60);

/// Looks at replay and configuration while the agent runs. `is_paused` says whether replay may be paused.
pub async fn watch(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut is_paused: watch::Receiver<bool>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (mut replay, mut review) = (WalReplayState::default(), ConfigReview::default());
    let mut reviewed: Option<Instant> = None;
    let (mut reported, mut problem) = (None, String::new());
    loop {
        let may_pause = *is_paused.borrow_and_update();
        let seen = if may_pause {
            engine.replay(QUERY_TIMEOUT).await.ok()
        } else {
            Some(WalReplayState::GoesOn)
        };
        // What it runs with, and what it lacks, is another matter after a restart.
        let changed = seen.as_ref().is_some_and(|seen| *seen != replay);
        let is_time = changed || reviewed.is_none_or(|at| at.elapsed() >= FILE_CHECK_INTERVAL / 2);
        if is_time {
            match engine.review(changed).await {
                Ok(found) => review = found,
                Err(error) if problem != error.to_string() => {
                    problem = error.to_string();
                    tracing::warn!(
                        %error,
                        "cannot check PostgreSQL's configuration; keeping the last result"
                    );
                }
                Err(_) => {}
            }
            reviewed = Some(Instant::now());
        }
        // One that does not answer may have been started again by now.
        let low = matches!(seen, Some(WalReplayState::TooLow(_)));
        replay = seen.unwrap_or(replay);
        let now = (low, conditions(&replay, &review));
        // Said again once in a while: the end of a run takes its conditions with it.
        if is_time || reported.as_ref() != Some(&now) {
            let mut words = vec![TaskReport::SettingsTooLow(low)];
            words.extend(now.1.clone().map(|(kind, detail)| TaskReport::Condition(kind, detail)));
            if words.into_iter().any(|word| reports.send(word).is_err()) {
                return;
            }
            reported = Some(now);
        }
        if may_pause {
            tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
            continue;
        }
        tokio::select! {
            () = ticker.pause_adaptive(FILE_CHECK_INTERVAL, IDLE_FILE_CHECK_INTERVAL) => {}
            changed = is_paused.changed() => if changed.is_err() { return },
        }
    }
}

fn conditions(
    replay: &WalReplayState,
    review: &ConfigReview,
) -> [(ConditionKind, Option<String>); 6] {
    let paused = match replay {
        WalReplayState::GoesOn => None,
        WalReplayState::Paused => {
            Some("WAL replay was paused manually (pg_wal_replay_pause)".to_owned())
        }
        WalReplayState::TooLow(low) => Some(format!(
            "WAL replay needs settings at least as high as the primary's, so this standby is \
             waiting for its turn to restart: {}",
            demands_text(low)
        )),
    };
    let low = match replay {
        WalReplayState::TooLow(low) => low,
        _ => &review.too_low_settings,
    };
    let low = (!low.is_empty()).then(|| {
        let low = demands_text(low);
        format!(
            "{low}: Regent uses the higher value when it starts this instance as a standby; raise \
             the setting in this instance's configuration too (for max_wal_senders, set \
             postgres.max_senders), unless you are lowering it on all instances"
        )
    });
    let joined = |all: &[String]| (!all.is_empty()).then(|| all.join("; "));
    [
        (ConditionKind::ReplayPaused, paused),
        (ConditionKind::SettingsTooLow, low),
        (ConditionKind::AccessRulesInvalid, joined(&review.access)),
        (ConditionKind::ClientsShutOut, joined(&review.client_lockouts)),
        (ConditionKind::ConfigInvalid, joined(&review.faults)),
        (ConditionKind::SettingIgnored, joined(&review.ignored)),
    ]
}

impl StepExecutor {
    /// Stops a standby in its turn, so that it is started again with the settings that its WAL demands.
    /// It acknowledges commits until then.
    pub(crate) async fn restart(&self, upstream: &InstanceName) -> Result<StepResult, StepError> {
        let doing = "restarting the standby";
        let source = self.source(upstream)?;
        let turn = match self.engine.turn_to_restart(&source, RESTART_LOCK_TIMEOUT).await {
            Err(error @ (SqlError::Connect(_) | SqlError::NoPassword(_)))
                if !self.input.needs_upstream =>
            {
                tracing::warn!(
                    %error,
                    "cannot log in to the primary to take the lock that makes standbys restart \
                     one at a time; restarting this standby anyway, because the coordinators \
                     allowed it to stop"
                );
                Box::new(())
            }
            // An outside primary has no lock for Regent.
            Err(SqlError::Source(_)) => Box::new(()),
            turn => turn.map_err(failed(doing))?,
        };
        let stopped = self.guard.stop(StopMode::Fast, STOP_TIMEOUT).await;
        let proven = stopped.map_err(failed(doing))?;
        regent_tasks::spawn(hold_lock_until_streaming(Arc::clone(&self.engine), turn));
        Ok(StepResult::Ended { is_proven: proven })
    }

    /// After a change that the server did not take: a server that refuses its configuration reads
    /// nothing of it, so only its end takes anything away from it.
    pub(crate) async fn kill_if_reload_fails(
        &self,
        error: StepError,
    ) -> Result<StepResult, StepError> {
        if !self.engine.review(false).await.is_ok_and(|found| found.is_config_rejected) {
            return Err(error);
        }
        tracing::warn!(
            %error,
            "PostgreSQL cannot reload its invalid configuration; killing PostgreSQL, because \
             Regent's change cannot take effect while it runs"
        );
        self.kill().await
    }

    /// Replays to the end. A server that would end if it went on is ended, and replays once it is started.
    pub(crate) async fn replay_all(&self, within: Duration) -> Result<StepResult, StepError> {
        match self.engine.finish_replay(&self.guard, within).await {
            Ok(end) => Ok(StepResult::Replayed(end)),
            Err(error @ ChangeError::SettingsTooLow(_)) => {
                tracing::warn!(
                    %error,
                    "this standby cannot replay WAL while some of its settings are lower than the \
                     primary's; killing PostgreSQL to restart it with the primary's values"
                );
                self.kill().await
            }
            Err(error) => Err(failed("replaying")(error)),
        }
    }
}

/// Keeps the turn until the standby is back, so that the next one does not go before.
async fn hold_lock_until_streaming(
    engine: Arc<dyn DatabaseCapabilities>,
    turn: StandbyRestartGuard,
) {
    let begun = Instant::now();
    while begun.elapsed() < RESTART_LOCK_MAX_HOLD {
        tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
        let seen = engine.observe(QUERY_TIMEOUT).await.ok();
        let receiver = seen.and_then(|seen| seen.receiver);
        if receiver.is_some_and(|receiver| receiver.status == "streaming") {
            break;
        }
    }
    drop(turn);
}

#[cfg(test)]
mod tests {
    use regent_engine::SettingRequirement;

    use super::*;

    fn of(replay: &WalReplayState, review: &ConfigReview) -> Vec<ConditionKind> {
        let all = conditions(replay, review).into_iter();
        all.filter_map(|(kind, detail)| detail.map(|_| kind)).collect()
    }

    #[test]
    fn a_pause_of_people_is_told_from_one_for_low_settings_and_the_latter_stays_told_of() {
        let too_low_settings =
            vec![SettingRequirement { setting: "max_connections", current: 100, required: 200 }];
        let fine = ConfigReview::default();
        assert_eq!(of(&WalReplayState::GoesOn, &fine), []);
        assert_eq!(of(&WalReplayState::Paused, &fine), [ConditionKind::ReplayPaused]);
        let both = [ConditionKind::ReplayPaused, ConditionKind::SettingsTooLow];
        assert_eq!(of(&WalReplayState::TooLow(too_low_settings.clone()), &fine), both);
        // Restarted, it replays; its own configuration is still too low.
        let after = ConfigReview { too_low_settings, ..ConfigReview::default() };
        assert_eq!(of(&WalReplayState::GoesOn, &after), [ConditionKind::SettingsTooLow]);
    }
}
