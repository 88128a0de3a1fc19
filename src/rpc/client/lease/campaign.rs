//! Runs a session's campaign in one election, until the session has a confirmed grant or stops
//! waiting.
//!
//! `CampaignOptions::wait` limits only the time in the queue. If it also limited the requests, a
//! wait shorter than a few round trips could never win, even if the election had no leader.

use std::sync::Arc;
use std::time::Duration;

use regent_core::id::{ElectionName, Epoch};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{CampaignOptions, CandidacyGuard, Lease, LeaseError, Session};
use crate::client::CallError;
use crate::convert::common::locality_to_proto;
use crate::convert::election::{CampaignOutcome, campaign_outcome_from_proto};
use crate::pb::v1;

/// A queued session repeats its campaign this often, because the notification of a grant may be
/// lost.
const CAMPAIGN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl Session {
    /// Campaigns for the leadership of `election`. Waits until it is granted *and* a renewal that
    /// includes the grant is acknowledged, as the grant confirmation rule (C8) requires.
    ///
    /// The session leaves the queue before this returns [`LeaseError::NotWon`]. After any other
    /// error, or if the future is dropped, it leaves in the background.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn campaign(
        &self,
        election: &ElectionName,
        value: &[u8],
        options: CampaignOptions,
    ) -> Result<Lease, LeaseError> {
        let Some(candidacy) = self.inner.candidacies.take(election) else {
            return Err(LeaseError::SeatTaken(election.clone()));
        };
        let mut guard = CandidacyGuard::new(Arc::clone(&self.inner), election.clone(), candidacy);
        let win = self.campaign_until_won(&guard, value, &options);
        let won = match options.wait {
            None => win.await,
            Some(wait) => {
                let limit = wait.saturating_add(self.inner.client.options.timeout);
                timeout(limit, win).await.unwrap_or_else(|_| Err(self.unanswered(None)))
            }
        };
        // A program often exits after this error. A resignation in the background would then never
        // be sent, and the session could still be elected and block the election for its TTL.
        if matches!(won, Err(LeaseError::NotWon { .. }))
            && let Some(resignation) = guard.give_up()
        {
            let (first, outcome) = oneshot::channel();
            tokio::spawn(resignation.run(first));
            // A resignation that fails is retried by its task.
            let _ = outcome.await;
        }
        guard.epoch = Some(won?);
        Ok(Lease { guard })
    }

    async fn campaign_until_won(
        &self,
        place: &CandidacyGuard,
        value: &[u8],
        options: &CampaignOptions,
    ) -> Result<Epoch, LeaseError> {
        let inner = &self.inner;
        let bid = v1::CampaignRequest {
            request: None,
            election: place.election.to_string(),
            session: inner.session.0,
            nonce: inner.nonce.0,
            priority: options.priority,
            locality: Some(locality_to_proto(&options.locality)),
            value: bytes::Bytes::copy_from_slice(value),
        };
        let (began, wait) = (Instant::now(), options.wait.unwrap_or(Duration::MAX));
        let mut confirmed = None;
        loop {
            let (mut happened, known) = (inner.state.subscribe(), inner.state.grant());
            if let Some(reason) = self.over() {
                return Err(LeaseError::SessionOver(reason));
            }
            let answer = {
                let mut slot = place.candidacy.idempotency_slot.lock().await;
                inner.client.campaign(slot.next_request_id(), &bid).await
            };
            let left = wait.saturating_sub(began.elapsed());
            match answer.map(|answer| campaign_outcome_from_proto(&answer)) {
                // The grant existed before the renewal that confirmed it and still exists, so the
                // cluster has not revoked it as unconfirmed (grant confirmation rule, C8). From now
                // on, only a resignation or the end of the session releases it.
                Ok(CampaignOutcome::Granted(epoch)) if confirmed == Some(epoch) => {
                    return Ok(epoch);
                }
                Ok(CampaignOutcome::Granted(epoch)) => {
                    inner.state.clock().record_grant(epoch);
                    inner.client.renewer().renew_soon(inner.session);
                    confirmed = Some(epoch);
                    if !inner.wait_until_confirmed(epoch).await {
                        // The grant was given up or expired before it was confirmed, so wait for
                        // the next one.
                        confirmed = None;
                        place.resign(epoch).await?;
                    }
                }
                Ok(CampaignOutcome::Queued(_)) => {
                    if let Some(lost) = confirmed.take() {
                        inner.state.clock().mark_resigned(lost);
                    }
                    if left.is_zero() {
                        let election = place.election.clone();
                        return Err(LeaseError::NotWon { election, waited: wait });
                    }
                    let granted = async {
                        while happened.changed().await.is_ok() {
                            let over = inner.state.clock().session_end_reason().is_some();
                            if over || inner.state.grant() > known {
                                return;
                            }
                        }
                    };
                    let _ = timeout(CAMPAIGN_RETRY_INTERVAL.min(left), granted).await;
                }
                Err(error) if !error.is_transient() => return Err(error.into()),
                Err(error) if left.is_zero() => return Err(self.unanswered(Some(&error))),
                // No coordinator is responding. The call has already paused between its attempts,
                // so retry at once.
                Err(_) => {}
            }
        }
    }

    /// Returns the error of a campaign whose time ran out without an answer. Its outcome is unknown
    /// even if the `last` request reached no coordinator, because an earlier one may have.
    fn unanswered(&self, last: Option<&CallError>) -> LeaseError {
        let cause = last.map(|error| format!(": {error}")).unwrap_or_default();
        let status = Status::deadline_exceeded(format!(
            "the coordinators did not answer or confirm the campaign in time{cause}"
        ));
        let (endpoint, attempts) = match last {
            Some(error) => (error.endpoint.clone(), error.attempts),
            None => (self.inner.client.inner.nodes.current().1.address.clone(), 1),
        };
        CallError { status, refused: None, endpoint, attempts }.into()
    }
}
