//! Liveness and readiness of a coordinator, with reasons.
//!
//! *Live* means that the process should not be restarted. A coordinator without a leader or with a
//! full disk is still live, because a restart would only cost the quorum another member. *Ready*
//! means that it can serve requests.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The reasons, if any, why this coordinator should not receive requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Reasons for being unready, keyed by subject. Empty if there are none.
    pub unready_reasons: BTreeMap<&'static str, String>,
    /// Set when the process can do nothing useful any more and should be restarted.
    pub fatal_reason: Option<String>,
}

/// Cheaply cloneable handle through which all components update the coordinator's health.
#[derive(Clone, Debug)]
pub struct CoordinatorHealth {
    inner: watch::Sender<Readiness>,
}

impl Default for CoordinatorHealth {
    fn default() -> Self {
        Self::starting()
    }
}

impl CoordinatorHealth {
    /// Creates the health of a new coordinator, which is unready until its `start` reason is
    /// cleared.
    pub fn starting() -> Self {
        let health = Self { inner: watch::Sender::default() };
        health.set_unready_reason("start", Some("the coordinator is starting"));
        health
    }

    /// Sets the reason for being unready under `subject`, or clears it with `None`.
    pub fn set_unready_reason(&self, subject: &'static str, reason: Option<&str>) {
        self.inner.send_if_modified(|inner| {
            let before = match reason {
                Some(reason) => inner.unready_reasons.insert(subject, reason.to_owned()),
                None => inner.unready_reasons.remove(subject),
            };
            before.as_deref() != reason
        });
    }

    /// Subscribes to changes of readiness.
    pub(crate) fn watch(&self) -> watch::Receiver<Readiness> {
        self.inner.subscribe()
    }

    /// Marks the process as permanently failed, for example after Raft has stopped or the state
    /// hash has diverged.
    pub fn set_dead(&self, reason: &str) {
        self.inner.send_modify(|inner| inner.fatal_reason = Some(reason.to_owned()));
    }

    /// Returns the current readiness.
    pub fn readiness(&self) -> Readiness {
        self.inner.borrow().clone()
    }
}

impl Readiness {
    /// Whether requests should be sent here.
    pub fn is_ready(&self) -> bool {
        self.unready_reasons.is_empty() && self.fatal_reason.is_none()
    }

    /// The body of `/readyz`: `ok`, or one `subject: reason` a line.
    pub fn readyz_body(&self) -> String {
        if self.is_ready() {
            return "ok\n".to_owned();
        }
        let dead = self.fatal_reason.iter().map(|reason| format!("dead: {reason}\n"));
        let against =
            self.unready_reasons.iter().map(|(subject, reason)| format!("{subject}: {reason}\n"));
        dead.chain(against).collect()
    }
}
