//! Manages a program without data. Under the singleton start rule (N13), the program runs only on
//! the primary, and only while the fencer has a deadline for killing it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use regent_core::agent::machine::{AgentMachine, EnginePollResult, ProbeOutcome, StepJob};
use regent_core::agent::{AgentStep, DataDirContents, StepResult};
use regent_core::role::Position;
use regent_fencer::clock::now;
use regent_fencer::wire::InitialLeaseDeadline;
use regent_tasks::box_future;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::process::{FencedProcess, STOP_TIMEOUT};
use crate::config::other::ProgramConfig;
use crate::guard::FencerRequestError;
use crate::report::TaskReport;
use crate::runtime::context::AgentRuntime;
use crate::server::{ManagedServer, PeerProber};
use crate::step_error::{StepError, failed};
use crate::ticker::Ticker;

/// Minimum delay between health checks until the program first passes one. It is short because
/// routing waits for that result.
const STARTUP_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Without a health check, a program counts as started once it has run for this long.
const UNCHECKED_START_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone)]
struct SingletonProgram {
    config: Arc<ProgramConfig>,
    process: FencedProcess,
}

pub(super) fn start(
    config: ProgramConfig,
    frame: &mut AgentRuntime,
) -> Result<Box<dyn ManagedServer>, String> {
    let log = config.log();
    let program = SingletonProgram {
        process: FencedProcess::new(frame, &config.dir, log)?,
        config: Arc::new(config),
    };
    frame.tasks.spawn(box_future(
        program.clone().watch(frame.ticker.clone(), Arc::clone(&frame.poll_now)),
    ));
    Ok(Box::new(program))
}

impl ManagedServer for SingletonProgram {
    fn step(
        &self,
        job: StepJob,
        _: &AgentMachine,
    ) -> BoxFuture<'static, Result<StepResult, StepError>> {
        let Self { config, process } = self.clone();
        Box::pin(async move {
            match &job.step {
                AgentStep::StartPrimary => {
                    let arm = process.guard.validate_deadline("starting", job.fencer_deadline)?;
                    let mut variables = config.environment.clone();
                    variables.insert("REGENT_EPOCH".to_owned(), arm.epoch.to_string());
                    let after = process.start(
                        &job,
                        &config.command,
                        variables,
                        InitialLeaseDeadline::Until(arm),
                    );
                    Ok(StepResult::StartedPrimary { after: after.await? })
                }
                AgentStep::ShutDown => {
                    let is_proven = process.stop(STOP_TIMEOUT).await.map_err(failed("stopping"))?;
                    Ok(StepResult::Stopped {
                        is_proven,
                        clean: Some(Position::default()),
                        is_closed: true,
                    })
                }
                // The agent cannot block a program's clients, so these steps affect only routing
                // and the health check endpoint.
                AgentStep::Open => Ok(StepResult::Opened(Vec::new())),
                AgentStep::Close => Ok(StepResult::Closed),
                step => process.run_kill_or_restart_step(step).await,
            }
        })
    }

    fn inspect(&self) -> BoxFuture<'static, DataDirContents> {
        Box::pin(std::future::ready(self.process.data_state(0)))
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, FencerRequestError>> {
        let process = self.process.clone();
        Box::pin(async move { process.stop(within).await })
    }

    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>> {
        None
    }
}

impl SingletonProgram {
    /// Reports the latest health check result at each tick, and starts the checks afresh whenever
    /// the program restarts.
    async fn watch(self, ticker: Ticker, poll_now: Arc<Notify>) {
        let guard = &self.process.guard;
        let run = async || guard.refresh_status().await.ok()?.running.map(|it| it.since);
        loop {
            let (this, verdict) = (run().await, parking_lot::Mutex::new(None));
            let reports = async {
                loop {
                    let _ = timeout_at(ticker.next_tick(), poll_now.notified()).await;
                    let asked = now();
                    if run().await != this {
                        return;
                    }
                    let Some(is_healthy) = *verdict.lock() else { continue };
                    let glimpse = if is_healthy {
                        EnginePollResult::Healthy
                    } else {
                        EnginePollResult::Unhealthy
                    };
                    self.process.report(TaskReport::CoreProbeResult(ProbeOutcome::Glimpsed(
                        asked,
                        Box::new(glimpse),
                    )));
                    self.process.report(TaskReport::Canary(asked, None, is_healthy));
                }
            };
            let judged = |is_healthy| {
                if verdict.lock().replace(is_healthy) != Some(is_healthy) {
                    poll_now.notify_one();
                }
            };
            tokio::select! {
                () = reports => {}
                () = self.check(judged), if this.is_some() => {}
            }
        }
    }

    /// Runs the health check repeatedly. Failures count only after the first success, because the
    /// Raft leader limits the startup time.
    async fn check(&self, judged: impl Fn(bool)) {
        let ProgramConfig { check, check_interval_ms, check_failures, .. } = &*self.config;
        let every = Duration::from_millis(*check_interval_ms);
        let (started, mut failures, mut logged_reason) = (Instant::now(), None, String::new());
        sleep(if check.is_empty() { UNCHECKED_START_DELAY } else { STARTUP_CHECK_INTERVAL }).await;
        loop {
            let began = Instant::now();
            let result = match check.is_empty() {
                true => Ok(String::new()),
                false => regent_rpc::hook::run(check, &json!({}), every).await,
            };
            failures = if result.is_ok() { Some(0) } else { failures.map(|count| count + 1) };
            match (result, failures) {
                (Ok(_), _) => self.process.report(TaskReport::Probed(Ok(began.elapsed()))),
                (Err(why), Some(count)) => {
                    tracing::warn!(
                        why,
                        count,
                        limit = check_failures,
                        "the program's health check failed; Regent kills the program if the \
                         number of failures reaches the configured limit"
                    );
                }
                (Err(why), None) if why != logged_reason => {
                    tracing::info!(
                        why,
                        "the program is not healthy yet; clients are not routed to it"
                    );
                    logged_reason = why;
                }
                (Err(_), None) => {}
            }
            failures.inspect(|count| judged(count < check_failures));
            let starting = (started.elapsed() / 10).clamp(STARTUP_CHECK_INTERVAL, every);
            sleep_until(began + if failures.is_some() { every } else { starting }).await;
        }
    }
}
