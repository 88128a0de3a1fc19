//! Executes the agent's steps for a database that is controlled through a driver program.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::agent::machine::{AgentMachine, StepJob};
use regent_core::agent::{AgentStep, DataDirContents, StepResult};
use regent_core::id::Epoch;
use regent_core::role::Position;
use regent_core::role::lineage::Lineage;
use regent_driver::{
    CallError, Driver, DriverHelloRequest, DriverObservation, PROTOCOL_VERSION, PingResult,
    ServerState,
};
use regent_engine::{PeerPingSession, SqlError};
use regent_fencer::wire::InitialLeaseDeadline;

use super::driver_probes::{self, data_position};
use super::process::{self, FencedProcess};
use super::redundancy::RedundancyTracker;
use crate::config::other::DriverConfig;
use crate::guard::FencerRequestError;
use crate::runtime::context::AgentRuntime;
use crate::server::{ManagedServer, PeerProber};
use crate::step_error::{StepError, failed};

/// Timeout of a driver call that fencing may have to wait for.
const QUICK_CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The promotion timeout doubles after each failed promotion, up to this many times, so that slow
/// hosts do not make one candidate after another fail. The fencer's deadline still ends a call that
/// fencing waits for.
const MAX_DOUBLINGS: u32 = 3;
/// Timeout of a driver call that may create or save the data.
const DATA_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for starting the driver, and for applying the changes that a standby has received.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a switchover waits for the standbys to catch up. The lease is not renewed meanwhile.
const STANDBY_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct DriverServer {
    driver: Driver,
    process: FencedProcess,
    /// A hash of the engine's name, which serves as the system identifier.
    system_id: u64,
    /// The position for which the warning about discarded data was logged. It avoids repeated
    /// warnings when `follow` fails many times.
    logged_discard: Arc<Mutex<Option<Position>>>,
    redundancy: Arc<RedundancyTracker>,
}

/// A snapshot of the state machine's knowledge at the start of a step.
struct DriverStepContext {
    lineage: Lineage,
    epoch: Epoch,
    upstream: Option<String>,
    is_primary: bool,
}

/// Returns the timeout of each driver call between the grant of the primary role and the admission
/// of clients.
fn promotion_timeout(failed_grant_count: u32) -> Duration {
    QUICK_CALL_TIMEOUT * (1 << failed_grant_count.min(MAX_DOUBLINGS))
}

fn path_with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut path = dir.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

pub(super) async fn start(
    mut config: DriverConfig,
    frame: &mut AgentRuntime,
) -> Result<Box<dyn ManagedServer>, String> {
    let user = process::server_user(&frame.host)?.map(|it| (it.uid.as_raw(), it.gid.as_raw()));
    let run_dir = path_with_suffix(&config.data_dir, ".run");
    for dir in [&config.data_dir, &run_dir].into_iter().filter(|dir| !dir.exists()) {
        let made = DirBuilder::new().mode(0o700).create(dir);
        let made = made.and_then(|()| chown(dir, user.map(|it| it.0), user.map(|it| it.1)));
        made.map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    }
    let process = FencedProcess::new(frame, &config.data_dir, run_dir.join("server.log"))?;
    let hello = DriverHelloRequest {
        versions: vec![PROTOCOL_VERSION],
        service: frame.host.config.service.to_string(),
        instance: frame.host.config.instance.to_string(),
        data_dir: config.data_dir,
        run_dir,
        listen_host: config.listen_host,
        port: config.port,
        settings: config.settings.into(),
    };
    if let Some(program) = config.command.first_mut() {
        *program = process::find_executable(program)
            .map_err(|why| format!("driver.command: {why}"))?
            .display()
            .to_string();
    }
    let driver = Driver::new(config.command, hello, user);
    let greeting = driver
        .hello_response(DEFAULT_CALL_TIMEOUT)
        .await
        .map_err(|why| format!("cannot start the driver: {why}"))?;
    driver_probes::start(&driver, &process, frame);
    let system_id = xxhash_rust::xxh3::xxh3_64(greeting.engine.as_bytes()).max(1);
    let redundancy = Arc::new(RedundancyTracker::open(&frame.host.config.state_dir));
    Ok(Box::new(DriverServer {
        driver,
        process,
        system_id,
        logged_discard: Arc::default(),
        redundancy,
    }))
}

impl ManagedServer for DriverServer {
    fn step(
        &self,
        job: StepJob,
        machine: &AgentMachine,
    ) -> BoxFuture<'static, Result<StepResult, StepError>> {
        let (this, book) = (self.clone(), machine.agent_state());
        let upstream = machine
            .instruction()
            .and_then(|instruction| Some(instruction.upstream()?.address.clone()));
        let known = DriverStepContext {
            lineage: book.lineage.clone(),
            epoch: book.directive_number().epoch,
            upstream,
            is_primary: machine.is_assigned_primary(),
        };
        Box::pin(async move { this.run_step(&job, &known).await })
    }

    fn inspect(&self) -> BoxFuture<'static, DataDirContents> {
        Box::pin(std::future::ready(self.process.data_state(self.system_id)))
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, FencerRequestError>> {
        let process = self.process.clone();
        Box::pin(async move { process.stop(within).await })
    }

    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>> {
        Some(Arc::new(DriverPeerProber(self.driver.clone())))
    }
}

