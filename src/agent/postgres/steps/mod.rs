//! Executes the steps that the agent's state machine chooses, such as starting, promoting or
//! stopping PostgreSQL, and returns what each step changed.
//!
//! Every step can be repeated, and can be aborted at any point, so its effect is inspected
//! afterwards instead of assumed. PostgreSQL is never started as a primary unless the fencer has a
//! deadline for killing it.

pub(crate) mod checkpoint;
mod client_access;
pub(crate) mod clone_progress;
pub(crate) mod cloning;
pub(crate) mod failed_starts;
mod final_stop;
pub(crate) mod relays;
pub(crate) mod rewind;
pub(crate) mod shutdown;

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::{RETRY_DELAY, StepInput};
use regent_core::agent::{AgentStep, StepResult};
use regent_core::id::{Epoch, InstanceName};
use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::role::{Lsn, Position, SyncSet};
use regent_core::site::SiteDirective;
use regent_core::spec::InstanceSpec;
use regent_core::time::Micros;
use regent_engine::{
    CopySourceServer, DataDirInspection, DatabaseCapabilities, ReplicationName, ServerProcess,
    ServerStartRole, SqlError, SyncStandbyNames, Upstream,
};
use regent_fencer::FencerDeadline;
use regent_fencer::wire::{
    InitialLeaseDeadline, ServerSignal, SignalTarget, StartCommand, StopMode,
};

use tokio::sync::mpsc;

pub use self::final_stop::HostShutdown;
use self::shutdown::{
    SHUTDOWN_GRACE, SHUTDOWN_TIMEOUT, pin_shared_memory, wait_for_memory_release,
};
use crate::guard::FencerHandle;
use crate::postgres::site::SiteMember;
use crate::report::TaskReport;
use crate::step_error::{StepError, failed};

/// Timeout of a small change, so that a hung server cannot delay the agent for long.
pub(crate) const QUICK_STEP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout of a commit that waits for standbys, which may still be connecting.
const SYNC_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a detached standby may replay WAL before it sends its first fence acknowledgement.
///
/// Most standbys finish within this time, even on a busy host, so one acknowledgement reports both
/// "detached" and "fully replayed". An earlier one for "detached" alone would gain nothing: in
/// quorum mode it allows no promotion, and in lease mode it does not prove that the primary has
/// stopped. The time is longer than the startup process needs to find that the last record is
/// incomplete.
const INITIAL_REPLAY_WAIT: Duration = Duration::from_millis(200);
/// Timeout for blocking commits to enforce a hard RPO. After half of it, the engine terminates
/// walsenders that have not reloaded their settings, which must happen well before the fencer's
/// deadline.
const BLOCK_COMMITS_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Timeout for replaying all received WAL.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
/// The first start of a server waits this long for the declared settings.
const SETTINGS_WAIT: Duration = Duration::from_secs(3);
/// Timeout of the checkpoint before an isolated primary is killed. It is short because the lease
/// may be renewed meanwhile.
const PRE_KILL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// If the last checkpoint is younger than this, the shutdown runs no extra checkpoint first.
/// Clients then wait only for the shutdown checkpoint.
const RECENT_CHECKPOINT_AGE: Micros = Micros::from_ms(1_000);
/// Executes steps on the local PostgreSQL server, and holds the handles and settings that they
/// need.
#[derive(Clone)]
pub struct StepExecutor {
    pub engine: Arc<dyn DatabaseCapabilities>,
    /// Handle to the fencer, which starts and stops the server.
    pub guard: FencerHandle,
    /// Name of this instance.
    pub me: InstanceName,
    /// The state machine's input for the current step.
    pub input: StepInput,
    /// The host's rules for declared settings.
    pub host_rules: crate::config::host_rules::HostRules,
    /// Becomes true once this agent process has written the declared settings, or has tried to.
    pub has_settings: tokio::sync::watch::Receiver<bool>,
    /// The declared instances of the service, with their addresses.
    pub declared_instances: Vec<InstanceSpec>,
    /// The address and name of each host of the external primary that the service follows.
    pub external_hosts: Vec<(String, InstanceName)>,
    /// True if the Raft log has granted the primary role through a takeover from the external
    /// primary.
    pub is_taken_over: bool,
    /// Set once the host is shutting down.
    pub host_shutdown: Option<HostShutdown>,
    /// True if an operator has allowed the outdated data to be removed before a new clone is made.
    pub may_discard_data: bool,
    /// The standbys to clone from, if one of them is streaming.
    pub clone_sources: Vec<InstanceName>,
    /// Other standbys that can be cloned. `None` if the instances' data differs, so that only the
    /// primary may be cloned.
    pub near_sources: Option<Vec<InstanceName>>,
    /// No clone uses a backup that ended at this time or earlier.
    pub backups_suspect_until: Option<regent_core::time::WallMs>,
    /// Where progress is reported.
    pub reports: mpsc::UnboundedSender<TaskReport>,
    /// Path of the PostgreSQL server log.
    pub log_path: std::path::PathBuf,
    pub data_dir: std::path::PathBuf,
    /// The working directory of PostgreSQL.
    pub working_dir: std::path::PathBuf,
    /// Held while a step runs. An aborted step holds it until its future has been dropped.
    pub step_lock: Arc<tokio::sync::Mutex<()>>,
    /// Pids of the lagging walsenders that a clean shutdown does not wait for, as of the last poll.
    pub lagging_walsenders: Vec<i32>,
    /// This instance's state as a member of a site (one half of an active-active pair).
    pub(crate) member: Arc<SiteMember>,
    /// The coordinators' desired state for the site. `None` if the service is not part of an
    /// active-active pair.
    pub site: Option<SiteDirective>,
}

