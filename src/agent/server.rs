//! The interface between the agent's main loop and the server that it manages: PostgreSQL, a
//! database behind a driver, or a program without data.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::agent::machine::{AgentMachine, StepJob};
use regent_core::agent::{DataDirContents, StepResult};
use regent_engine::{HealthProbes, PeerPingSession, SqlError, is_local_resource_error};
use regent_fencer::wire::StopMode;

use crate::guard::FencerRequestError;
use crate::local;
use crate::postgres::steps::StepExecutor;
use crate::postgres::tasks::TaskChannels;
use crate::status::StatusPage;
use crate::step_error::StepError;

/// The server that an agent manages. Each implementation probes the server in its own tasks, and
/// sends reports to the main loop.
pub(crate) trait ManagedServer: Send {
    /// Executes a step. The main loop may drop the future at any point.
    fn step(
        &self,
        job: StepJob,
        machine: &AgentMachine,
    ) -> BoxFuture<'static, Result<StepResult, StepError>>;

    /// Inspects the data of a stopped server.
    fn inspect(&self) -> BoxFuture<'static, DataDirContents>;

    /// Shuts the server down cleanly, and kills it after `within`.
    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, FencerRequestError>>;

    /// Returns the prober for other instances. `None` if they have no address that must answer.
    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>>;

    /// Gives access to the features that only PostgreSQL has: synchronous standbys, settings,
    /// slots, archives, cutovers and active-active pairs. `None` for other engines.
    fn postgres(&mut self) -> Option<&mut ManagedPostgres> {
        None
    }
}

/// Probes the server of another instance.
#[async_trait]
pub(crate) trait PeerProber: Send + Sync {
    /// Connects to `address` and waits for the server's answer. Returns `None` if this host could
    /// not send the probe.
    async fn probe_address(&self, address: &str) -> Option<io::Result<()>>;

    /// Opens a persistent session for pings during idle polling. Returns `None` if a new connection
    /// is just as cheap for this engine.
    async fn open_ping(
        &self,
        address: &str,
        within: Duration,
    ) -> Option<Result<Box<dyn PeerPingSession>, SqlError>>;
}

/// The PostgreSQL server of this instance, with its step executor and background tasks.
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
        Box::pin(async move { local::discovery_to_core(&tools.inspect_data_directory().await) })
    }

    fn stop(&self, within: Duration) -> BoxFuture<'static, Result<bool, FencerRequestError>> {
        let executor = self.executor.clone();
        Box::pin(async move {
            let stopped = executor.guard.stop_server(StopMode::Fast, within).await;
            executor.report_final_archiving().await;
            stopped
        })
    }

    fn peer_prober(&self) -> Option<Arc<dyn PeerProber>> {
        Some(Arc::clone(&self.peer_prober))
    }

    fn postgres(&mut self) -> Option<&mut ManagedPostgres> {
        Some(self)
    }
}

pub(crate) struct PostgresPeerProber(pub Arc<dyn HealthProbes>);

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
    ) -> Option<Result<Box<dyn PeerPingSession>, SqlError>> {
        Some(self.0.open_ping(address, within).await)
    }
}
