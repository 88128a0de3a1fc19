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

use super::kept::Kept;
use super::seat::Seat;
use super::{CallError, Client};

/// Pause between two attempts. Each has its own deadline and has paused within it.
const PAUSE: Duration = Duration::from_millis(500);

/// A place of a session that was given up.
pub(super) struct Resignation {
    pub client: Client,
    /// Void once the session is over, closed or dropped: it is not kept alive by this.
    pub kept: Arc<Kept>,
    pub session: SessionId,
    pub nonce: Nonce,
    pub election: ElectionName,
    /// The epoch it led under; `None`: it waited in the queue.
    pub epoch: Option<Epoch>,
    pub seat: Arc<Seat>,
    /// Of the seat when it was freed.
    pub generation: u64,
}

impl Resignation {
    /// Tells the cluster until it knows. What came of the first attempt goes to `first`.
    pub async fn run(self, first: oneshot::Sender<Result<(), CallError>>) {
        let mut outcome = self.tell().await;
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
            tokio::time::sleep(PAUSE).await;
            outcome = self.tell().await;
        }
    }

    /// One attempt. The lane is free between two of them: a new campaign need not wait.
    async fn tell(&self) -> Result<(), CallError> {
        let mut lane = self.seat.lane.lock().await;
        if !self.stands() {
            return Ok(());
        }
        let id = lane.next();
        let told =
            self.client.resign(id, &self.election, self.session, self.nonce, self.epoch).await;
        told.map(|_| ())
    }

    /// Whether the cluster must still be told. A new campaign of this session decides about the
    /// seat itself, and the end of the session frees it.
    fn stands(&self) -> bool {
        self.seat.generation() == self.generation && !self.kept.is_gone()
    }
}
