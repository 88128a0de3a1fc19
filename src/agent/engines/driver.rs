//! The steps of a database behind a driver.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::agent::machine::{Job, Machine};
use regent_core::agent::{Done, Found, Step};
use regent_core::id::Epoch;
use regent_core::role::Position;
use regent_core::role::lineage::Lineage;
use regent_driver::{CallError, Driver, Hello, Observed, Pong, State, VERSION};
use regent_engine::{Ping, SqlError};
use regent_fencer::wire::Bound;

use super::driver_probes::{self, holding};
use super::process::{self, Process};
use super::redundancy::Redundancy;
use crate::config::other::DriverConfig;
use crate::frame::Frame;
use crate::guard::GuardError;
use crate::server::{Knocker, Server};
use crate::step_error::{StepError, failed};

/// The time for a call that a fence may have to wait for.
const SOON: Duration = Duration::from_millis(1_500);
/// After failed promotions the next one gets up to 2³ times as long, so that a slow host does not cost one
/// candidate after the other. The deadline still ends a call that a fence waits for.
const MAX_DOUBLINGS: u32 = 3;
/// The time for a call that may create or save the data.
const SLOW: Duration = Duration::from_secs(600);
/// The time for the start of the driver, and for applying what a standby has received.
const USUAL: Duration = Duration::from_secs(60);
/// The wait for the standbys in a switchover. The lease is not renewed meanwhile.
const SYNC_WITHIN: Duration = Duration::from_secs(1);
const PING_WITHIN: Duration = Duration::from_millis(200);

#[derive(Clone)]
struct Driven {
    driver: Driver,
    process: Process,
    /// The hash of the engine's name.
    system: u64,
    /// The position whose discard the log has announced. A `follow` may fail many times.
    announced: Arc<Mutex<Option<Position>>>,
    redundancy: Arc<Redundancy>,
}

/// The machine's knowledge at the beginning of a step.
struct Known {
    lineage: Lineage,
    epoch: Epoch,
    upstream: Option<String>,
    leads: bool,
}

/// The time for each call between a grant and the opening to clients.
fn promotion_timeout(failed_grant_count: u32) -> Duration {
    SOON * (1 << failed_grant_count.min(MAX_DOUBLINGS))
}

fn beside(dir: &Path, suffix: &str) -> PathBuf {
    let mut path = dir.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

pub(super) async fn start(
    mut config: DriverConfig,
    frame: &mut Frame,
) -> Result<Box<dyn Server>, String> {
    let user = process::user(&frame.host)?.map(|it| (it.uid.as_raw(), it.gid.as_raw()));
    let run_dir = beside(&config.data_dir, ".run");
    for dir in [&config.data_dir, &run_dir].into_iter().filter(|dir| !dir.exists()) {
        let made = DirBuilder::new().mode(0o700).create(dir);
        let made = made.and_then(|()| chown(dir, user.map(|it| it.0), user.map(|it| it.1)));
        made.map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    }
    let process = Process::new(frame, &config.data_dir, run_dir.join("server.log"))?;
    let hello = Hello {
        versions: vec![VERSION],
        service: frame.host.config.service.to_string(),
        instance: frame.host.config.instance.to_string(),
        data_dir: config.data_dir,
        run_dir,
        listen_host: config.listen_host,
        port: config.port,
        settings: config.settings.into(),
    };
    if let Some(program) = config.command.first_mut() {
        *program = process::find(program)
            .map_err(|why| format!("driver.command: {why}"))?
            .display()
            .to_string();
    }
    let driver = Driver::new(config.command, hello, user);
    let greeting =
        driver.greeting(USUAL).await.map_err(|why| format!("cannot start the driver: {why}"))?;
    driver_probes::start(&driver, &process, frame);
    let system = xxhash_rust::xxh3::xxh3_64(greeting.engine.as_bytes()).max(1);
    let redundancy = Arc::new(Redundancy::open(&frame.host.config.state_dir));
    Ok(Box::new(Driven { driver, process, system, announced: Arc::default(), redundancy }))
}

impl Server for Driven {
    fn step(&self, job: Job, machine: &Machine) -> BoxFuture<'static, Result<Done, StepError>> {
        let (this, book) = (self.clone(), machine.notebook());
        let upstream =
            machine.instruction().and_then(|told| Some(told.upstream()?.address.clone()));
        let known = Known {
            lineage: book.lineage.clone(),
            epoch: book.seen().epoch,
            upstream,
            leads: machine.leads(),
        };
        Box::pin(async move { this.take(&job, &known).await })
    }

    fn inspect(&self) -> BoxFuture<'static, Found> {
        Box::pin(std::future::ready(self.process.found(self.system)))
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, GuardError>> {
        let process = self.process.clone();
        Box::pin(async move { process.stop(within).await })
    }

    fn knocker(&self) -> Option<Arc<dyn Knocker>> {
        Some(Arc::new(Peers(self.driver.clone())))
    }
}

