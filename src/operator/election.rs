//! Elects one active operator process through a Kubernetes Lease. No safety guarantee depends on
//! the election, because every step of the operator is safe to repeat.
//!
//! A candidate measures the Lease's expiry on its own clock, from the last change that it observed.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::{KubeClient, LEASE};
use crate::error::Result;
use crate::object::{OPERATOR_NAME, string_at};

/// Duration of the Lease. This and the two timings below match the defaults of Kubernetes' own
/// controllers.
const LEASE_DURATION: Duration = Duration::from_secs(15);
const RENEW_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub struct Election {
    kube: KubeClient,
    identity: String,
    /// The Lease as last read, and when this version was first observed.
    observed_lease: (Value, Instant),
}

fn can_acquire(holder: &str, identity: &str, unchanged_for: Duration) -> bool {
    holder.is_empty() || holder == identity || unchanged_for >= LEASE_DURATION
}

impl Election {
    pub fn new(kube: KubeClient, identity: String) -> Self {
        Self { kube, identity, observed_lease: (Value::Null, Instant::now()) }
    }

    /// Waits until the Lease is acquired, and returns the time at which the successful attempt
    /// began.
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

    /// Keeps renewing the Lease. If renewal fails for too long, returns before another operator can
    /// acquire the Lease.
    pub async fn keep_renewing(&mut self, mut renewed_at: Instant) {
        loop {
            sleep(RETRY_PERIOD).await;
            let Ok(at) = timeout_at(renewed_at + RENEW_WITHIN, self.acquire()).await else {
                return;
            };
            renewed_at = at;
        }
    }

    /// Releases the Lease, so that another operator can take over immediately.
    pub async fn release(&self) -> Result<()> {
        let lease = self.kube.get(LEASE, OPERATOR_NAME).await?;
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
        let Some(mut lease) = self.kube.get(LEASE, OPERATOR_NAME).await? else {
            self.kube
                .create(LEASE, json!({ "metadata": { "name": OPERATOR_NAME }, "spec": spec }))
                .await?;
            return Ok(true);
        };
        if lease != self.observed_lease.0 {
            self.observed_lease = (lease.clone(), Instant::now());
        }
        if !can_acquire(
            string_at(&lease, "/spec/holderIdentity"),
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
