//! Does one step of the core to the database, and says what that changed.
//!
//! Every step may be repeated, and may end at any instant: what it did is looked at again, never
//! assumed. It must never start PostgreSQL as a primary without a deadline in the fencer.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::{StepInput, TRY_AGAIN};
use regent_core::agent::{Done, Step, Wanted};
use regent_core::id::{Epoch, InstanceName};
use regent_core::mutant::{Mutant, leaves_out};
use regent_core::role::{Lsn, Position, SyncSet};
use regent_core::site::SiteOrder;
use regent_core::spec::InstanceSpec;
use regent_core::time::Micros;
use regent_engine::{
    Database, Discovery, MemberName, ServerProcess, Source, SqlError, StartAs, SyncNames, Upstream,
};
use regent_fencer::Arm;
use regent_fencer::wire::{Bound, Notice, StartCommand, StopMode, Target};

use tokio::sync::mpsc;

use crate::guard::Guard;
use crate::report::Report;
use crate::site::Member;
use crate::step_error::{StepError, failed};
use crate::stopping::{keep_memory, memory_freed};

/// Bound on a small change; a hung server must not hold the agent up for longer.
pub(crate) const SOON: Duration = Duration::from_millis(1_500);
/// Bound on sending readers away before a promotion. It needs several logins, which are slow on a busy host.
/// The kill that follows costs a crash recovery, and that is slower there too.
const READERS: Duration = Duration::from_secs(2);
/// Bound on a commit that waits for standbys: they may be on their way.
const COMMIT: Duration = Duration::from_secs(5);
/// How long a detached standby may replay before its first receipt is sent. Most standbys replay
/// what they have received within this time, also on a busy host. One receipt then says both:
/// detached and recruited. A separate receipt for "detached" would gain nothing: in quorum mode no
/// candidate is granted the role by it, and in lease mode it proves no primary's end. The time is
/// longer than a startup process needs to see that the last record is incomplete.
const AT_ONCE: Duration = Duration::from_millis(200);
/// Bound on the block for a hard RPO. After half of it the engine terminates the walsenders that do not read
/// their settings, and that must come well before the fencer's deadline.
const BLOCK: Duration = Duration::from_millis(1_200);
/// Bound on replaying what was received.
const REPLAY: Duration = Duration::from_secs(60);
/// The first start of a server waits this long for the declared settings.
const SETTINGS_WITHIN: Duration = Duration::from_secs(3);
/// How long an orderly shutdown may take before all is ended.
const SHUTDOWN: Duration = Duration::from_secs(15);
/// Bound on the checkpoint of a primary that is withdrawn: its right may come back meanwhile.
const BEFORE_THE_END: Duration = Duration::from_secs(5);
/// What becomes dirty within this long is written by the stop itself: its clients wait for that, and
/// for no second checkpoint.
const STILL_CLEAN: Micros = Micros::from_ms(1_000);
/// What steps work with.
#[derive(Clone)]
pub struct Tools {
    /// The database.
    pub engine: Arc<dyn Database>,
    /// The fencer.
    pub guard: Guard,
    /// This instance.
    pub me: InstanceName,
    /// The machine's input for the step that runs.
    pub input: StepInput,
    /// The host's rules for declared settings.
    pub host_rules: crate::host_rules::HostRules,
    /// This start of the agent has written the declared settings, or has tried to.
    pub has_settings: tokio::sync::watch::Receiver<bool>,
    /// Where the instances are.
    pub declared: Vec<InstanceSpec>,
    /// The hosts of the outside primary that the service follows, each with its name.
    pub sources: Vec<(String, InstanceName)>,
    /// The log has granted the role by a takeover from such a primary.
    pub is_taken_over: bool,
    /// The host shuts down.
    pub host_stops: bool,
    /// An operator allowed the removal of the outdated copy before a new one is made.
    pub discard: bool,
    /// The standbys from which a new copy is made, if one of them streams.
    pub clone_sources: Vec<InstanceName>,
    /// The other standbys to clone; `None`: instances differ, so only the primary has the right data.
    pub near_sources: Option<Vec<InstanceName>>,
    /// No clone uses a backup that ended at this time or earlier.
    pub backups_suspect_until: Option<regent_core::time::WallMs>,
    /// Where progress is reported.
    pub reports: mpsc::UnboundedSender<Report>,
    /// What PostgreSQL writes to its own log.
    pub log: std::path::PathBuf,
    /// The data directory.
    pub data_dir: std::path::PathBuf,
    /// The directory PostgreSQL starts in.
    pub dir: std::path::PathBuf,
    /// Held by the step that is being done. One that is aborted holds it until it has let go.
    pub turn: Arc<tokio::sync::Mutex<()>>,
    /// The walsenders that an orderly stop does not wait for, as of the last look.
    pub laggards: Vec<i32>,
    /// This instance as a member of a site.
    pub(crate) member: Arc<Member>,
    /// The order for that site; `None`: the service is none.
    pub site: Option<SiteOrder>,
}

