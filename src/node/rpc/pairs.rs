//! `regent.v1.PartitionService`: manages active-active pairs, each made of two services called
//! sites, and the partitions that those sites own.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::command::{CommandEntry, StateCommand};
use regent_core::id::ServiceName;
use regent_core::reply::Reply;
use regent_core::state::ReplicatedState;
use regent_core::state::pair::PairChange;
use regent_rpc::convert::common::{
    freshness_from_proto, parse_partition_name, parse_precondition, parse_service_name,
};
use regent_rpc::convert::pairs::{pair_spec_from_proto, pair_to_proto};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::partition_service_server::PartitionService;
use tonic::{Request, Response, Status};

use super::arguments::parse_reason;
use super::guard::AdmittedCaller;
use crate::context::NodeContext;

type PairsResult = Result<Response<v1::PairsResponse>, Status>;

pub struct PairHandler(pub Arc<NodeContext>);

/// Builds the Raft command for a change to a pair.
pub fn pair_change_command(pair: &ServiceName, change: PairChange) -> StateCommand {
    StateCommand::Pair(pair.clone(), Box::new(change))
}

impl PairHandler {
    fn pair_response(
        &self,
        state: &ReplicatedState,
        name: &ServiceName,
        reply: &Reply,
    ) -> PairsResult {
        Ok(Response::new(v1::PairsResponse {
            stamp: Some(self.0.response_stamp(state, 0)),
            pairs: state
                .pairs()
                .get(name)
                .map(|pair| pair_to_proto(state, pair))
                .into_iter()
                .collect(),
            changed: !matches!(reply, Reply::Unchanged { .. }),
            revision: reply.revision().unwrap_or_default().0,
        }))
    }

    async fn propose_change(
        &self,
        caller: AdmittedCaller,
        id: Option<v1::RequestId>,
        name: &ServiceName,
        change: PairChange,
    ) -> PairsResult {
        let until = caller.until;
        let reply =
            self.0.propose_for_caller(caller, id, &pair_change_command(name, change)).await?;
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        self.pair_response(&self.0.state.read(), name, &reply)
    }

    /// Performs a dry run by applying the change to a copy of the state.
    async fn dry_run(
        &self,
        caller: AdmittedCaller,
        name: &ServiceName,
        change: PairChange,
    ) -> PairsResult {
        self.0.reads.wait_linearizable(caller.until).await?;
        let mut state = self.0.state.read().clone();
        let entry = CommandEntry::encode_for_feature_level(
            state.feature_level(),
            self.0.clock.wall(),
            caller.principal,
            None,
            &pair_change_command(name, change),
        );
        match state.apply(state.revision().next(), &entry.encode()).reply {
            Reply::Rejected(why) => Err(status::command_rejected(&why)),
            reply => self.pair_response(&state, name, &reply),
        }
    }

    async fn propose_site_change(
        &self,
        request: Request<v1::SiteRequest>,
        make: fn(ServiceName, String) -> PairChange,
    ) -> PairsResult {
        let caller =
            self.0.admit_request(&request, Permission::OperationsRun, &request.get_ref().pair)?;
        let request = request.into_inner();
        let change = make(
            parse_service_name("site", &request.site)?,
            parse_reason(&request.reason)?.to_string(),
        );
        self.propose_change(
            caller,
            request.request,
            &parse_service_name("pair", &request.pair)?,
            change,
        )
        .await
    }
}

#[regent_boxed::boxed]
impl PartitionService for PairHandler {
    async fn apply_pair(&self, request: Request<v1::ApplyPairRequest>) -> PairsResult {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit_request_by_role(&request, Permission::ServicesWrite, resource)?;
        let request = request.into_inner();
        let spec = pair_spec_from_proto(request.spec.unwrap_or_default())?;
        let name = spec.name.clone();
        let change =
            PairChange::Declare { spec, expect: parse_precondition("expect", request.expect)? };
        match request.dry_run {
            true => self.dry_run(caller, &name, change).await,
            false => self.propose_change(caller, request.request, &name, change).await,
        }
    }

    async fn delete_pair(&self, request: Request<v1::DeletePairRequest>) -> PairsResult {
        let caller =
            self.0.admit_request(&request, Permission::ServicesWrite, &request.get_ref().name)?;
        let request = request.into_inner();
        let change = PairChange::Delete { expect: parse_precondition("expect", request.expect)? };
        self.propose_change(
            caller,
            request.request,
            &parse_service_name("name", &request.name)?,
            change,
        )
        .await
    }

    async fn list_pairs(&self, request: Request<v1::ListPairsRequest>) -> PairsResult {
        let caller = self.0.admit_list_request(
            &request,
            Permission::ServicesRead,
            &request.get_ref().name,
        )?;
        let request = request.into_inner();
        let age_ms =
            self.0.reads.wait_fresh(freshness_from_proto(request.read), caller.until).await?;
        let state = self.0.state.read();
        let reach = state.access_scope(&caller.principal);
        let rows = state
            .pairs()
            .iter()
            .filter(|(name, _)| reach.covers_service(name))
            .filter(|(name, _)| request.name.is_empty() || name.as_str() == request.name);
        let pairs = rows.map(|(_, pair)| pair_to_proto(&state, pair)).collect();
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(v1::PairsResponse { stamp, pairs, changed: false, revision: 0 }))
    }

    async fn move_partition(&self, request: Request<v1::MovePartitionRequest>) -> PairsResult {
        let caller =
            self.0.admit_request(&request, Permission::OperationsRun, &request.get_ref().pair)?;
        let request = request.into_inner();
        let change = PairChange::Move {
            partition: parse_partition_name("partition", &request.partition)?,
            to: parse_service_name("to", &request.to)?,
            reason: parse_reason(&request.reason)?,
        };
        self.propose_change(
            caller,
            request.request,
            &parse_service_name("pair", &request.pair)?,
            change,
        )
        .await
    }

    async fn refill_site(&self, request: Request<v1::SiteRequest>) -> PairsResult {
        self.propose_site_change(request, |site, reason| PairChange::Refill {
            site,
            reason: reason.into(),
        })
        .await
    }

    async fn ask_takeover(&self, request: Request<v1::SiteRequest>) -> PairsResult {
        self.propose_site_change(request, |lost, reason| PairChange::Ask {
            lost,
            reason: reason.into(),
        })
        .await
    }
}
