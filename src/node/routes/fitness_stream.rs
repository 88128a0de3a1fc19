//! Streams each instance's fitness as a route target from the Raft leader to the other
//! coordinators.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use regent_core::route::fitness::ReadFitness;
use regent_rpc::convert::InvalidField;
use regent_rpc::convert::common::{parse_instance_name, parse_service_name};
use regent_rpc::convert::observe::parse_health_check_address;
use regent_rpc::convert::status;
use regent_rpc::pb::raft::{FitnessRequest, FitnessResponse, InstanceFitness};
use tonic::Status;

use super::fitness_table::FitnessRow;
use crate::context::NodeContext;
use crate::raft_log::error_status;

/// Maximum number of rows per message, which is a few tens of KiB.
const MAX_ROWS: usize = 512;
/// Delay between attempts to reach the leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// Timeout for opening the stream to the leader.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

fn fitness_to_proto((service, instance, fit): FitnessRow) -> InstanceFitness {
    InstanceFitness {
        service: service.to_string(),
        instance: instance.to_string(),
        reads: fit.reads,
        lag_bytes: fit.lag_bytes,
        check: fit.check,
    }
}

fn fitness_from_proto(row: InstanceFitness) -> Result<FitnessRow, InvalidField> {
    let fitness = ReadFitness {
        reads: row.reads,
        lag_bytes: row.lag_bytes,
        check: parse_health_check_address(row.check)?,
    };
    let (service, instance) = (&row.service, &row.instance);
    Ok((
        parse_service_name("service", service)?,
        parse_instance_name("instance", instance)?,
        fitness,
    ))
}

/// Streams all fitness rows and then their changes to another coordinator, until this one stops
/// leading.
pub fn serve(
    context: &Arc<NodeContext>,
) -> Result<BoxStream<'static, Result<FitnessResponse, Status>>, Status> {
    let moved =
        || status::not_leader(context.leadership.current_leader(), error_status::RETRY_AFTER);
    if !context.leadership.is_leader() {
        return Err(moved());
    }
    let (sequence, context) = (context.routes.watch_fitness(), context.clone());
    let rows =
        stream::unfold((sequence, context, 0), |(mut sequence, context, after)| async move {
            loop {
                let (rows, at) = context.routes.fitness_changes_since(after, MAX_ROWS);
                if !rows.is_empty() {
                    let rows = rows.into_iter().map(fitness_to_proto).collect();
                    return Some((Ok(FitnessResponse { rows }), (sequence, context, at)));
                }
                tokio::select! {
                    changed = sequence.changed() => changed.ok()?,
                    () = context.leadership.wait_for_leader_change(context.node) => return None,
                }
            }
        });
    Ok(rows.boxed())
}

impl NodeContext {
    /// Receives instance fitness from the current leader, until the coordinator stops.
    pub async fn receive_fitness_forever(self: Arc<Self>) {
        loop {
            if let Err(status) = self.receive_fitness().await {
                tracing::debug!(
                    %status,
                    "cannot get the health of standbys from the leading coordinator; trying again"
                );
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn receive_fitness(&self) -> Result<(), Status> {
        if self.leadership.is_leader() {
            self.routes.start_fitness_settling();
            self.leadership.wait_for_leader_change(self.node).await;
        }
        let Some(leader) =
            self.leadership.current_leader().filter(|leader| leader.node != self.node)
        else {
            return Ok(());
        };
        let peer = self.peers.peer_client(leader.node, &leader.address);
        let mut client = peer.map_err(|bad| Status::unavailable(bad.to_string()))?;
        let request = self.peers.stream_request(FitnessRequest {});
        let dialled = tokio::time::timeout(DIAL_TIMEOUT, client.fitness(request)).await;
        let dialled = dialled.map_err(|_| Status::deadline_exceeded("no answer"))?;
        let mut rows = dialled?.into_inner();
        self.routes.start_fitness_settling();
        loop {
            let next = tokio::select! {
                next = rows.message() => next?,
                () = self.leadership.wait_for_leader_change(leader.node) => return Ok(()),
            };
            let Some(next) = next else { return Ok(()) };
            let readable = next.rows.into_iter().filter_map(|row| match fitness_from_proto(row) {
                Ok(row) => Some(row),
                // The row may come from a leader of a newer release. Skip it, and still apply the
                // others.
                Err(invalid) => {
                    tracing::debug!(
                        leader = %leader.node,
                        %invalid,
                        "cannot decode the leader's report on a standby; skipping the report"
                    );
                    None
                }
            });
            let readable: Vec<FitnessRow> = readable.collect();
            self.routes.apply_leader_fitness(&self.state.read(), readable);
        }
    }
}