struct Peers(Driver);

#[regent_boxed::boxed]
impl Knocker for Peers {
    async fn knock(&self, address: &str) -> Option<io::Result<()>> {
        // The caller takes a late answer for a silent peer, so the driver's own delay must end first.
        let pong = tokio::time::timeout(PING_WITHIN * 6 / 5, self.0.ping(address, PING_WITHIN));
        Some(match pong.await.ok()?.ok()? {
            Pong::Answers => Ok(()),
            Pong::Refused => Err(ErrorKind::ConnectionRefused.into()),
            Pong::Silent => Err(ErrorKind::TimedOut.into()),
        })
    }

    async fn open_ping(
        &self,
        _address: &str,
        _within: Duration,
    ) -> Option<Result<Box<dyn Ping>, SqlError>> {
        None
    }
}

impl Known {
    /// The position of a server that must be in `state`.
    fn position(&self, seen: &Observed, state: State) -> Result<Position, StepError> {
        let why = || "the server is loading or busy, or has changed its role".to_owned();
        let position = (seen.state == state).then(|| self.lineage.position(holding(seen)));
        position.ok_or_else(|| StepError { doing: "reading the replication position", why: why() })
    }
}

impl Driven {
    async fn take(&self, job: &Job, known: &Known) -> Result<Done, StepError> {
        let Self { driver, process, .. } = self;
        let within = promotion_timeout(job.input.failed_grant_count);
        match &job.step {
            Step::StartStandby(_) => {
                let start = driver.prepare(SLOW).await.map_err(failed("prepare"))?;
                let after = process.start(job, &start.command, start.env, Bound::Unbound).await?;
                Ok(Done::StartedStandby { after, upstream: None })
            }
            Step::Detach => {
                let seen = driver.detach(USUAL).await.map_err(failed("detach"))?;
                Ok(Done::Detached(Some(known.position(&seen, State::Standby)?)))
            }
            Step::Follow(name) => self.follow(known).await.map(|()| Done::Follows(name.clone())),
            Step::Promote(_) => self.promote(job, known, within).await,
            // N9: the closing can end the driver's own session. A fence spares a candidate that fails here,
            // and kills one that fails in its promotion.
            Step::ShutReaders => {
                driver.admit(false, within).await.map_err(failed("admit"))?;
                let seen = driver.observe(within).await.map_err(failed("observe"))?;
                known.position(&seen, State::Standby).map(|_| Done::Closed)
            }
            Step::Open | Step::Close => {
                let opens = job.step == Step::Open;
                match driver.admit(opens, if opens && known.leads { within } else { SOON }).await {
                    Ok(()) => Ok(if opens { Done::Opened(Vec::new()) } else { Done::Closed }),
                    Err(error) if opens && known.leads => self.kill_if_lost("admit", error).await,
                    Err(error) => Err(failed("admit")(error)),
                }
            }
            Step::ShutDown => {
                let clean = self.drain(known).await.inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        "cannot read the primary's final replication position while shutting it \
                         down; killing the primary without that position"
                    );
                });
                let is_proven = process.stop(Duration::ZERO).await.map_err(failed("stopping"))?;
                let clean = clean.ok();
                self.redundancy.set_resigned(clean.filter(|_| is_proven));
                Ok(Done::Stopped { is_proven, clean, is_closed: true })
            }
            step => process.take(step).await,
        }
    }

    async fn observe(&self) -> Result<Observed, StepError> {
        self.driver.observe(SOON).await.map_err(failed("observe"))
    }

    async fn follow(&self, known: &Known) -> Result<(), StepError> {
        let why = "no coordinator has sent the upstream server's address yet".to_owned();
        let upstream = known.upstream.as_ref().ok_or(StepError { doing: "follow", why })?;
        let own = known.position(&self.observe().await?, State::Standby)?;
        let discard = known.lineage.diverges(own, known.epoch);
        let is_redundant = discard && self.redundancy.holds(&known.lineage, known.epoch);
        if discard && !is_redundant && self.announced.lock().replace(own) != Some(own) {
            tracing::warn!(
                upstream,
                "this standby may have writes that the primary does not have; saving a copy of \
                 its data and then replacing it"
            );
        }
        let followed = match is_redundant {
            true => self.driver.follow_redundant(upstream, SLOW).await,
            false => self.driver.follow(upstream, discard, SLOW).await,
        };
        // The call may have taken effect even if it has failed.
        self.redundancy.set_resigned(None);
        followed.map_err(failed("follow"))?;
        self.redundancy.followed(known.epoch).await;
        *self.announced.lock() = None;
        Ok(())
    }

    /// N3: looks at the candidate, which must still have the position of its grant.
    async fn check_candidate(
        &self,
        known: &Known,
        within: Duration,
    ) -> Result<Observed, StepError> {
        let seen = self.driver.observe(within).await.map_err(failed("observe"))?;
        let own = known.position(&seen, State::Standby)?;
        if !known.lineage.of(known.epoch).is_some_and(|it| own.covers(&it.base)) {
            let why = "the server has lost data since it reported its position for this failover"
                .to_owned();
            return Err(StepError { doing: "promote", why });
        }
        Ok(seen)
    }

    /// N3: the driver checks the position once more, in the call that promotes.
    async fn promote(&self, job: &Job, known: &Known, within: Duration) -> Result<Done, StepError> {
        let (doing, guard) = ("promote", &self.process.guard);
        let checked = self.check_candidate(known, within).await;
        let (seen, arm) = match checked.and_then(|seen| Ok((seen, guard.fits(doing, job.arm)?))) {
            Ok(ready) => ready,
            Err(error) => return Ok(Done::PromotionNotSent(error.to_string())),
        };
        self.redundancy.set_resigned(None);
        guard.arm(arm).await.map_err(failed(doing))?;
        match self.driver.promote(seen.position.as_ref(), within).await {
            Ok(place) => {
                tracing::info!(
                    history = place.history,
                    at = place.end,
                    "promoted this instance to primary"
                );
                Ok(Done::Promoted(0))
            }
            Err(error) => self.kill_if_lost(doing, error).await,
        }
    }

    /// The command of a driver that has not answered can still run later.
    async fn kill_if_lost(&self, call: &'static str, error: CallError) -> Result<Done, StepError> {
        if error.is_answered() || matches!(error, CallError::NotSent) {
            return Err(failed(call)(error));
        }
        tracing::warn!(
            call,
            %error,
            "the driver (the program through which Regent controls the server) did not answer; \
             killing the server"
        );
        self.process.take(&Step::Kill).await
    }

    /// N11: shuts clients out, and returns the end of their writes. The log judges which standby has it.
    async fn drain(&self, known: &Known) -> Result<Position, StepError> {
        self.driver.admit(false, SOON).await.map_err(failed("admit"))?;
        let seen = self.observe().await?;
        let end = known.position(&seen, State::Primary)?;
        if end.epoch != known.epoch {
            return Err(StepError {
                doing: "observe",
                why: "the server's replication history does not belong to the current epoch (the \
                    period since the latest promotion), so its position cannot be trusted"
                    .to_owned(),
            });
        }
        let wanted = u32::try_from(seen.streams.len()).unwrap_or(u32::MAX);
        let reached = self.driver.sync(wanted, SYNC_WITHIN).await.unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "the database engine's driver failed to wait for the standbys to confirm the \
                 primary's last write; assuming that no standby has it"
            );
            0
        });
        if reached < wanted {
            tracing::warn!(
                reached,
                wanted,
                "not all standbys have confirmed the primary's last write; stopping the primary \
                 anyway"
            );
        }
        Ok(end)
    }
}
