//! The seam between the agent's loop and an engine: PostgreSQL, a driver, or a program.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::agent::machine::{AgentMachine, StepJob};
use regent_core::agent::{DataDirContents, StepResult};
use regent_engine::{Ping, Probes, SqlError, is_local_resource_error};
use regent_fencer::wire::StopMode;

use crate::guard::GuardError;
use crate::local;
use crate::status::StatusPage;
use crate::step_error::StepError;
use crate::steps::StepExecutor;
use crate::tasks::TaskChannels;

/// The engine of one instance. Its own tasks look at the server, and send reports to the loop.
pub(crate) trait ManagedServer: Send {
    /// Does a step. The loop may drop the future at any point.
    fn step(
        &self,
        job: StepJob,
        machine: &AgentMachine,
    ) -> BoxFuture<'static, Result<StepResult, StepError>>;

    /// Reads the data of a server that is down.
    fn inspect(&self) -> BoxFuture<'static, DataDirContents>;

    /// Stops the server in order, and kills it after `within`.
    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, GuardError>>;

    /// The probe of other instances; `None`: they have no address that must answer.
    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>>;

    /// The capabilities that only PostgreSQL has: sync sets, settings, slots, archives, cutovers and sites.
    fn postgres(&mut self) -> Option<&mut ManagedPostgres> {
        None
    }
}

/// Probes the server of another instance.
#[async_trait]
pub(crate) trait PeerProber: Send + Sync {
    /// Returns when the server has answered. `None`: this host could not ask.
    async fn probe_address(&self, address: &str) -> Option<io::Result<()>>;

    /// Opens a session for the pings of a resting agent; `None`: a knock costs no more.
    async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Option<Result<Box<dyn Ping>, SqlError>>;
}

/// The PostgreSQL of this instance.
pub(crate) struct ManagedPostgres {
    pub executor: StepExecutor,
    pub tasks: TaskChannels,
    pub page: Arc<Mutex<StatusPage>>,
    pub peer_prober: Arc<dyn PeerProber>,
}

impl ManagedServer for ManagedPostgres {
    fn step(
        &self,
        job: StepJob,
        _: &AgentMachine,
    ) -> BoxFuture<'static, Result<StepResult, StepError>> {
        let tools = StepExecutor { input: job.input, ..self.executor.clone() };
        Box::pin(async move { tools.run(&job.step, job.fencer_deadline).await })
    }

    fn inspect(&self) -> BoxFuture<'static, DataDirContents> {
        let tools = self.executor.clone();
        Box::pin(async move { local::discovery_to_core(&tools.inspect().await) })
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, GuardError>> {
        let guard = self.executor.guard.clone();
        Box::pin(async move { guard.stop(StopMode::Fast, within).await })
    }

    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>> {
        Some(Arc::clone(&self.peer_prober))
    }

    fn postgres(&mut self) -> Option<&mut ManagedPostgres> {
        Some(self)
    }
}

pub(crate) struct PostgresPeerProber(pub Arc<dyn Probes>);

#[regent_boxed::boxed]
impl PeerProber for PostgresPeerProber {
    async fn probe_address(&self, address: &str) -> Option<io::Result<()>> {
        Some(self.0.knock(address).await)
            .filter(|it| !it.as_ref().is_err_and(|error| is_local_resource_error(error)))
    }

    async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Option<Result<Box<dyn Ping>, SqlError>> {
        Some(self.0.open_ping(address, within).await)
    }
}
