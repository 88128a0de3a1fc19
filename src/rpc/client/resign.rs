//! Notifies the cluster that a session has withdrawn from an election.
//!
//! A resignation can fail while the session stays alive, because renewals use a different path and
//! retry for longer. The election would then have an inactive holder, and no other session could
//! win it. The client therefore retries the resignation for as long as it matters.

use std::sync::Arc;
use std::time::Duration;

use regent_core::id::{ElectionName, Epoch, Nonce, SessionId};
use tokio::sync::oneshot;

use super::candidacy::Candidacy;
use super::session_state::SharedSessionState;
use super::{CallError, Client};

/// Pause between attempts. Each attempt also has its own deadline and internal retries.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A session's withdrawal from an election, which still has to be sent to the cluster.
pub(super) struct Resignation {
    pub client: Client,
    /// Shows whether the session has ended. This reference does not keep the session open.
    pub session_state: Arc<SharedSessionState>,
    pub session: SessionId,
    pub nonce: Nonce,
    pub election: ElectionName,
    /// The epoch of the lease, or `None` if the session was only queued.
    pub epoch: Option<Epoch>,
    pub candidacy: Arc<Candidacy>,
    /// The candidacy's generation at the time it was released.
    pub generation: u64,
}

impl Resignation {
    /// Sends the resignation, and retries after transient errors. The outcome of the first attempt
    /// goes to `first`.
    pub async fn run(self, first: oneshot::Sender<Result<(), CallError>>) {
        let mut outcome = self.send_once().await;
        // If the lease or campaign was dropped, no task waits for the outcome.
        let _ = first.send(outcome.clone());
        while let Err(error) = outcome {
            tracing::debug!(
                election = %self.election,
                %error,
                "cannot withdraw this client from a leader election that the application no \
                 longer takes part in"
            );
            if !error.is_transient() {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            outcome = self.send_once().await;
        }
    }

    /// Makes one attempt. The idempotency slot is unlocked between attempts, so that a new campaign
    /// need not wait.
    async fn send_once(&self) -> Result<(), CallError> {
        let mut slot = self.candidacy.idempotency_slot.lock().await;
        if !self.is_still_needed() {
            return Ok(());
        }
        let id = slot.next_request_id();
        let outcome =
            self.client.resign(id, &self.election, self.session, self.nonce, self.epoch).await;
        outcome.map(|_| ())
    }

    /// True if the resignation must still be sent. A new campaign of this session supersedes it,
    /// and so does the end of the session.
    fn is_still_needed(&self) -> bool {
        self.candidacy.generation() == self.generation && !self.session_state.is_gone()
    }
}
