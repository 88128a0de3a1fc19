//! Detects quickly that another coordinator's process has ended.
//!
//! When a coordinator is killed, its streams close and its host refuses new connections. An
//! unresponsive host does neither, and is left to the timeouts. This detection only speeds up an
//! election or a health verdict; safety never depends on it.

use std::io::ErrorKind;
use std::sync::{Arc, Weak};
use std::time::Duration;

use regent_core::id::NodeId;
use regent_rpc::channel::host_port;
use tokio::time::{sleep, timeout};

use crate::context::NodeContext;

/// Delays before each connection attempt. The kernel closes a process's sockets one by one, so its
/// port may outlast its streams.
const PROBE_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_millis(5), Duration::from_millis(20)];
/// Time limit for the check. Beyond it, the ordinary timeouts are just as fast.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Lives as long as a stream that another coordinator opened. When dropped, it checks whether that
/// coordinator has ended.
pub(crate) struct PeerStreamGuard(Weak<NodeContext>, NodeId);

impl PeerStreamGuard {
    pub fn new(context: &Arc<NodeContext>, node: NodeId) -> Self {
        Self(Arc::downgrade(context), node)
    }
}

impl Drop for PeerStreamGuard {
    fn drop(&mut self) {
        let context = self.0.upgrade().filter(|context| !context.is_stopping());
        if let Some(context) = context.filter(|_| tokio::runtime::Handle::try_current().is_ok()) {
            regent_tasks::spawn(context.check_peer_exit(self.1));
        }
    }
}

impl NodeContext {
    async fn check_peer_exit(self: Arc<Self>, node: NodeId) {
        let status = self.leadership.status();
        let Some((_, member, _)) = status.members.iter().find(|(id, ..)| *id == node) else {
            return;
        };
        let matters = status.is_leader || status.leader == Some(node);
        if !matters
            || timeout(PROBE_TIMEOUT, refuses_connections(&member.address)).await != Ok(true)
        {
            return;
        }
        if status.is_leader {
            tracing::info!(
                %node,
                "another coordinator appears to be down (connection refused); no longer waiting \
                 for it to forward its agents' reports"
            );
            self.observations.record_coordinator_exit(node, self.clock.now());
        } else {
            tracing::info!(
                %node,
                "the leading coordinator appears to be down (connection refused); starting a Raft \
                 election to choose a new leader"
            );
            self.consensus.on_peer_exited(node).await;
        }
    }
}

async fn refuses_connections(address: &str) -> bool {
    let Ok(address) = host_port(address) else { return false };
    for pause in PROBE_DELAYS {
        sleep(pause).await;
        let connected = regent_names::connect(address).await;
        if connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            return true;
        }
    }
    false
}