impl FencerHandle {
    /// Returns the deadline, after checking that it is set and further away than the watchdog's
    /// timeout. The fencer stops feeding the watchdog one timeout before the deadline, so a shorter
    /// lease would reset a healthy host.
    pub(crate) fn validate_deadline(
        &self,
        action: &'static str,
        arm: Option<FencerDeadline>,
    ) -> Result<FencerDeadline, StepError> {
        let arm = arm.ok_or(StepError {
            action,
            reason: "no deadline is set for the fencer (Regent's \
                watchdog process)"
                .to_owned(),
        })?;
        let Some(watchdog) = self.watchdog() else { return Ok(arm) };
        let left_us = arm.until.since(regent_fencer::clock::now()).0;
        if left_us > watchdog.timeout_ms.saturating_mul(1_000) {
            return Ok(arm);
        }
        let reason = format!(
            "the watchdog's timeout of {} ms is not shorter than the {} ms left of the lease, so \
             the watchdog could reset a healthy host: lower the timeout, or raise policy.ttl_ms",
            watchdog.timeout_ms,
            left_us / 1_000
        );
        Err(StepError { action, reason })
    }
}

#[regent_boxed::boxed]
impl ServerProcess for FencerHandle {
    async fn reload(&self) -> std::io::Result<()> {
        crate::postgres::tasks::reload::send_sighup(self).await
    }

    async fn children(&self) -> std::io::Result<Vec<regent_engine::PostmasterChild>> {
        let unknown = || std::io::Error::other("the server's main process is unknown");
        let pid = self.postmaster_pid().await.ok_or_else(unknown)?;
        regent_tasks::spawn_blocking(move || crate::postgres::monitor::children::list_children(pid))
            .await?
    }

    async fn terminate(&self, pid: i32) -> std::io::Result<()> {
        use regent_fencer::FencerClientError;
        use regent_fencer::wire::FencerRefusal;
        match self.signal_server_process(SignalTarget::Inside(pid), ServerSignal::Terminate).await {
            // The process has already exited.
            Err(crate::guard::FencerRequestError::Client(FencerClientError::Refused(
                FencerRefusal::CannotSignal(_),
            ))) => Ok(()),
            other => other.map_err(std::io::Error::other),
        }
    }
}

/// Builds a position from the end of WAL whose records were not read. The epoch is left unknown,
/// because only the instance that wrote the WAL knows it.
fn position_without_epoch(end: Lsn, timeline: u32) -> Position {
    Position { epoch: Epoch::NONE, end, timeline }
}

