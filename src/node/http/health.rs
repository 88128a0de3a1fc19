//! Liveness and readiness, with reasons.
//!
//! *Live* means: the process answers, do not restart it. A node without a leader or with a full
//! disk is live: restarting it would only cost the quorum another member. *Ready* means: send it
//! requests; whatever stands against it is listed, one reason a line.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// What stands against sending requests to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Reasons by subject; empty: ready.
    pub unready_reasons: BTreeMap<&'static str, String>,
    /// Set when the process can do nothing useful any more and should be restarted.
    pub fatal_reason: Option<String>,
}

/// Shared by all parts of a node; cheap to clone.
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
    /// A node that has just started: not ready until its `start` reason is cleared.
    pub fn starting() -> Self {
        let health = Self { inner: watch::Sender::default() };
        health.set("start", Some("the coordinator is starting"));
        health
    }

    /// Sets (or with `None` clears) what stands against readiness under `subject`.
    pub fn set(&self, subject: &'static str, reason: Option<&str>) {
        self.inner.send_if_modified(|inner| {
            let before = match reason {
                Some(reason) => inner.unready_reasons.insert(subject, reason.to_owned()),
                None => inner.unready_reasons.remove(subject),
            };
            before.as_deref() != reason
        });
    }

    /// A receiver of every change.
    pub(crate) fn watch(&self) -> watch::Receiver<Readiness> {
        self.inner.subscribe()
    }

    /// The node will never work again in this process (consensus stopped, state hash mismatch).
    pub fn set_dead(&self, reason: &str) {
        self.inner.send_modify(|inner| inner.fatal_reason = Some(reason.to_owned()));
    }

    /// What is known now.
    pub fn get(&self) -> Readiness {
        self.inner.borrow().clone()
    }
}

impl Readiness {
    /// Whether requests should be sent here.
    pub fn is_ready(&self) -> bool {
        self.unready_reasons.is_empty() && self.fatal_reason.is_none()
    }

    /// The body of `/readyz`: `ok`, or one `subject: reason` a line.
    pub fn body(&self) -> String {
        if self.is_ready() {
            return "ok\n".to_owned();
        }
        let dead = self.fatal_reason.iter().map(|reason| format!("dead: {reason}\n"));
        let against =
            self.unready_reasons.iter().map(|(subject, reason)| format!("{subject}: {reason}\n"));
        dead.chain(against).collect()
    }
}
