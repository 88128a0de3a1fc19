//! `regent.v1.PartitionService`: pairs of sites, and their partitions.

use std::sync::Arc;

use regent_core::authz::Verb;
use regent_core::command::{Command, Entry};
use regent_core::id::ServiceName;
use regent_core::reply::Reply;
use regent_core::state::State;
use regent_core::state::pair::PairChange;
use regent_rpc::convert::common::{expect, freshness, partition_name, service_name};
use regent_rpc::convert::pairs::{pair_out, pair_spec_in};
use regent_rpc::convert::status;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::partition_service_server::PartitionService;
use tonic::{Request, Response, Status};

use super::guard::Caller;
use super::operation::reason;
use crate::context::NodeContext;

type Answer = Result<Response<v1::PairsResponse>, Status>;

/// Serves pairs.
pub struct PairHandler(pub Arc<NodeContext>);

/// The entry for a change of a pair.
pub fn command(pair: &ServiceName, change: PairChange) -> Command {
    Command::Pair(pair.clone(), Box::new(change))
}

impl PairHandler {
    fn answer(&self, state: &State, name: &ServiceName, reply: &Reply) -> Answer {
        Ok(Response::new(v1::PairsResponse {
            stamp: Some(self.0.stamp(state, 0)),
            pairs: state.pairs().get(name).map(|pair| pair_out(state, pair)).into_iter().collect(),
            changed: !matches!(reply, Reply::Unchanged { .. }),
            revision: reply.revision().unwrap_or_default().0,
        }))
    }

    async fn change(
        &self,
        caller: Caller,
        id: Option<v1::RequestId>,
        name: &ServiceName,
        change: PairChange,
    ) -> Answer {
        let until = caller.until;
        let reply = self.0.write(caller, id, &command(name, change)).await?;
        self.0.reads.applied(reply.revision().unwrap_or_default(), until).await?;
        self.answer(&self.0.state.read(), name, &reply)
    }

    /// Applies the entry to a copy of the state.
    async fn try_out(&self, caller: Caller, name: &ServiceName, change: PairChange) -> Answer {
        self.0.reads.linearizable(caller.until).await?;
        let mut state = self.0.state.read().clone();
        let entry = Entry::at_level(
            state.level(),
            self.0.clock.wall(),
            caller.principal,
            None,
            &command(name, change),
        );
        match state.apply(state.revision().next(), &entry.encode()).reply {
            Reply::Rejected(why) => Err(status::rejected(&why)),
            reply => self.answer(&state, name, &reply),
        }
    }

    async fn of_site(
        &self,
        request: Request<v1::SiteRequest>,
        make: fn(ServiceName, String) -> PairChange,
    ) -> Answer {
        let caller = self.0.admit(&request, Verb::OperationsRun, &request.get_ref().pair)?;
        let request = request.into_inner();
        let change =
            make(service_name("site", &request.site)?, reason(&request.reason)?.to_string());
        self.change(caller, request.request, &service_name("pair", &request.pair)?, change).await
    }
}

#[regent_boxed::boxed]
impl PartitionService for PairHandler {
    async fn apply_pair(&self, request: Request<v1::ApplyPairRequest>) -> Answer {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit_role(&request, Verb::ServicesWrite, resource)?;
        let request = request.into_inner();
        let spec = pair_spec_in(request.spec.unwrap_or_default())?;
        let name = spec.name.clone();
        let change = PairChange::Declare { spec, expect: expect("expect", request.expect)? };
        match request.dry_run {
            true => self.try_out(caller, &name, change).await,
            false => self.change(caller, request.request, &name, change).await,
        }
    }

    async fn delete_pair(&self, request: Request<v1::DeletePairRequest>) -> Answer {
        let caller = self.0.admit(&request, Verb::ServicesWrite, &request.get_ref().name)?;
        let request = request.into_inner();
        let change = PairChange::Delete { expect: expect("expect", request.expect)? };
        self.change(caller, request.request, &service_name("name", &request.name)?, change).await
    }

    async fn list_pairs(&self, request: Request<v1::ListPairsRequest>) -> Answer {
        let caller = self.0.admit_list(&request, Verb::ServicesRead, &request.get_ref().name)?;
        let request = request.into_inner();
        let age_ms = self.0.reads.fresh(freshness(request.read), caller.until).await?;
        let state = self.0.state.read();
        let reach = state.reach(&caller.principal);
        let rows = state
            .pairs()
            .iter()
            .filter(|(name, _)| reach.sees(name))
            .filter(|(name, _)| request.name.is_empty() || name.as_str() == request.name);
        let pairs = rows.map(|(_, pair)| pair_out(&state, pair)).collect();
        let stamp = Some(self.0.stamp(&state, age_ms));
        Ok(Response::new(v1::PairsResponse { stamp, pairs, changed: false, revision: 0 }))
    }

    async fn move_partition(&self, request: Request<v1::MovePartitionRequest>) -> Answer {
        let caller = self.0.admit(&request, Verb::OperationsRun, &request.get_ref().pair)?;
        let request = request.into_inner();
        let change = PairChange::Move {
            partition: partition_name("partition", &request.partition)?,
            to: service_name("to", &request.to)?,
            reason: reason(&request.reason)?,
        };
        self.change(caller, request.request, &service_name("pair", &request.pair)?, change).await
    }

    async fn refill_site(&self, request: Request<v1::SiteRequest>) -> Answer {
        self.of_site(request, |site, reason| PairChange::Refill { site, reason: reason.into() })
            .await
    }

    async fn ask_takeover(&self, request: Request<v1::SiteRequest>) -> Answer {
        self.of_site(request, |lost, reason| PairChange::Ask { lost, reason: reason.into() }).await
    }
}