impl Guard {
    /// The fencer feeds its watchdog until the timeout before the deadline, so a lease that is not
    /// longer than that would end in a reset of a machine that is well.
    pub(crate) fn fits(&self, doing: &'static str, arm: Option<Arm>) -> Result<Arm, StepError> {
        let arm = arm.ok_or(StepError {
            doing,
            why: "no deadline is set for the fencer (Regent's \
                watchdog process)"
                .to_owned(),
        })?;
        let Some(watchdog) = self.watchdog() else { return Ok(arm) };
        let left_us = arm.until.since(regent_fencer::clock::now()).0;
        if left_us > watchdog.timeout_ms.saturating_mul(1_000) {
            return Ok(arm);
        }
        let why = format!(
            "the watchdog's timeout of {} ms is not shorter than the {} ms left of the lease, so \
             the watchdog could reset a healthy host: lower the timeout, or raise policy.ttl_ms",
            watchdog.timeout_ms,
            left_us / 1_000
        );
        Err(StepError { doing, why })
    }
}

#[regent_boxed::boxed]
impl ServerProcess for Guard {
    async fn reload(&self) -> std::io::Result<()> {
        crate::reload::send(self).await
    }

    async fn children(&self) -> std::io::Result<Vec<regent_engine::Child>> {
        let unknown = || std::io::Error::other("the server's main process is unknown");
        let pid = self.postmaster_pid().await.ok_or_else(unknown)?;
        regent_tasks::spawn_blocking(move || crate::children::of(pid)).await?
    }

    async fn terminate(&self, pid: i32) -> std::io::Result<()> {
        use regent_fencer::ClientError;
        use regent_fencer::wire::Refusal;
        match self.signal(Target::Inside(pid), Notice::Terminate).await {
            // Gone already.
            Err(crate::guard::GuardError::Client(ClientError::Refused(Refusal::CannotSignal(
                _,
            )))) => Ok(()),
            other => other.map_err(std::io::Error::other),
        }
    }
}

/// The position where a WAL ends that was not read. Its epoch stays unknown: only the instance that
/// wrote the WAL knows it.
fn at(end: Lsn, timeline: u32) -> Position {
    Position { epoch: Epoch::NONE, end, timeline }
}

impl Tools {
    /// Does it.
    ///
    /// # Errors
    /// [`StepError`].
    pub async fn run(&self, step: &Step, arm: Option<Arm>) -> Result<Done, StepError> {
        // The declaration may have changed while the host was away, and a start counts as its restart. A
        // primary gets its names before its start, and the deadline of that start must not wait.
        if matches!(step, Step::StartStandby(_) | Step::SetNames(_)) && !self.guard.is_running() {
            let mut has_settings = self.has_settings.clone();
            let _ = tokio::time::timeout(SETTINGS_WITHIN, has_settings.wait_for(|it| *it)).await;
        }
        let _turn = self.turn.lock().await;
        if !matches!(step, Step::Kill) {
            // What an aborted step still writes comes first (S2): an end must not wait for a disk.
            self.engine.settled().await;
        }
        let done = self.take(step, arm).await;
        if done.is_err() && matches!(step, Step::StartStandby(_) | Step::StartPrimary) {
            // Whether it runs all the same is asked, not remembered: what the fencer said last may be
            // older than the end that this start follows.
            let _ = self.guard.look().await;
        }
        done
    }