impl StepExecutor {
    /// Executes one step, after any earlier step has finished writing.
    ///
    /// # Errors
    /// [`StepError`].
    pub async fn run(
        &self,
        step: &AgentStep,
        arm: Option<FencerDeadline>,
    ) -> Result<StepResult, StepError> {
        // Wait for the declared settings. They may have changed while the host was down, and this
        // start counts as the restart that applies them. A primary waits in the earlier `SetNames`
        // step, so that the wait does not use up the deadline of its start.
        if matches!(step, AgentStep::StartStandby(_) | AgentStep::SetNames(_))
            && !self.guard.is_server_running()
        {
            let mut has_settings = self.has_settings.clone();
            let _ = tokio::time::timeout(SETTINGS_WAIT, has_settings.wait_for(|it| *it)).await;
        }
        let _turn = self.step_lock.lock().await;
        if !matches!(step, AgentStep::Kill) {
            // Let an aborted step finish its writes first, to protect commit durability (S2). A
            // kill is exempt, because it must not wait for a disk.
            self.engine.wait_for_cancelled_writes().await;
        }
        let done = self.dispatch(step, arm).await;
        if done.is_err() && matches!(step, AgentStep::StartStandby(_) | AgentStep::StartPrimary) {
            // Ask the fencer whether the server is running despite the error. The cached status may
            // predate the stop that preceded this start.
            let _ = self.guard.refresh_status().await;
        }
        done
    }

    async fn dispatch(
        &self,
        step: &AgentStep,
        arm: Option<FencerDeadline>,
    ) -> Result<StepResult, StepError> {
        match step {
            AgentStep::Kill => self.kill().await,
            AgentStep::ShutDown => self.shut_down().await,
            AgentStep::Withdraw => self.kill_isolated_primary().await,
            AgentStep::CloseOnDisk => self.configure_detached_standby().await,
            AgentStep::FindEnd => self.find_wal_end().await,
            AgentStep::Detach => self.detach().await,
            AgentStep::Replay => self.replay_all(REPLAY_TIMEOUT).await,
            AgentStep::Restart(upstream) => self.restart(upstream).await,
            AgentStep::RestartPrimary => self.restart_primary().await,
            AgentStep::StartStandby(upstream) => self.start_standby(upstream.as_ref()).await,
            AgentStep::Follow(upstream) => self.follow(upstream).await,
            AgentStep::Relay(relay) => self.use_relay(relay).await,
            AgentStep::AskUpstream(upstream) => Ok(self.probe_upstream(upstream).await),
            AgentStep::Compare(upstream) => self.compare_histories(upstream).await,
            AgentStep::Rewind(upstream) => self.rewind(upstream).await,
            AgentStep::Clone(upstream) => self.clone_from(upstream).await,
            AgentStep::EnsureSlots => self.ensure_slots().await,
            AgentStep::SetNames(set) => self.set_sync_standby_names(set).await,
            AgentStep::Block => self.block_commits().await,
            AgentStep::StartPrimary => self.start_primary(arm).await,
            AgentStep::Promote(timeline) => self.promote(*timeline, arm).await,
            AgentStep::WriteEpoch(epoch) => self.write_epoch(*epoch).await,
            AgentStep::SetGates(epoch) => self.set_write_gates(*epoch).await,
            AgentStep::Open => self.admit_clients().await,
            AgentStep::Greet => self.allow_logins().await,
            AgentStep::Close => self.reject_clients().await,
            AgentStep::ShutOut => self.block_unsafe_sessions().await,
            AgentStep::ShutReaders => self.disconnect_readers().await,
            AgentStep::Rest
            | AgentStep::Stuck(_)
            | AgentStep::StorePromise(_)
            | AgentStep::SendReceipt
            | AgentStep::NoteLead(_)
            | AgentStep::ConfirmSet(_)
            | AgentStep::ReportCovered(_)
            | AgentStep::ReportHistory(..)
            | AgentStep::ReportPromoted(_) => Err(StepError {
                action: "starting a step",
                reason: format!(
                    "internal error: the agent's state machine should have handled {} itself",
                    step.name()
                ),
            }),
        }
    }

    /// Inspects the data directory after a step that may have been interrupted. Retries until it
    /// succeeds.
    pub async fn inspect_data_directory(&self) -> DataDirInspection {
        drop(self.step_lock.lock().await);
        self.engine.wait_for_cancelled_writes().await;
        let mut logged_error = String::new();
        loop {
            match self.engine.check().await {
                Ok(found) => return found,
                Err(error) if logged_error != error.to_string() => {
                    logged_error = error.to_string();
                    tracing::warn!(%error, "cannot inspect the data directory; trying again");
                }
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_micros(RETRY_DELAY.0)).await;
        }
    }

