//! Detects configuration problems that impair an instance now or would at its next role change, and
//! reports them early. It also has the steps that restart a standby whose settings are lower than
//! the primary's.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::agent::StepResult;
use regent_core::id::InstanceName;
use regent_core::role::condition::ConditionKind;
use regent_engine::{
    ConfigReview, DatabaseCapabilities, ServerChangeError, SqlError, StandbyRestartGuard,
    WalReplayState, demands_text,
};
use regent_fencer::wire::StopMode;
use tokio::sync::{mpsc, watch};

use crate::postgres::steps::StepExecutor;
use crate::report::TaskReport;
use crate::step_error::{StepError, failed};
use crate::ticker::Ticker;

/// Poll interval while WAL replay may be paused. It is short so that a paused standby is reported
/// promptly.
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Query timeout. A busy server that misses it is queried again soon.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The configuration files are checked for changes at least this often, and at most twice as often.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between checks of the configuration files during idle polling.
const IDLE_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for the lock that makes standbys restart one at a time. A restart takes about a
/// second, or longer with much WAL to replay.
const RESTART_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a clean shutdown of a standby may take before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a restarted standby may keep the restart lock while it is not yet streaming.
const RESTART_LOCK_MAX_HOLD: Duration = Duration::from_secs(60);

/// Monitors WAL replay and the configuration while the agent runs. `is_paused` is true while replay
/// may be paused.
pub async fn monitor_replay_and_config(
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
        // A change of the replay state may mean a restart, after which the active and the missing
        // settings differ.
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
        // A server that did not answer may have been restarted meanwhile, so it is not reported as
        // needing a restart.
        let low = matches!(seen, Some(WalReplayState::TooLow(_)));
        replay = seen.unwrap_or(replay);
        let now = (low, conditions(&replay, &review));
        // Repeat the reports periodically, because conditions are cleared when the server stops.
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
            () = ticker.sleep_longer_if_idle(FILE_CHECK_INTERVAL, IDLE_FILE_CHECK_INTERVAL) => {}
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
    /// Takes the restart lock and stops this standby, so that it restarts with the settings that
    /// its WAL requires. The standby keeps acknowledging commits while it waits for the lock.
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
            // An external primary does not provide Regent's restart lock.
            Err(SqlError::Source(_)) => Box::new(()),
            turn => turn.map_err(failed(doing))?,
        };
        let stopped = self.guard.stop_server(StopMode::Fast, STOP_TIMEOUT).await;
        let proven = stopped.map_err(failed(doing))?;
        regent_tasks::spawn(hold_lock_until_streaming(Arc::clone(&self.engine), turn));
        Ok(StepResult::Ended { is_proven: proven })
    }

    /// Handles a change that did not take effect. Kills the server if its configuration is invalid,
    /// because it then ignores every reload. Otherwise returns `error`.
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

    /// Replays all received WAL. If the standby's settings are too low for that, kills it, so that
    /// it replays after a restart.
    pub(crate) async fn replay_all(&self, within: Duration) -> Result<StepResult, StepError> {
        match self.engine.finish_replay(&self.guard, within).await {
            Ok(end) => Ok(StepResult::Replayed(end)),
            Err(error @ ServerChangeError::SettingsTooLow(_)) => {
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

/// Holds the restart lock until this standby streams again, so that the next standby does not stop
/// earlier.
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
    use regent_engine::StandbySettingMinimum;

    use super::*;

    fn of(replay: &WalReplayState, review: &ConfigReview) -> Vec<ConditionKind> {
        let all = conditions(replay, review).into_iter();
        all.filter_map(|(kind, detail)| detail.map(|_| kind)).collect()
    }

    #[test]
    fn an_operators_replay_pause_is_distinguished_from_one_caused_by_low_settings() {
        let too_low_settings =
            vec![StandbySettingMinimum { setting: "max_connections", current: 100, required: 200 }];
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
