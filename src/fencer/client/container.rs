//! The client of a fencer that is process 1 of another container (ADR 0039).

use std::path::Path;
use std::time::Duration;

use super::connection::FencerConnection;
use super::{FencerClient, FencerClientError, TerminationError, termination};
use crate::container::access::FencerContainer;
use crate::disk;
use crate::wire::AgentId;

impl FencerClient {
    /// Finds the fencer of `state_dir` in another container of this pod. The client stays with that run of
    /// the container: after a restart each call fails.
    ///
    /// # Errors
    /// [`ClientError::Absent`] if this pod has no such fencer, or its keeper does not answer.
    pub fn attach_container(state_dir: &Path, agent: AgentId) -> Result<Self, FencerClientError> {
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

    /// The fencer's container; `None` if an agent launched the fencer.
    pub fn container(&self) -> Option<&FencerContainer> {
        self.container.as_ref()
    }

    /// Ends the fencer and all that it started, and waits for that. On a host this is
    /// [`Self::kill_namespace`]. In a container the next fencer writes the receipt.
    ///
    /// # Errors
    /// [`EndError`]: then it is not known that everything ended.
    pub fn kill(&mut self, within: Duration) -> Result<(), TerminationError> {
        let Some(container) = &self.container else { return self.kill_namespace(within).map(drop) };
        self.connection = None;
        // A keeper that obeys cannot answer. The pidfd tells the outcome.
        let _ = container.kill(1);
        let has_ended =
            termination::wait_for_exit(&self.pidfd, within).map_err(TerminationError::Signal)?;
        has_ended.then_some(()).ok_or(TerminationError::NotSeen(within))
    }
}