struct DriverPeerProber(Driver);

#[regent_boxed::boxed]
impl PeerProber for DriverPeerProber {
    async fn probe_address(&self, address: &str) -> Option<io::Result<()>> {
        // The caller treats a late answer as an unreachable peer, so a slow driver must time out
        // here first.
        let pong = tokio::time::timeout(PING_TIMEOUT * 6 / 5, self.0.ping(address, PING_TIMEOUT));
        Some(match pong.await.ok()?.ok()? {
            PingResult::Answers => Ok(()),
            PingResult::Refused => Err(ErrorKind::ConnectionRefused.into()),
            PingResult::Silent => Err(ErrorKind::TimedOut.into()),
        })
    }

    async fn open_ping(
        &self,
        _address: &str,
        _within: Duration,
    ) -> Option<Result<Box<dyn PeerPingSession>, SqlError>> {
        None
    }
}

impl DriverStepContext {
    /// Returns the server's replication position, or an error if the server is not in `state`.
    fn position(
        &self,
        seen: &DriverObservation,
        state: ServerState,
    ) -> Result<Position, StepError> {
        let why = || "the server is loading or busy, or has changed its role".to_owned();
        let position = (seen.state == state).then(|| self.lineage.position(data_position(seen)));
        position
            .ok_or_else(|| StepError { action: "reading the replication position", reason: why() })
    }
}

