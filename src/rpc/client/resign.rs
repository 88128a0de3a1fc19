//! Telling the cluster that a place was given up.
//!
//! The session may live on while the client cannot reach the leader with a resignation: renewals go
//! another way and are more patient. The election then has a holder that does not act, and no other
//! session can win it until the cluster hears of the resignation. So the client repeats it for as
//! long as it makes a difference.

use std::sync::Arc;
use std::time::Duration;

use regent_core::id::{ElectionName, Epoch, Nonce, SessionId};
use tokio::sync::oneshot;

use super::candidacy::Candidacy;
use super::session_state::SharedSessionState;
use super::{CallError, Client};

/// Pause between two attempts. Each has its own deadline and has paused within it.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A place of a session that was given up.
pub(super) struct Resignation {
    pub client: Client,
    /// Void once the session is over, closed or dropped: it is not kept alive by this.
    pub session_state: Arc<SharedSessionState>,
    pub session: SessionId,
    pub nonce: Nonce,
    pub election: ElectionName,
    /// The epoch it led under; `None`: it waited in the queue.
    pub epoch: Option<Epoch>,
    pub candidacy: Arc<Candidacy>,
    /// Of the seat when it was freed.
    pub generation: u64,
}

impl Resignation {
    /// Tells the cluster until it knows. What came of the first attempt goes to `first`.
    pub async fn run(self, first: oneshot::Sender<Result<(), CallError>>) {
        let mut outcome = self.send_once().await;
        // If the place was dropped, no task waits for the outcome.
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

    /// One attempt. The lane is free between two of them: a new campaign need not wait.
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

    /// Whether the cluster must still be told. A new campaign of this session decides about the
    /// seat itself, and the end of the session frees it.
    fn is_still_needed(&self) -> bool {
        self.candidacy.generation() == self.generation && !self.session_state.is_gone()
    }
}