    async fn take(&self, step: &Step, arm: Option<Arm>) -> Result<Done, StepError> {
        match step {
            Step::Kill => self.kill().await,
            Step::ShutDown => self.shut_down().await,
            Step::Withdraw => self.withdraw().await,
            Step::CloseOnDisk => self.close_on_disk().await,
            Step::FindEnd => self.find_end().await,
            Step::Detach => self.detach().await,
            Step::Replay => self.replay_all(REPLAY).await,
            Step::Restart(upstream) => self.restart(upstream).await,
            Step::RestartPrimary => self.restart_primary().await,
            Step::StartStandby(upstream) => self.start_standby(upstream.as_ref()).await,
            Step::Follow(upstream) => self.follow(upstream).await,
            Step::Relay(relay) => self.use_relay(relay).await,
            Step::AskUpstream(upstream) => Ok(self.ask_upstream(upstream).await),
            Step::Compare(upstream) => self.compare(upstream).await,
            Step::Rewind(upstream) => self.rewind(upstream).await,
            Step::Clone(upstream) => self.clone_from(upstream).await,
            Step::EnsureSlots => self.ensure_slots().await,
            Step::SetNames(set) => self.set_names(set).await,
            Step::Block => self.block().await,
            Step::StartPrimary => self.start_primary(arm).await,
            Step::Promote(timeline) => self.promote(*timeline, arm).await,
            Step::WriteEpoch(epoch) => self.write_epoch(*epoch).await,
            Step::SetGates(epoch) => self.set_gates(*epoch).await,
            Step::Open => self.open().await,
            Step::Greet => self.greet().await,
            Step::Close => self.close().await,
            Step::ShutOut => self.shut_out().await,
            Step::ShutReaders => self.shut_readers().await,
            Step::Rest
            | Step::Stuck(_)
            | Step::Pledge(_)
            | Step::SendReceipt
            | Step::NoteLead(_)
            | Step::ConfirmSet(_)
            | Step::ReportCovered(_)
            | Step::ReportHistory(..)
            | Step::ReportPromoted(_) => Err(StepError {
                doing: "starting a step",
                why: format!(
                    "internal error: the agent's state machine should have handled {} itself",
                    step.name()
                ),
            }),
        }
    }

    /// What lies on disk after a step that may have left it half done; as long as that takes.
    pub async fn inspect(&self) -> Discovery {
        drop(self.turn.lock().await);
        self.engine.settled().await;
        let mut said = String::new();
        loop {
            match self.engine.check().await {
                Ok(found) => return found,
                Err(error) if said != error.to_string() => {
                    said = error.to_string();
                    tracing::warn!(%error, "cannot inspect the data directory; trying again");
                }
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_micros(TRY_AGAIN.0)).await;
        }
    }

    pub(crate) async fn kill(&self) -> Result<Done, StepError> {
        let killing = self.guard.stop(StopMode::Kill, Duration::ZERO);
        let stopped =
            crate::hang_up::meanwhile(self.guard.namespace(), self.guard.pid(), killing).await;
        let proven = stopped.map_err(failed("killing PostgreSQL"))?;
        Ok(Done::Ended { is_proven: proven })
    }

    /// Without standbys an orderly stop could wait for them. After a checkpoint the next start is short.
    async fn withdraw(&self) -> Result<Done, StepError> {
        tracing::warn!(
            "this primary is cut off and must not serve clients; killing PostgreSQL so that \
             clients try the next host. It will restart when its lease is renewed, or follow the \
             new primary"
        );
        if let Err(error) = self.engine.checkpoint(BEFORE_THE_END).await {
            tracing::info!(
                %error,
                "the checkpoint before killing PostgreSQL failed; the next start will take longer"
            );
        }
        self.kill().await
    }

