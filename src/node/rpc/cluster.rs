//! `regent.v1.ClusterService`: cluster status, membership changes, timing and backups.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use regent_core::authz::Permission;
use regent_core::id::NodeId;
use regent_raft::api::{ConsensusStatus, RaftMember};
use regent_rpc::convert::cluster::{
    parse_new_member, parse_node_id, raft_timing_from_proto, raft_timing_to_proto,
};
use regent_rpc::convert::common::{locality_to_proto, parse_request_id as request_id};
use regent_rpc::convert::election::DEFAULT_FENCE_BUDGET_MS;
use regent_rpc::convert::reason::{reason_to_proto, render_reasons};
use regent_rpc::limits::SNAPSHOT_CHUNK_BYTES;
use regent_rpc::pb::v1::cluster_service_server::ClusterService;
use regent_rpc::pb::v1::{
    self, AddMemberRequest, AddMemberResponse, BackupChunk, BackupHeader, BackupRequest,
    ListMembersRequest, ListMembersResponse, NodeStatus, PromoteMemberRequest,
    PromoteMemberResponse, RemoveMemberRequest, RemoveMemberResponse, SetTimingRequest,
    SetTimingResponse, StatusRequest, StatusResponse, TransferLeaderRequest,
    TransferLeaderResponse,
};
use tonic::{Request, Response, Status};

use crate::cluster::members::MEMBERSHIP_READINESS_KEY;
use crate::context::NodeContext;

pub struct ClusterHandler(pub Arc<NodeContext>);

fn duration_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl ClusterHandler {
    fn members(&self, status: &ConsensusStatus) -> Vec<v1::Member> {
        let members = status.members.iter();
        members
            .map(|(id, member, voter)| {
                let matched = status.matched.iter().find(|(node, _)| node == id);
                let behind = match status.is_leader {
                    true if *id == status.id => Some(0),
                    true => matched.map(|(_, at)| status.last_log.0.saturating_sub(at.0)),
                    false => None,
                };
                v1::Member {
                    id: id.0,
                    address: member.address.clone(),
                    http_address: member.http_address.clone(),
                    locality: Some(locality_to_proto(&member.locality)),
                    voter: *voter,
                    leader: status.leader == Some(*id),
                    behind,
                    label: member.label.clone(),
                }
            })
            .collect()
    }

    fn node_status(&self, status: &ConsensusStatus) -> NodeStatus {
        let (expiry, size) = (self.0.tls.expires_in(), self.0.audit_history.size());
        let role =
            if self.0.health.readiness().unready_reasons.contains_key(MEMBERSHIP_READINESS_KEY) {
                "removed"
            } else if self.0.admission.quarantine_reason().is_some() {
                "quarantined"
            } else {
                status.role
            };
        let warnings: Vec<_> = (self.0.tls.problem().into_iter().map(Into::into))
            .chain(self.0.tls.expiry_reasons())
            .chain(self.0.tls.peer_expiry_reasons(needs_peer_expiry_warning))
            .chain(self.0.audit_history.warning().map(Into::into))
            .chain(self.0.condition_reasons())
            .collect();
        NodeStatus {
            id: self.0.node.0,
            version: regent_rpc::release::version().to_owned(),
            role: role.to_owned(),
            last_log: status.last_log.0,
            applied: status.applied.0,
            snapshot: status.snapshot.0,
            boot: self.0.boot,
            storage_problem: status.operator_message().to_owned(),
            certificate_expires_in_ms: duration_ms(expiry.leaf),
            ca_expires_in_ms: duration_ms(expiry.ca),
            uptime_ms: duration_ms(self.0.started.elapsed()),
            clock_skew_ppm: self.0.comparison.max_clock_skew_ppm(),
            timing: Some(raft_timing_to_proto(&self.0.config.timing())),
            warnings: render_reasons(&warnings),
            warning_reasons: warnings.iter().filter_map(reason_to_proto).collect(),
            warns_of_expiry: true,
            bundle_sha256: self.0.tls.bundle_sha256(),
            audit_history: Some(v1::AuditHistory {
                bytes: size.bytes,
                free_bytes: size.free_bytes,
                keep_records: size.keep_records,
            }),
        }
    }
}

/// True if only coordinators can warn about this peer's expiring certificate. Coordinators and
/// agents report their own.
fn needs_peer_expiry_warning(spiffe: &str) -> bool {
    let role = spiffe.strip_prefix("spiffe://").and_then(|rest| rest.split('/').nth(1));
    !matches!(role, Some("node" | "agent"))
}

#[regent_boxed::boxed]
impl ClusterService for ClusterHandler {
    type BackupStream = BoxStream<'static, Result<BackupChunk, Status>>;

