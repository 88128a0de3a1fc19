//! The client methods for a fencer that runs as PID 1 of another container in the agent's pod (ADR
//! 0039). The agent cannot signal processes in that container directly, so it goes through the
//! fencer's supervisor process.

use std::path::Path;
use std::time::Duration;

use super::connection::FencerConnection;
use super::{FencerClient, FencerClientError, TerminationError, termination};
use crate::container::access::FencerContainer;
use crate::disk;
use crate::wire::AgentRunId;

impl FencerClient {
    /// Connects to the fencer that uses `state_dir` in another container of this pod. The client is
    /// bound to the current run of that container, so every call fails after the container
    /// restarts.
    ///
    /// # Errors
    /// `FencerClientError::Absent` if this pod has no such fencer, or if the fencer's supervisor
    /// process does not respond.
    pub fn attach_container(
        state_dir: &Path,
        agent: AgentRunId,
    ) -> Result<Self, FencerClientError> {
        let path = state_dir.join(disk::SOCKET_FILE);
        let absent = |source| FencerClientError::Absent { path: path.clone(), source };
        let container = FencerContainer::find(state_dir).map_err(absent)?;
        let pidfd = container.open_pidfd(1).map_err(absent)?;
        let mut fencer = Self::new(state_dir, agent, None, pidfd);
        fencer.container = Some(container);
        fencer.connection = match FencerConnection::connect(&path) {
            Err(FencerClientError::Silent(_)) => None,
            line => Some(fencer.send_hello(line?, false)?),
        };
        Ok(fencer)
    }

    /// Returns a handle to the fencer's container, or `None` if the fencer was launched by an agent
    /// and has no container of its own.
    pub fn container(&self) -> Option<&FencerContainer> {
        self.container.as_ref()
    }

    /// Kills the fencer and every process that it started, and waits up to `within` for them to
    /// exit. On a host, this calls `Self::kill_namespace`. In a container, the stop record is
    /// written later by the next fencer.
    ///
    /// # Errors
    /// After a `TerminationError`, managed processes may still be running.
    pub fn kill(&mut self, within: Duration) -> Result<(), TerminationError> {
        let Some(container) = &self.container else { return self.kill_namespace(within).map(drop) };
        self.connection = None;
        // Ignore the result: the supervisor kills PID 1 by killing itself, so it cannot reply on
        // success. The pidfd shows whether the kill worked.
        let _ = container.kill(1);
        let has_ended =
            termination::wait_for_exit(&self.pidfd, within).map_err(TerminationError::Signal)?;
        has_ended.then_some(()).ok_or(TerminationError::NotSeen(within))
    }
}