    async fn shut_down(&self) -> Result<Done, StepError> {
        let doing = "shutting down";
        // Clients are sent away by the fast stop; the checkpoint before it makes that short.
        let now = regent_fencer::clock::now();
        if self.input.checkpointed.is_none_or(|at| now.since(at) > STILL_CLEAN) {
            self.engine.checkpoint(SHUTDOWN).await.map_err(failed("checkpoint"))?;
        }
        let _memory = self.guard.postmaster_pid().await.and_then(keep_memory);
        let stopped = self.stop_primary(SHUTDOWN).await;
        let proven = stopped.map_err(failed(doing))?;
        // Where it ended is read while it is closed on disk; neither needs the other.
        let (clean, closed) = tokio::join!(self.engine.clean_stop(), self.engine.close_on_disk());
        // It is over, whether its end can be read at once or not: then it is looked for later.
        let clean = clean.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the final WAL position after shutting down PostgreSQL; trying again \
                 later"
            );
            None
        });
        let clean = clean.map(|it| at(it.end, it.timeline));
        Ok(Done::Stopped { is_proven: proven, clean, is_closed: closed.is_ok() })
    }

    /// Stops a primary that starts again as one. What lies on disk stays a primary's, and is closed as after
    /// a crash.
    async fn restart_primary(&self) -> Result<Done, StepError> {
        let doing = "restarting the primary";
        match self.engine.checkpoint(SHUTDOWN).await {
            // The checkpoint only shortens the stop, and the restart may be the cure.
            Err(error @ (SqlError::Connect(_) | SqlError::NoPassword(_))) => {
                tracing::warn!(
                    %error,
                    "cannot log in to run a checkpoint before the shutdown; stopping the primary \
                     without that checkpoint"
                );
            }
            done => done.map_err(failed("checkpoint"))?,
        }
        let stopped = self.stop_primary(SHUTDOWN).await;
        let proven = stopped.map_err(failed(doing))?;
        Ok(Done::Ended { is_proven: proven })
    }

    async fn close_on_disk(&self) -> Result<Done, StepError> {
        self.engine
            .close_on_disk()
            .await
            .map_err(failed("configuring the server to start as a detached standby"))?;
        Ok(Done::ClosedOnDisk)
    }

    async fn find_end(&self) -> Result<Done, StepError> {
        let end = self.engine.wal_end().await.map_err(failed("finding the end of the WAL"))?;
        Ok(Done::FoundEnd(at(end.end, end.timeline), self.input.may_carry))
    }

    async fn detach(&self) -> Result<Done, StepError> {
        if let Err(error) = self.engine.detach(&self.guard, self.for_login()).await {
            return self.end_if_deaf(failed("detaching")(error)).await;
        }
        let replayed = self.engine.recruit(&self.guard, AT_ONCE).await.ok();
        Ok(Done::Detached(replayed))
    }

    pub(crate) fn upstream(&self, name: &InstanceName) -> Result<Upstream, StepError> {
        let (host, port) = self.address(name)?;
        let me = self.member(&self.me)?;
        Ok(Upstream { host, port, me, slot: Some(self.me.to_string()) })
    }

    /// Whether this is a host of an outside primary.
    pub(crate) fn is_outside(&self, name: &InstanceName) -> bool {
        self.sources.iter().any(|(_, it)| it == name)
    }

    /// Where another instance is.
    pub(crate) fn source(&self, name: &InstanceName) -> Result<Source, StepError> {
        let (host, port) = self.address(name)?;
        Ok(Source { host, port })
    }

    pub(crate) fn address(&self, name: &InstanceName) -> Result<(String, u16), StepError> {
        let doing = "finding the upstream server";
        let declared = self.declared.iter().find(|one| one.name == *name);
        let outside = self.sources.iter().find(|(_, it)| it == name).map(|(address, _)| address);
        let address = declared.map(|one| &one.address).or(outside).map_or("", String::as_str);
        crate::local::host_and_port(address).ok_or_else(|| {
            let why = match self.declared.is_empty() {
                true => format!("no coordinator has sent the address of {name} yet"),
                false => format!("{name} is no longer in the service's declaration"),
            };
            StepError { doing, why }
        })
    }

    fn member(&self, name: &InstanceName) -> Result<MemberName, StepError> {
        let stream = MemberName::parse(self.input.stream_names.of(name));
        Ok(stream.map_err(failed("checking an instance's name"))?.of(name.as_str()))
    }

    async fn start(&self, start: &StartAs, bound: Bound) -> Result<u64, StepError> {
        let doing = "starting";
        memory_freed().await;
        self.tell_failed_starts().await;
        let command = self.engine.prepare_start(start).await.map_err(failed(doing))?;
        let command = self.engine.fit_start(start, command).await;
        let words = |word: std::ffi::OsString| word.into();
        let command = StartCommand {
            program: command.program.into(),
            args: command.args.into_iter().map(words).collect(),
            env: command.env.into_iter().map(|(key, value)| (key.into(), value.into())).collect(),
            dir: self.dir.clone().into(),
            log: self.log.clone().into(),
            bound,
            acknowledges: 0,
        };
        let after = self.guard.start(command).await.map_err(failed(doing))?;
        self.engine.after_start().await.map_err(failed(doing))?;
        Ok(after)
    }

    async fn start_standby(&self, upstream: Option<&InstanceName>) -> Result<Done, StepError> {
        if let Some(upstream) = upstream.filter(|_| self.input.has_died) {
            self.make_tablespaces(upstream).await;
        }
        let start =
            StartAs::Standby { upstream: upstream.map(|name| self.upstream(name)).transpose()? };
        let after = self.start(&start, Bound::Unbound).await?;
        Ok(Done::StartedStandby { after, upstream: upstream.cloned() })
    }

    async fn start_primary(&self, arm: Option<Arm>) -> Result<Done, StepError> {
        let doing = "starting as primary";
        let arm = self.guard.fits(doing, arm)?;
        // No standby matches these names. So nothing is acknowledged until the set is confirmed.
        let start = StartAs::Primary { names: SyncNames::Blocked };
        let after = self.start(&start, Bound::Until(arm)).await?;
        Ok(Done::StartedPrimary { after })
    }

    async fn follow(&self, name: &InstanceName) -> Result<Done, StepError> {
        let upstream = self.upstream(name)?;
        let may_follow = self.engine.may_follow(&upstream, &self.guard, COMMIT);
        if !leaves_out(Mutant::FollowCompares)
            && !may_follow.await.map_err(failed("comparing timeline histories"))?
        {
            tracing::warn!(
                upstream = %name,
                "this standby has diverged: it has WAL that its new upstream server does not \
                 have, so it does not start streaming from that server"
            );
            return Ok(Done::Compared { has_diverged: true });
        }
        self.engine.follow(&upstream, &self.guard).await.map_err(failed("following"))?;
        Ok(Done::Follows(name.clone()))
    }

    fn names(&self, set: &SyncSet) -> Result<SyncNames, StepError> {
        if set.is_degraded() {
            return Ok(SyncNames::Unprotected);
        }
        let members = set.members.iter().map(|name| self.member(name)).collect::<Result<_, _>>()?;
        Ok(SyncNames::Any { k: set.k, members })
    }

    async fn set_names(&self, set: &SyncSet) -> Result<Done, StepError> {
        let doing = "setting synchronous_standby_names";
        let status = self.guard.look().await.map_err(failed(doing))?;
        if status.running.is_none() {
            return Ok(Done::WillHaveNames(set.revision));
        }
        let names = self.names(set)?;
        let text = names.setting();
        self.engine.set_sync_names(&names, &self.guard, COMMIT).await.map_err(failed(doing))?;
        Ok(Done::HasNames(set.revision, text))
    }

    async fn block(&self) -> Result<Done, StepError> {
        let blocked = self.engine.set_sync_names(&SyncNames::Blocked, &self.guard, BLOCK).await;
        blocked.map_err(failed("blocking commits with synchronous_standby_names"))?;
        Ok(Done::Blocked(SyncNames::Blocked.setting()))
    }

    async fn ensure_slots(&self) -> Result<Done, StepError> {
        // Perhaps no node has named the other instances yet, or a slot cannot be made. Neither may
        // keep a primary from serving. `slots` looks after them from here on.
        let others = crate::roster::others(&self.declared, &self.me);
        if !others.is_empty()
            && let Err(error) = self.engine.ensure_slots(&others, SOON).await
        {
            tracing::warn!(
                %error,
                "cannot create every replication slot; trying again in the background"
            );
        }
        Ok(Done::HasSlots)
    }

    async fn promote(&self, timeline: u32, arm: Option<Arm>) -> Result<Done, StepError> {
        let doing = "promoting";
        // O2: the service was deleted, and declared again without its source.
        if self.engine.is_copy() && !self.is_taken_over {
            let why = "the data is a copy of an external primary, which may still accept writes: \
                declare the service with policy.follow, and run `regent takeover`";
            return Err(StepError { doing, why: why.to_owned() });
        }
        let arm = self.guard.fits(doing, arm)?;
        self.guard.arm(arm).await.map_err(failed(doing))?;
        let switch =
            self.engine.promote(timeline, &self.guard, COMMIT).await.map_err(failed(doing))?;
        tracing::info!(
            timeline = switch.timeline,
            at = %switch.at,
            "promoted this instance to primary"
        );
        Ok(Done::Promoted(switch.timeline))
    }

    async fn write_epoch(&self, epoch: Epoch) -> Result<Done, StepError> {
        let written = self.engine.write_epoch(epoch, &self.guard, COMMIT).await;
        written.map_err(failed("committing the new epoch"))?;
        Ok(Done::Wrote(epoch))
    }

    async fn set_gates(&self, epoch: Epoch) -> Result<Done, StepError> {
        if let Some(order) = &self.site {
            let set = self.member.set_gates(order).await;
            set.map_err(|error| StepError {
                doing: "setting which partitions accept writes",
                why: error.to_string(),
            })?;
        }
        Ok(Done::Gated(epoch))
    }

    /// The bound on a step that needs a login. It grows with each failure, because logins may be slow.
    pub(crate) fn for_login(&self) -> Duration {
        SOON * (1 + self.input.failure_count.min(3))
    }

    async fn open(&self) -> Result<Done, StepError> {
        let refused = self.input.lowered.refused.clone();
        let opened = self.engine.open_clients(&refused, &self.guard, self.for_login()).await;
        opened.map_err(failed("opening the server to clients"))?;
        Ok(Done::Opened(refused))
    }

    async fn greet(&self) -> Result<Done, StepError> {
        let greeted = self.engine.greet_clients(&self.guard, self.for_login()).await;
        greeted.map_err(failed("allowing client logins"))?;
        tracing::info!(
            "clients can log in, but their reads are refused until this standby is streaming"
        );
        Ok(Done::Greeted)
    }

    async fn shut_out(&self) -> Result<Done, StepError> {
        let Wanted { refused, ended } = self.input.lowered.clone();
        let done = self.engine.shut_out(&refused, &ended, &self.guard, SOON).await;
        done.map_err(failed("blocking sessions that lower synchronous_commit"))?;
        for one in &refused {
            let (value, role, database) = (&one.value, &one.role, &one.database);
            tracing::warn!(
                value,
                role,
                database,
                "a role or database is configured with a synchronous_commit so low that a \
                 failover could lose commits; refusing logins for that role or database"
            );
        }
        for one in &ended {
            let (value, role, pid) = (&one.value, &one.role, one.pid);
            tracing::warn!(
                value,
                role,
                pid,
                "a session lowers synchronous_commit; terminated the session"
            );
        }
        Ok(Done::ShutOut(refused))
    }

    async fn close(&self) -> Result<Done, StepError> {
        let closed = self.engine.close_clients(&self.guard, SOON).await;
        closed.map_err(failed("closing the server to clients"))?;
        Ok(Done::Closed)
    }

    /// A promotion does not wait for readers that cannot be sent away.
    async fn shut_readers(&self) -> Result<Done, StepError> {
        match self.engine.close_clients(&self.guard, READERS).await {
            Ok(()) => Ok(Done::Closed),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot disconnect this standby's read sessions before promoting it; killing \
                     PostgreSQL and restarting it with client logins blocked"
                );
                self.kill().await
            }
        }
    }
}