    pub(crate) async fn kill(&self) -> Result<StepResult, StepError> {
        let killing = self.guard.stop_server(StopMode::Kill, Duration::ZERO);
        let stopped = crate::guard::hang_up::disconnect_survivors(
            self.guard.pid_namespace(),
            self.guard.pid(),
            killing,
        )
        .await;
        let proven = stopped.map_err(failed("killing PostgreSQL"))?;
        Ok(StepResult::Ended { is_proven: proven })
    }

    /// Kills an isolated primary, because a clean shutdown could wait for its unreachable standbys.
    /// A checkpoint first keeps the next start short.
    async fn kill_isolated_primary(&self) -> Result<StepResult, StepError> {
        tracing::warn!(
            "this primary is cut off and must not serve clients; killing PostgreSQL so that \
             clients try the next host. It will restart when its lease is renewed, or follow the \
             new primary"
        );
        if let Err(error) = self.engine.checkpoint(PRE_KILL_CHECKPOINT_TIMEOUT).await {
            tracing::info!(
                %error,
                "the checkpoint before killing PostgreSQL failed; the next start will take longer"
            );
        }
        self.kill().await
    }

    async fn shut_down(&self) -> Result<StepResult, StepError> {
        let doing = "shutting down";
        // The fast shutdown disconnects the clients, so run a checkpoint first to keep the outage
        // short.
        let now = regent_fencer::clock::now();
        if self.input.checkpointed_at.is_none_or(|at| now.since(at) > RECENT_CHECKPOINT_AGE) {
            self.engine.checkpoint(SHUTDOWN_TIMEOUT).await.map_err(failed("checkpoint"))?;
        }
        let _memory = self.guard.postmaster_pid().await.and_then(pin_shared_memory);
        let stopped = self.stop_primary(SHUTDOWN_TIMEOUT, SHUTDOWN_GRACE).await;
        let proven = stopped.map_err(failed(doing))?;
        // Reading the final WAL position and reconfiguring the server as a detached standby are
        // independent, so they run concurrently.
        let (clean, closed) =
            tokio::join!(self.engine.clean_stop(), self.engine.persist_detached_standby());
        // The server has stopped even if its final position cannot be read now. A later step finds
        // the position.
        let clean = clean.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the final WAL position after shutting down PostgreSQL; trying again \
                 later"
            );
            None
        });
        let clean = clean.map(|it| position_without_epoch(it.end, it.timeline));
        Ok(StepResult::Stopped { is_proven: proven, clean, is_closed: closed.is_ok() })
    }

    /// Stops a primary that will start again as the primary. Its data directory remains a
    /// primary's, and is treated as after a crash.
    async fn restart_primary(&self) -> Result<StepResult, StepError> {
        let doing = "restarting the primary";
        match self.engine.checkpoint(SHUTDOWN_TIMEOUT).await {
            // The checkpoint only shortens the shutdown, and the restart may be what fixes the
            // logins.
            Err(error @ (SqlError::Connect(_) | SqlError::NoPassword(_))) => {
                tracing::warn!(
                    %error,
                    "cannot log in to run a checkpoint before the shutdown; stopping the primary \
                     without that checkpoint"
                );
            }
            done => done.map_err(failed("checkpoint"))?,
        }
        let stopped = match &self.host_shutdown {
            Some(shutdown) => self.stop_last_primary(shutdown).await,
            None => self.stop_primary(SHUTDOWN_TIMEOUT, SHUTDOWN_GRACE).await,
        };
        let proven = stopped.map_err(failed(doing))?;
        Ok(StepResult::Ended { is_proven: proven })
    }

    async fn configure_detached_standby(&self) -> Result<StepResult, StepError> {
        self.engine
            .persist_detached_standby()
            .await
            .map_err(failed("configuring the server to start as a detached standby"))?;
        Ok(StepResult::ClosedOnDisk)
    }

    async fn find_wal_end(&self) -> Result<StepResult, StepError> {
        let end = self.engine.wal_end().await.map_err(failed("finding the end of the WAL"))?;
        Ok(StepResult::FoundEnd(
            position_without_epoch(end.end, end.timeline),
            self.input.max_wal_epoch,
        ))
    }

    async fn detach(&self) -> Result<StepResult, StepError> {
        if let Err(error) = self.engine.detach(&self.guard, self.login_step_timeout()).await {
            return self.kill_if_reload_fails(failed("detaching")(error)).await;
        }
        let replayed = self.engine.finish_replay(&self.guard, INITIAL_REPLAY_WAIT).await.ok();
        Ok(StepResult::Detached(replayed))
    }

    pub(crate) fn upstream(&self, name: &InstanceName) -> Result<Upstream, StepError> {
        let (host, port) = self.address(name)?;
        let me = self.replication_name(&self.me)?;
        Ok(Upstream { host, port, me, slot: Some(self.me.to_string()) })
    }

    /// True if `name` refers to a host of the external primary.
    pub(crate) fn is_external_host(&self, name: &InstanceName) -> bool {
        self.external_hosts.iter().any(|(_, it)| it == name)
    }

    /// Returns the host and port of another instance or of an external host.
    pub(crate) fn source(&self, name: &InstanceName) -> Result<CopySourceServer, StepError> {
        let (host, port) = self.address(name)?;
        Ok(CopySourceServer { host, port })
    }

    pub(crate) fn address(&self, name: &InstanceName) -> Result<(String, u16), StepError> {
        let action = "finding the upstream server";
        let declared = self.declared_instances.iter().find(|one| one.name == *name);
        let outside =
            self.external_hosts.iter().find(|(_, it)| it == name).map(|(address, _)| address);
        let address = declared.map(|one| &one.address).or(outside).map_or("", String::as_str);
        crate::local::host_and_port(address).ok_or_else(|| {
            let reason = match self.declared_instances.is_empty() {
                true => format!("no coordinator has sent the address of {name} yet"),
                false => format!("{name} is no longer in the service's declaration"),
            };
            StepError { action, reason }
        })
    }

    fn replication_name(&self, name: &InstanceName) -> Result<ReplicationName, StepError> {
        let stream = ReplicationName::parse(self.input.stream_names.name_of(name));
        Ok(stream.map_err(failed("checking an instance's name"))?.with_instance(name.as_str()))
    }

    async fn start(
        &self,
        start: &ServerStartRole,
        bound: InitialLeaseDeadline,
    ) -> Result<u64, StepError> {
        let doing = "starting";
        wait_for_memory_release().await;
        self.report_failed_starts().await;
        let command = self.engine.prepare_start(start).await.map_err(failed(doing))?;
        let command = self.engine.apply_standby_minimums(start, command).await;
        let words = |word: std::ffi::OsString| word.into();
        let command = StartCommand {
            program: command.program.into(),
            args: command.args.into_iter().map(words).collect(),
            env: command.env.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
            dir: self.working_dir.clone().into(),
            log: self.log_path.clone().into(),
            bound,
            acknowledges: 0,
        };
        let after = self.guard.start_server(command).await.map_err(failed(doing))?;
        self.engine.after_start().await.map_err(failed(doing))?;
        Ok(after)
    }

    async fn start_standby(
        &self,
        upstream: Option<&InstanceName>,
    ) -> Result<StepResult, StepError> {
        if let Some(upstream) = upstream.filter(|_| self.input.has_died) {
            self.make_tablespaces(upstream).await;
        }
        let start = ServerStartRole::Standby {
            upstream: upstream.map(|name| self.upstream(name)).transpose()?,
        };
        let after = self.start(&start, InitialLeaseDeadline::Unbound).await?;
        Ok(StepResult::StartedStandby { after, upstream: upstream.cloned() })
    }

    async fn start_primary(&self, arm: Option<FencerDeadline>) -> Result<StepResult, StepError> {
        let doing = "starting as primary";
        let arm = self.guard.validate_deadline(doing, arm)?;
        // No standby matches this `synchronous_standby_names`, so no commit is acknowledged until
        // the real set is confirmed.
        let start = ServerStartRole::Primary { names: SyncStandbyNames::Blocked };
        let after = self.start(&start, InitialLeaseDeadline::Until(arm)).await?;
        Ok(StepResult::StartedPrimary { after })
    }

    async fn follow(&self, name: &InstanceName) -> Result<StepResult, StepError> {
        let upstream = self.upstream(name)?;
        let may_follow = self.engine.may_follow(&upstream, &self.guard, SYNC_COMMIT_TIMEOUT);
        if !is_rule_disabled(Mutant::FollowCompares)
            && !may_follow.await.map_err(failed("comparing timeline histories"))?
        {
            tracing::warn!(
                upstream = %name,
                "this standby has diverged: it has WAL that its new upstream server does not \
                 have, so it does not start streaming from that server"
            );
            return Ok(StepResult::Compared { has_diverged: true });
        }
        self.engine.follow(&upstream, &self.guard).await.map_err(failed("following"))?;
        Ok(StepResult::Follows(name.clone()))
    }

    fn sync_standby_names(&self, set: &SyncSet) -> Result<SyncStandbyNames, StepError> {
        if set.is_degraded() {
            return Ok(SyncStandbyNames::Unprotected);
        }
        let members =
            set.members.iter().map(|name| self.replication_name(name)).collect::<Result<_, _>>()?;
        Ok(SyncStandbyNames::Any { k: set.k, members })
    }

    async fn set_sync_standby_names(&self, set: &SyncSet) -> Result<StepResult, StepError> {
        let doing = "setting synchronous_standby_names";
        let status = self.guard.refresh_status().await.map_err(failed(doing))?;
        if status.running.is_none() {
            return Ok(StepResult::WillHaveNames(set.revision));
        }
        let names = self.sync_standby_names(set)?;
        let text = names.setting();
        self.engine
            .set_sync_names(&names, &self.guard, SYNC_COMMIT_TIMEOUT)
            .await
            .map_err(failed(doing))?;
        Ok(StepResult::HasNames(set.revision, text))
    }

    async fn block_commits(&self) -> Result<StepResult, StepError> {
        let blocked = self
            .engine
            .set_sync_names(&SyncStandbyNames::Blocked, &self.guard, BLOCK_COMMITS_TIMEOUT)
            .await;
        blocked.map_err(failed("blocking commits with synchronous_standby_names"))?;
        Ok(StepResult::Blocked(SyncStandbyNames::Blocked.setting()))
    }

    async fn ensure_slots(&self) -> Result<StepResult, StepError> {
        // The other instances may not be known yet, or a slot may fail to be created. Neither may
        // keep a primary from serving, and the `slots` module retries in the background.
        let others = crate::roster::peer_names(&self.declared_instances, &self.me);
        if !others.is_empty()
            && let Err(error) = self.engine.ensure_slots(&others, QUICK_STEP_TIMEOUT).await
        {
            tracing::warn!(
                %error,
                "cannot create every replication slot; trying again in the background"
            );
        }
        Ok(StepResult::HasSlots)
    }

    async fn promote(
        &self,
        timeline: u32,
        arm: Option<FencerDeadline>,
    ) -> Result<StepResult, StepError> {
        let action = "promoting";
        // Enforce the external takeover approval rule (O2). This case arises if the service was
        // deleted, and then declared again without its external primary.
        if self.engine.is_external_copy() && !self.is_taken_over {
            let why = "the data is a copy of an external primary, which may still accept writes: \
                declare the service with policy.follow, and run `regent takeover`";
            return Err(StepError { action, reason: why.to_owned() });
        }
        let arm = self.guard.validate_deadline(action, arm)?;
        self.guard.arm(arm).await.map_err(failed(action))?;
        let switch = self
            .engine
            .promote(timeline, &self.guard, SYNC_COMMIT_TIMEOUT)
            .await
            .map_err(failed(action))?;
        tracing::info!(
            timeline = switch.timeline,
            at = %switch.at,
            "promoted this instance to primary"
        );
        Ok(StepResult::Promoted(switch.timeline))
    }

    async fn write_epoch(&self, epoch: Epoch) -> Result<StepResult, StepError> {
        let written = self.engine.write_epoch(epoch, &self.guard, SYNC_COMMIT_TIMEOUT).await;
        written.map_err(failed("committing the new epoch"))?;
        Ok(StepResult::Wrote(epoch))
    }

    async fn set_write_gates(&self, epoch: Epoch) -> Result<StepResult, StepError> {
        if let Some(order) = &self.site {
            let set = self.member.set_gates(order).await;
            set.map_err(|error| StepError {
                action: "setting which partitions accept writes",
                reason: error.to_string(),
            })?;
        }
        Ok(StepResult::Gated(epoch))
    }

    /// Returns the timeout for a step that needs a login. It grows with each failure, because
    /// logins may be slow.
    pub(crate) fn login_step_timeout(&self) -> Duration {
        QUICK_STEP_TIMEOUT * (1 + self.input.failure_count.min(3))
    }
}
