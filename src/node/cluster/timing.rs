//! Enforces the lease timing budget (C6): no coordinator may be configured slower than the
//! cluster's replicated timing.
//!
//! The replicated timing decides which TTLs are accepted, so a slower coordinator would let the
//! shortest leases expire during a leader change. Such a coordinator stops, and the replicated
//! timing cannot be made faster than any member's configuration. A member that does not report its
//! timing blocks the change.

use futures::future::join_all;
use regent_core::authz::Permission;
use regent_core::command::{ClusterCommand, StateCommand};
use regent_core::reply::Reply;
use regent_core::timing::RaftTimingProfile;
use regent_rpc::convert::cluster::raft_timing_from_proto;
use regent_rpc::convert::status;
use regent_rpc::pb::v1::{RequestId, StatusRequest};
use tonic::Status;

use crate::cluster::join::HELLO_TIMEOUT;
use crate::context::NodeContext;
use crate::rpc::guard::AdmittedCaller;

impl NodeContext {
    /// Returns an error message if this coordinator is configured slower than the cluster's timing.
    /// Returns `None` if it is fast enough, or the cluster is not yet bootstrapped.
    pub fn timing_violation(&self) -> Option<String> {
        let promised = {
            let state = self.state.read();
            let cluster = state.cluster_row();
            cluster.is_bootstrapped().then_some(cluster.timing)?
        };
        let slow = self.config.timing().first_slower_setting(&promised)?;
        Some(format!(
            "this coordinator's timing profile is slower than the cluster's timing, so leases \
             would expire during a change of leader: {slow}; raise the cluster's timing first \
             (`regent members set-timing`), or configure this coordinator with the cluster's \
             profile"
        ))
    }

    /// Changes the replicated timing, unless a member is configured slower.
    ///
    /// # Errors
    /// Returns FAILED_PRECONDITION with the slow member's id, or an error of
    /// [`NodeContext::propose_for_caller`].
    pub async fn set_timing(
        &self,
        caller: AdmittedCaller,
        id: Option<RequestId>,
        timing: RaftTimingProfile,
    ) -> Result<Reply, Status> {
        if let Some(why) = self.member_slower_than(&timing).await {
            let outcome = format!("refused: {why}");
            self.audit_action(
                &caller.principal,
                Permission::MembersWrite,
                "timing",
                "set",
                outcome,
            )
            .await;
            return Err(status::refused(
                "member_too_slow",
                why,
                "restart every coordinator with the faster profile first, then change the timing",
            ));
        }
        self.propose_for_caller(
            caller,
            id,
            &StateCommand::Cluster(ClusterCommand::SetTiming { timing }),
        )
        .await
    }

    /// Describes a member that is slower than `timing`, or did not report its timing. Members are
    /// not queried if no value becomes faster than the current timing.
    async fn member_slower_than(&self, timing: &RaftTimingProfile) -> Option<String> {
        self.state.read().cluster_row().timing.first_slower_setting(timing)?;
        if let Some(slow) = self.config.timing().first_slower_setting(timing) {
            return Some(format!("coordinator {}: {slow}", self.node));
        }
        let status = self.leadership.status();
        let others = status.members.iter().filter(|(id, _, _)| *id != self.node);
        let asked = others.map(|(id, member, _)| async move {
            let silent = || format!("coordinator {id} did not report its timing profile");
            let Ok(mut client) = self.peers.cluster_client(*id, &member.address) else {
                return Some(silent());
            };
            let ask = client.status(self.peers.request(StatusRequest {}, HELLO_TIMEOUT));
            let Ok(Ok(answer)) = tokio::time::timeout(HELLO_TIMEOUT, ask).await else {
                return Some(silent());
            };
            let theirs = answer.into_inner().node.and_then(|node| node.timing);
            match theirs.and_then(|theirs| raft_timing_from_proto(theirs).ok()) {
                Some(theirs) => theirs
                    .first_slower_setting(timing)
                    .map(|slow| format!("coordinator {id}: {slow}")),
                None => Some(silent()),
            }
        });
        join_all(asked).await.into_iter().flatten().next()
    }
}
