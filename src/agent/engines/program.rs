//! A program without data: it runs only on the primary, and only under the fencer's deadline (N13).

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use regent_core::agent::machine::{Glimpse, Job, Machine, Sense};
use regent_core::agent::{Done, Found, Step};
use regent_core::role::Position;
use regent_fencer::clock::now;
use regent_fencer::wire::Bound;
use regent_tasks::erased;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::process::{Process, STOP_WITHIN};
use crate::beat::Beat;
use crate::config::other::ProgramConfig;
use crate::frame::Frame;
use crate::guard::GuardError;
use crate::report::Report;
use crate::server::{Knocker, Server};
use crate::step_error::{StepError, failed};

/// The pause before each check of a program that has not passed one: its route waits for that.
const STARTING_PAUSE: Duration = Duration::from_millis(50);
/// Without a check, a program has started when it has run for so long.
const UNCHECKED_START: Duration = Duration::from_millis(250);

#[derive(Clone)]
struct Program {
    config: Arc<ProgramConfig>,
    process: Process,
}

pub(super) fn start(config: ProgramConfig, frame: &mut Frame) -> Result<Box<dyn Server>, String> {
    let log = config.log();
    let program =
        Program { process: Process::new(frame, &config.dir, log)?, config: Arc::new(config) };
    frame.tasks.spawn(erased(program.clone().watch(frame.beat.clone(), Arc::clone(&frame.look))));
    Ok(Box::new(program))
}

impl Server for Program {
    fn step(&self, job: Job, _: &Machine) -> BoxFuture<'static, Result<Done, StepError>> {
        let Self { config, process } = self.clone();
        Box::pin(async move {
            match &job.step {
                Step::StartPrimary => {
                    let arm = process.guard.fits("starting", job.arm)?;
                    let mut variables = config.environment.clone();
                    variables.insert("REGENT_EPOCH".to_owned(), arm.epoch.to_string());
                    let after = process.start(&job, &config.command, variables, Bound::Until(arm));
                    Ok(Done::StartedPrimary { after: after.await? })
                }
                Step::ShutDown => {
                    let is_proven = process.stop(STOP_WITHIN).await.map_err(failed("stopping"))?;
                    Ok(Done::Stopped {
                        is_proven,
                        clean: Some(Position::default()),
                        is_closed: true,
                    })
                }
                // Only routes and health pages open and close for a program.
                Step::Open => Ok(Done::Opened(Vec::new())),
                Step::Close => Ok(Done::Closed),
                step => process.take(step).await,
            }
        })
    }

    fn inspect(&self) -> BoxFuture<'static, Found> {
        Box::pin(std::future::ready(self.process.found(0)))
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, GuardError>> {
        let process = self.process.clone();
        Box::pin(async move { process.stop(within).await })
    }

    fn knocker(&self) -> Option<Arc<dyn Knocker>> {
        None
    }
}

impl Program {
    /// Repeats the verdict of the checks at each beat, for each run of the program.
    async fn watch(self, beat: Beat, look: Arc<Notify>) {
        let guard = &self.process.guard;
        let run = async || guard.look().await.ok()?.running.map(|it| it.since);
        loop {
            let (this, verdict) = (run().await, parking_lot::Mutex::new(None));
            let reports = async {
                loop {
                    let _ = timeout_at(beat.next(), look.notified()).await;
                    let asked = now();
                    if run().await != this {
                        return;
                    }
                    let Some(is_healthy) = *verdict.lock() else { continue };
                    let glimpse = if is_healthy { Glimpse::Healthy } else { Glimpse::Unhealthy };
                    self.process.report(Report::Sensed(Sense::Glimpsed(asked, Box::new(glimpse))));
                    self.process.report(Report::Canary(asked, None, is_healthy));
                }
            };
            let judged = |is_healthy| {
                if verdict.lock().replace(is_healthy) != Some(is_healthy) {
                    look.notify_one();
                }
            };
            tokio::select! {
                () = reports => {}
                () = self.check(judged), if this.is_some() => {}
            }
        }
    }

    /// Failures count only after the first success, because the leader bounds the time of a start.
    async fn check(&self, judged: impl Fn(bool)) {
        let ProgramConfig { check, check_interval_ms, check_failures, .. } = &*self.config;
        let every = Duration::from_millis(*check_interval_ms);
        let (started, mut failures, mut said) = (Instant::now(), None, String::new());
        sleep(if check.is_empty() { UNCHECKED_START } else { STARTING_PAUSE }).await;
        loop {
            let began = Instant::now();
            let result = match check.is_empty() {
                true => Ok(String::new()),
                false => regent_rpc::hook::run(check, &json!({}), every).await,
            };
            failures = if result.is_ok() { Some(0) } else { failures.map(|count| count + 1) };
            match (result, failures) {
                (Ok(_), _) => self.process.report(Report::Probed(Ok(began.elapsed()))),
                (Err(why), Some(count)) => {
                    tracing::warn!(
                        why,
                        count,
                        limit = check_failures,
                        "the program's health check failed; Regent kills the program if the \
                         number of failures reaches the configured limit"
                    );
                }
                (Err(why), None) if why != said => {
                    tracing::info!(
                        why,
                        "the program is not healthy yet; clients are not routed to it"
                    );
                    said = why;
                }
                (Err(_), None) => {}
            }
            failures.inspect(|count| judged(count < check_failures));
            let starting = (started.elapsed() / 10).clamp(STARTING_PAUSE, every);
            sleep_until(began + if failures.is_some() { every } else { starting }).await;
        }
    }
}