impl DriverServer {
    async fn run_step(
        &self,
        job: &StepJob,
        known: &DriverStepContext,
    ) -> Result<StepResult, StepError> {
        let Self { driver, process, .. } = self;
        let within = promotion_timeout(job.input.failed_grant_count);
        match &job.step {
            AgentStep::StartStandby(_) => {
                let start = driver
                    .prepare_server_start(DATA_CALL_TIMEOUT)
                    .await
                    .map_err(failed("prepare"))?;
                let after = process
                    .start(job, &start.command, start.env, InitialLeaseDeadline::Unbound)
                    .await?;
                Ok(StepResult::StartedStandby { after, upstream: None })
            }
            AgentStep::Detach => {
                let seen = driver
                    .detach_from_upstream(DEFAULT_CALL_TIMEOUT)
                    .await
                    .map_err(failed("detach"))?;
                Ok(StepResult::Detached(Some(known.position(&seen, ServerState::Standby)?)))
            }
            AgentStep::Follow(name) => {
                self.follow(known).await.map(|()| StepResult::Follows(name.clone()))
            }
            AgentStep::Promote(_) => self.promote(job, known, within).await,
            // Rejecting clients can also end the driver's own session, so check the session now.
            // Under the standby preservation rule (N9), a candidate that fails here is spared, but
            // one that fails in its promotion is killed.
            AgentStep::ShutReaders => {
                driver.set_client_access(false, within).await.map_err(failed("admit"))?;
                let seen = driver.observe(within).await.map_err(failed("observe"))?;
                known.position(&seen, ServerState::Standby).map(|_| StepResult::Closed)
            }
            AgentStep::Open | AgentStep::Close => {
                let opens = job.step == AgentStep::Open;
                match driver
                    .set_client_access(
                        opens,
                        if opens && known.is_primary { within } else { QUICK_CALL_TIMEOUT },
                    )
                    .await
                {
                    Ok(()) => {
                        Ok(if opens { StepResult::Opened(Vec::new()) } else { StepResult::Closed })
                    }
                    Err(error) if opens && known.is_primary => {
                        self.kill_if_unanswered("admit", error).await
                    }
                    Err(error) => Err(failed("admit")(error)),
                }
            }
            AgentStep::ShutDown => {
                let clean = self.drain(known).await.inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        "cannot read the primary's final replication position while shutting it \
                         down; killing the primary without that position"
                    );
                });
                let is_proven = process.stop(Duration::ZERO).await.map_err(failed("stopping"))?;
                let clean = clean.ok();
                self.redundancy.set_step_down_position(clean.filter(|_| is_proven));
                Ok(StepResult::Stopped { is_proven, clean, is_closed: true })
            }
            step => process.run_kill_or_restart_step(step).await,
        }
    }

    async fn observe(&self) -> Result<DriverObservation, StepError> {
        self.driver.observe(QUICK_CALL_TIMEOUT).await.map_err(failed("observe"))
    }

    async fn follow(&self, known: &DriverStepContext) -> Result<(), StepError> {
        let reason = "no coordinator has sent the upstream server's address yet".to_owned();
        let upstream = known.upstream.as_ref().ok_or(StepError { action: "follow", reason })?;
        let own = known.position(&self.observe().await?, ServerState::Standby)?;
        let discard = known.lineage.may_have_diverged(own, known.epoch);
        let is_redundant =
            discard && self.redundancy.is_data_held_elsewhere(&known.lineage, known.epoch);
        if discard && !is_redundant && self.logged_discard.lock().replace(own) != Some(own) {
            tracing::warn!(
                upstream,
                "this standby may have writes that the primary does not have; saving a copy of \
                 its data and then replacing it"
            );
        }
        let followed = match is_redundant {
            true => self.driver.follow_discarding_redundant(upstream, DATA_CALL_TIMEOUT).await,
            false => self.driver.follow(upstream, discard, DATA_CALL_TIMEOUT).await,
        };
        // The call may have taken effect even if it has failed.
        self.redundancy.set_step_down_position(None);
        followed.map_err(failed("follow"))?;
        self.redundancy.record_followed_epoch(known.epoch).await;
        *self.logged_discard.lock() = None;
        Ok(())
    }

    /// Checks that the candidate still has the position on which its grant was based: the promotion
    /// position check (N3).
    async fn check_candidate(
        &self,
        known: &DriverStepContext,
        within: Duration,
    ) -> Result<DriverObservation, StepError> {
        let seen = self.driver.observe(within).await.map_err(failed("observe"))?;
        let own = known.position(&seen, ServerState::Standby)?;
        if !known.lineage.find_by_epoch(known.epoch).is_some_and(|it| own.is_at_or_beyond(&it.base))
        {
            let reason =
                "the server has lost data since it reported its position for this failover"
                    .to_owned();
            return Err(StepError { action: "promote", reason });
        }
        Ok(seen)
    }

    /// Promotes the server. The driver repeats the promotion position check (N3) within the call
    /// that promotes.
    async fn promote(
        &self,
        job: &StepJob,
        known: &DriverStepContext,
        within: Duration,
    ) -> Result<StepResult, StepError> {
        let (doing, guard) = ("promote", &self.process.guard);
        let checked = self.check_candidate(known, within).await;
        let (seen, arm) = match checked
            .and_then(|seen| Ok((seen, guard.validate_deadline(doing, job.fencer_deadline)?)))
        {
            Ok(ready) => ready,
            Err(error) => return Ok(StepResult::PromotionNotSent(error.to_string())),
        };
        self.redundancy.set_step_down_position(None);
        guard.arm(arm).await.map_err(failed(doing))?;
        match self.driver.promote(seen.position.as_ref(), within).await {
            Ok(place) => {
                tracing::info!(
                    history = place.history,
                    at = place.end,
                    "promoted this instance to primary"
                );
                Ok(StepResult::Promoted(0))
            }
            Err(error) => self.kill_if_unanswered(doing, error).await,
        }
    }

    /// Handles a failed driver call. Kills the server if the call was sent but not answered,
    /// because the command could still run later.
    async fn kill_if_unanswered(
        &self,
        call: &'static str,
        error: CallError,
    ) -> Result<StepResult, StepError> {
        if error.is_driver_reply() || matches!(error, CallError::NotSent) {
            return Err(failed(call)(error));
        }
        tracing::warn!(
            call,
            %error,
            "the driver (the program through which Regent controls the server) did not answer; \
             killing the server"
        );
        self.process.run_kill_or_restart_step(&AgentStep::Kill).await
    }

    /// Performs the step-down sequence (N11): blocks clients, waits for the standbys, and returns
    /// the final position. The replicated state machine decides which standby has reached that
    /// position.
    async fn drain(&self, known: &DriverStepContext) -> Result<Position, StepError> {
        self.driver.set_client_access(false, QUICK_CALL_TIMEOUT).await.map_err(failed("admit"))?;
        let seen = self.observe().await?;
        let end = known.position(&seen, ServerState::Primary)?;
        if end.epoch != known.epoch {
            return Err(StepError {
                action: "observe",
                reason:
                    "the server's replication history does not belong to the current epoch (the \
                    period since the latest promotion), so its position cannot be trusted"
                        .to_owned(),
            });
        }
        let standby_count = u32::try_from(seen.streams.len()).unwrap_or(u32::MAX);
        let reached = self
            .driver
            .wait_for_standby_acks(standby_count, STANDBY_SYNC_TIMEOUT)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(
                    %error,
                    "the database engine's driver failed to wait for the standbys to confirm the \
                     primary's last write; assuming that no standby has it"
                );
                0
            });
        if reached < standby_count {
            tracing::warn!(
                reached,
                wanted = standby_count,
                "not all standbys have confirmed the primary's last write; stopping the primary \
                 anyway"
            );
        }
        Ok(end)
    }
}
