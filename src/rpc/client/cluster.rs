//! The cluster itself: status, members, backup.

use regent_core::id::NodeId;
use tonic::Streaming;

use super::{CallError, Client, Safety};
use crate::convert::cluster::NewMember;
use crate::convert::common::locality_to_proto;
use crate::method;
use crate::pb::v1;

/// A node that was added, as a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddedMember {
    /// The id it was given.
    pub node: NodeId,
}

impl Client {
    /// Status of the cluster, as the node that answers sees it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn status(&self) -> Result<v1::StatusResponse, CallError> {
        self.read(method::STATUS, &v1::StatusRequest {}).await
    }

    /// All members.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_members(&self) -> Result<v1::ListMembersResponse, CallError> {
        self.read(method::LIST_MEMBERS, &v1::ListMembersRequest {}).await
    }

    /// Adds a node as a learner.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn add_member(&self, member: &NewMember) -> Result<AddedMember, CallError> {
        let (_slot, request) = self.reserve_request_id();
        let request = v1::AddMemberRequest {
            request,
            address: member.address.clone(),
            http_address: member.http_address.clone(),
            locality: Some(locality_to_proto(&member.locality)),
            label: member.label.clone(),
        };
        // Long by nature (the new node must answer), so one attempt has all the time.
        let response = self.call(Safety::Once, method::ADD_MEMBER, &request).await?;
        Ok(AddedMember { node: NodeId(response.node) })
    }

    /// Makes a caught-up learner a voter.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn promote_member(&self, node: NodeId) -> Result<(), CallError> {
        let request = v1::PromoteMemberRequest { node: node.0, replaces: 0 };
        self.call(Safety::Once, method::PROMOTE_MEMBER, &request).await.map(drop)
    }

    /// Removes a node.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn remove_member(&self, node: NodeId) -> Result<(), CallError> {
        let request = v1::RemoveMemberRequest { node: node.0 };
        self.call(Safety::Once, method::REMOVE_MEMBER, &request).await.map(drop)
    }

    /// Hands leadership to `to`, or to the most caught-up other voter. Returns the new leader.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<NodeId, CallError> {
        let request = v1::TransferLeaderRequest { to: to.map_or(0, |node| node.0) };
        Ok(NodeId(self.call(Safety::Once, method::TRANSFER_LEADER, &request).await?.leader))
    }

    /// A consistent copy of the replicated state, in chunks. The deadline is the caller's.
    ///
    /// # Errors
    /// [`CallError`] when no node begins; later the stream's own status.
    pub async fn backup(&self) -> Result<Streaming<v1::BackupChunk>, CallError> {
        let request = v1::BackupRequest {};
        self.retry(Safety::Read, |calls, _| method::BACKUP.open(calls.channel(), &request)).await
    }
}
