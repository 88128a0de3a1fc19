//! Client methods for the coordinator cluster itself: status, membership and backups.

use regent_core::id::NodeId;
use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::convert::cluster::NewMember;
use crate::convert::common::locality_to_proto;
use crate::method;
use crate::pb::v1;

/// The result of adding a coordinator as a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddedMember {
    /// The id that was assigned to the new coordinator.
    pub node: NodeId,
}

impl Client {
    /// Returns the cluster's status, as the answering coordinator sees it.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn status(&self) -> Result<v1::StatusResponse, CallError> {
        self.read(method::STATUS, &v1::StatusRequest {}).await
    }

    /// Lists all coordinators of the cluster.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn list_members(&self) -> Result<v1::ListMembersResponse, CallError> {
        self.read(method::LIST_MEMBERS, &v1::ListMembersRequest {}).await
    }

    /// Adds a coordinator as a non-voting learner.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    #[doc(hidden)]
    pub async fn add_member(&self, member: &NewMember) -> Result<AddedMember, CallError> {
        let (_slot, request) = self.reserve_request_id();
        let request = v1::AddMemberRequest {
            request,
            address: member.address.clone(),
            http_address: member.http_address.clone(),
            locality: Some(locality_to_proto(&member.locality)),
            label: member.label.clone(),
        };
        // This call is slow because the new coordinator must respond, so a single attempt gets the
        // whole timeout.
        let response = self.call(Safety::Once, method::ADD_MEMBER, &request).await?;
        Ok(AddedMember { node: NodeId(response.node) })
    }

    /// Promotes a learner that has caught up to a voter.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn promote_member(&self, node: NodeId) -> Result<(), CallError> {
        let request = v1::PromoteMemberRequest { node: node.0, replaces: 0 };
        self.call(Safety::Once, method::PROMOTE_MEMBER, &request).await.map(drop)
    }

    /// Removes a coordinator from the cluster.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn remove_member(&self, node: NodeId) -> Result<(), CallError> {
        let request = v1::RemoveMemberRequest { node: node.0 };
        self.call(Safety::Once, method::REMOVE_MEMBER, &request).await.map(drop)
    }

    /// Transfers Raft leadership to `to`, or else to the most up-to-date other voter. Returns the
    /// new leader.
    ///
    /// # Errors
    /// [`CallError`] if the call fails.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, CallError> {
        let request = v1::TransferLeaderRequest { to: to.map_or(0, |node| node.0) };
        Ok(NodeId(self.call(Safety::Once, method::TRANSFER_LEADER, &request).await?.leader))
    }

    /// Streams a consistent copy of the replicated state in chunks. The caller must apply its own
    /// timeout to the stream.
    ///
    /// # Errors
    /// [`CallError`] if no coordinator opens the stream. Later errors arrive through the stream.
    pub async fn backup(&self) -> Result<Streaming<v1::BackupChunk>, CallError> {
        let request = v1::BackupRequest {};
        self.retry(Safety::Read, |calls, _| method::BACKUP.open(calls.channel(), &request)).await
    }
}