    /// Responds from local state only, so that it works without a leader. The age in the stamp
    /// shows how stale the response may be.
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.0.authorize(&request, Permission::StatusRead, "status")?;
        let status = self.0.leadership.status();
        let is_alone = self.0.has_lost_majority();
        let leader = self.0.leadership.current_leader().filter(|_| !is_alone);
        let age_ms = self.0.reads.age_ms().unwrap_or(u64::MAX);
        let node = Some(self.node_status(&status));
        let mut members = self.members(&status);
        members.iter_mut().for_each(|it| it.leader &= !is_alone);
        let restorable = self.0.restorable_times();
        let supported_feature_level = self.0.supported_feature_level(&status);
        let state = self.0.state.read();
        let cluster = state.cluster_row();
        let hash: String = state.rolling_hash().iter().map(|b| format!("{b:02x}")).collect();
        let quarantined = state.services().values().filter(|s| s.quarantine.is_some()).count();
        Ok(Response::new(StatusResponse {
            stamp: Some(self.0.response_stamp(&state, age_ms)),
            cluster: self.0.config.cluster.clone(),
            node,
            leader: status.leader.filter(|_| !is_alone).map_or(0, |id| id.0),
            leader_address: leader.map_or_else(String::new, |l| l.address),
            term: status.term,
            feature_level: cluster.feature_level,
            feature_level_held: state.is_feature_level_held(),
            supported_feature_level,
            state_hash: hash,
            timing: Some(raft_timing_to_proto(&cluster.timing)),
            sessions: state.sessions().len() as u64,
            elections: state.elections().len() as u64,
            services: state.services().len() as u64,
            quarantined: quarantined as u64,
            restorable,
            audit_records: state.recent_audit_log().head().number,
            least_ttl_ms: cluster.timing.min_ttl_ms(DEFAULT_FENCE_BUDGET_MS),
            grants_held_ms: cluster.grants_held_ms,
            members,
        }))
    }

    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::MembersRead, "members")?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let members = self.members(&self.0.consensus.fresh_status());
        let committed = {
            let state = self.0.state.read();
            let cluster = state.cluster_row();
            cluster.voters.iter().chain(&cluster.learners).map(|id| id.0).collect()
        };
        let stamp = Some(self.0.stamp_at_revision(None));
        Ok(Response::new(ListMembersResponse { stamp, members, committed }))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberResponse>, Status> {
        let resource = &request.get_ref().address;
        let caller = self.0.admit_request(&request, Permission::MembersWrite, resource)?;
        let request = request.into_inner();
        let new = parse_new_member(&request)?;
        let id = request_id("request", request.request)?;
        let member = RaftMember {
            address: new.address,
            http_address: new.http_address,
            locality: new.locality,
            label: new.label,
        };
        let node = self.0.add_member(&caller.principal, id, member, caller.until).await?;
        let stamp = Some(self.0.stamp_at_revision(None));
        Ok(Response::new(AddMemberResponse { stamp, node: node.0 }))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberResponse>, Status> {
        let resource = format!("node {}", request.get_ref().node);
        let caller = self.0.admit_request(&request, Permission::MembersWrite, &resource)?;
        let PromoteMemberRequest { node, replaces } = request.into_inner();
        let (by, node) = (&caller.principal, parse_node_id("node", node)?);
        match replaces {
            0 => self.0.promote_member(by, node).await?,
            old => self.0.replace_member(by, node, NodeId(old), caller.until).await?,
        }
        Ok(Response::new(PromoteMemberResponse { stamp: Some(self.0.stamp_at_revision(None)) }))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberResponse>, Status> {
        let resource = format!("node {}", request.get_ref().node);
        let caller = self.0.admit_request(&request, Permission::MembersWrite, &resource)?;
        let node = parse_node_id("node", request.into_inner().node)?;
        self.0.remove_member(&caller.principal, node, caller.until).await?;
        Ok(Response::new(RemoveMemberResponse { stamp: Some(self.0.stamp_at_revision(None)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::MembersWrite, "leader")?;
        let to = Some(request.into_inner().to).filter(|to| *to > 0).map(NodeId);
        let leader = self.0.transfer_raft_leadership(&caller.principal, to).await?;
        let stamp = Some(self.0.stamp_at_revision(None));
        Ok(Response::new(TransferLeaderResponse { stamp, leader: leader.0 }))
    }

    async fn set_timing(
        &self,
        request: Request<SetTimingRequest>,
    ) -> Result<Response<SetTimingResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::MembersWrite, "timing")?;
        let SetTimingRequest { request, timing } = request.into_inner();
        let timing = raft_timing_from_proto(timing.unwrap_or_default())?;
        let reply = self.0.set_timing(caller, request, timing).await?;
        Ok(Response::new(SetTimingResponse {
            stamp: Some(self.0.stamp_at_revision(reply.revision())),
            least_ttl_ms: timing.min_ttl_ms(DEFAULT_FENCE_BUDGET_MS),
        }))
    }

    async fn backup(
        &self,
        request: Request<BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let caller = self.0.admit_request(&request, Permission::Backup, "cluster")?;
        // Write the audit record first, so that the backup includes it.
        self.0
            .audit_action(
                &caller.principal,
                Permission::Backup,
                "cluster",
                "asked for",
                "done".into(),
            )
            .await;
        self.0.reads.wait_linearizable(caller.until).await?;
        let context = self.0.clone();
        let encoded = regent_tasks::spawn_blocking(move || {
            // Cloning the state is fast. Encoding is slow, so it must not hold the lock and delay
            // `apply`.
            let state = context.state.read().clone();
            let stamp = context.response_stamp(&state, 0);
            (stamp, state.cluster_row().name.clone(), Bytes::from(state.encode_snapshot()))
        });
        let (stamp, cluster, data) = encoded.await.map_err(|_| {
            Status::internal(
                "internal error: could not encode the cluster state for the backup; see the \
                 coordinator's log",
            )
        })?;
        tracing::info!(
            who = %caller.principal,
            bytes = data.len(),
            "sending a backup of the cluster state"
        );
        let header = BackupHeader { stamp: Some(stamp), cluster, size: data.len() as u64 };
        let first = BackupChunk { header: Some(header), data: Bytes::new() };
        let rest = (0..data.len()).step_by(SNAPSHOT_CHUNK_BYTES).map(move |at| {
            let end = (at + SNAPSHOT_CHUNK_BYTES).min(data.len());
            Ok(BackupChunk { header: None, data: data.slice(at..end) })
        });
        let chunks = futures::stream::iter(std::iter::once(Ok(first)).chain(rest));
        Ok(Response::new(chunks.boxed()))
    }
}
