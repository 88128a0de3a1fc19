//! Chooses one active operator by a Lease. No promise of Regent rests on it: each step is safe to repeat.
//!
//! A candidate times the Lease on its own clock, from the last change that it has seen.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::{Kube, LEASE};
use crate::error::Result;
use crate::object::{OPERATOR, text};

/// The three times are those of the controllers of Kubernetes.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const RENEW_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub struct Election {
    kube: Kube,
    identity: String,
    /// The Lease as it was read last, and since when it has been so.
    observed_lease: (Value, Instant),
}

fn can_acquire(holder: &str, identity: &str, unchanged_for: Duration) -> bool {
    holder.is_empty() || holder == identity || unchanged_for >= LEASE_DURATION
}

impl Election {
    pub fn new(kube: Kube, identity: String) -> Self {
        Self { kube, identity, observed_lease: (Value::Null, Instant::now()) }
    }

    /// Waits for the Lease, and returns the instant from which it counts.
    pub async fn acquire(&mut self) -> Instant {
        loop {
            let asked_at = Instant::now();
            match self.try_acquire().await {
                Ok(true) => return asked_at,
                Ok(false) => {}
                Err(error) => tracing::warn!(
                    %error,
                    "cannot write the leader election Lease; retrying"
                ),
            }
            sleep(RETRY_PERIOD).await;
        }
    }

    /// Renews the Lease, and returns before another operator can take it.
    pub async fn keep_renewing(&mut self, mut renewed_at: Instant) {
        loop {
            sleep(RETRY_PERIOD).await;
            let Ok(at) = timeout_at(renewed_at + RENEW_WITHIN, self.acquire()).await else {
                return;
            };
            renewed_at = at;
        }
    }

    /// Lets the next operator begin at once.
    pub async fn release(&self) -> Result<()> {
        let lease = self.kube.get(LEASE, OPERATOR).await?;
        if let Some(mut lease) = lease.filter(|it| it["spec"]["holderIdentity"] == self.identity) {
            lease["spec"]["holderIdentity"] = "".into();
            self.kube.replace(LEASE, lease).await?;
        }
        Ok(())
    }

    async fn try_acquire(&mut self) -> Result<bool> {
        let spec = json!({
            "holderIdentity": self.identity,
            "leaseDurationSeconds": LEASE_DURATION.as_secs(),
            "renewTime": format!("{:.6}", jiff::Timestamp::now()),
        });
        let Some(mut lease) = self.kube.get(LEASE, OPERATOR).await? else {
            self.kube
                .create(LEASE, json!({ "metadata": { "name": OPERATOR }, "spec": spec }))
                .await?;
            return Ok(true);
        };
        if lease != self.observed_lease.0 {
            self.observed_lease = (lease.clone(), Instant::now());
        }
        if !can_acquire(
            text(&lease, "/spec/holderIdentity"),
            &self.identity,
            self.observed_lease.1.elapsed(),
        ) {
            return Ok(false);
        }
        lease["spec"] = spec;
        self.kube.replace(LEASE, lease).await.map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_taken_only_after_its_holder_has_stopped() {
        assert!(!can_acquire("a", "b", RENEW_WITHIN + RETRY_PERIOD));
        assert!(can_acquire("a", "b", LEASE_DURATION));
        assert!(can_acquire("", "b", Duration::ZERO) && can_acquire("b", "b", Duration::ZERO));
    }
}
