//! Creates the sessions and elections that a benchmark needs, and removes them afterwards.

use std::time::Duration;

use futures::stream::{StreamExt as _, TryStreamExt as _};
use regent_rpc::calls::CoordinatorRpcConnection;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tonic::{Response, Status};

use super::load::{REQUEST_TIMEOUT, await_response};
use super::renewer::{BenchSessionRenewer, RenewedSession};
use super::target::BenchTarget;
use crate::connect::error_from_status;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::progress;

/// Number of concurrent setup requests: enough to fill the group commits, but few enough that all
/// get a response.
const MAX_CONCURRENT_REQUESTS: usize = 256;
/// Number of attempts to open a session. Retries are needed because a new cluster may still be
/// electing its Raft leader.
const MAX_OPEN_ATTEMPTS: u64 = 20;

/// A benchmark client that has its own session and holds the lease of its own election.
pub struct BenchLeaseHolder {
    /// Connection on which this client sends its requests.
    pub calls: CoordinatorRpcConnection,
    /// Client part of this client's request ids, which selects its idempotency slot.
    pub client_id: u64,
    /// Serial number of this client's latest write.
    pub serial: u64,
    /// Name of the election that this client has won.
    pub election: String,
    /// Id of this client's session.
    pub session: u64,
    /// The session's nonce.
    pub nonce: u64,
    /// Epoch in which this client won its election.
    pub epoch: v1::Epoch,
}

impl BenchLeaseHolder {
    /// Returns the request id for the next write.
    pub fn next_request_id(&mut self) -> Option<v1::RequestId> {
        self.serial += 1;
        Some(v1::RequestId { client: self.client_id, serial: self.serial })
    }

    /// Sends an update of the election's value, and waits for the response until the timeout.
    pub async fn proclaim(
        &self,
        message: v1::ProclaimRequest,
        timeout: Duration,
    ) -> Result<(), Status> {
        let call = self.calls.unary(method::PROCLAIM.path, message, timeout);
        await_response::<v1::ProclaimResponse>(call, timeout).await
    }

    /// Builds the next request that sets the election's value to `value`.
    pub fn next_proclaim_request(&mut self, value: bytes::Bytes) -> v1::ProclaimRequest {
        v1::ProclaimRequest {
            request: self.next_request_id(),
            election: self.election.clone(),
            session: self.session,
            epoch: Some(self.epoch),
            value,
        }
    }
}

/// Opens one session, and retries while the coordinators have no Raft leader.
async fn open_session(
    calls: &CoordinatorRpcConnection,
    ttl: Duration,
    interval: Duration,
    label: &str,
) -> Result<RenewedSession, Status> {
    let nonce = rand::random_range(1..=u64::MAX);
    let client_id = rand::random();
    let mut last = Status::unavailable("not tried");
    for _ in 0..MAX_OPEN_ATTEMPTS {
        let request = v1::OpenSessionRequest {
            request: Some(v1::RequestId { client: client_id, serial: 1 }),
            ttl_ms: ttl.as_millis() as u64,
            renew_interval_ms: interval.as_millis() as u64,
            fence_budget_ms: 0,
            nonce,
            label: label.to_owned(),
        };
        let answer = calls.unary(method::OPEN_SESSION.path, request, REQUEST_TIMEOUT).await;
        match answer.map(Response::<v1::OpenSessionResponse>::into_inner) {
            Ok(opened) => {
                let (session, ttl_ms) = (opened.session, opened.ttl_ms);
                return Ok(RenewedSession { session, nonce, grant: 0, ttl_ms });
            }
            Err(status) if status.code() == tonic::Code::InvalidArgument => return Err(status),
            Err(status) => last = status,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err(last)
}

/// Opens `count` sessions concurrently, with a progress bar, and registers each with `renewer` to
/// keep it alive.
pub async fn open_sessions(
    context: &CommandContext,
    target: &BenchTarget,
    count: usize,
    ttl: Duration,
    interval: Duration,
    renewer: &BenchSessionRenewer,
) -> CliResult<Vec<RenewedSession>> {
    let bar = progress::count_bar(context.out, "sessions", count as u64);
    let opened = futures::stream::iter(0..count)
        .map(|at| {
            let calls = target.unary_channel(at);
            let bar = bar.clone();
            async move {
                let kept = open_session(&calls, ttl, interval, "bench").await?;
                renewer.add_session(kept);
                bar.inc(1);
                Ok::<_, Status>(kept)
            }
        })
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .try_collect::<Vec<_>>()
        .await;
    bar.finish_and_clear();
    opened.map_err(|status| error_from_status("open the sessions", "the cluster", &status))
}

/// Opens `count` sessions, and lets each session win its own election.
pub async fn create_lease_holders(
    context: &CommandContext,
    target: &BenchTarget,
    count: usize,
    renewer: &BenchSessionRenewer,
) -> CliResult<Vec<BenchLeaseHolder>> {
    let ttl = Duration::from_secs(60);
    let interval = Duration::from_secs(5);
    let kept = open_sessions(context, target, count, ttl, interval, renewer).await?;
    let run: u32 = rand::random();
    let won = futures::stream::iter(kept.into_iter().enumerate())
        .map(|(at, kept)| {
            let calls = target.unary_channel(at);
            let election = format!("bench/{run:08x}/{at}");
            async move {
                let client_id = rand::random();
                let request = v1::CampaignRequest {
                    request: Some(v1::RequestId { client: client_id, serial: 1 }),
                    election: election.clone(),
                    session: kept.session,
                    nonce: kept.nonce,
                    priority: 0,
                    locality: None,
                    value: bytes::Bytes::new(),
                };
                let answer = calls.unary(method::CAMPAIGN.path, request, REQUEST_TIMEOUT).await;
                let epoch = answer
                    .map(Response::<v1::CampaignResponse>::into_inner)?
                    .epoch
                    .ok_or_else(|| Status::internal("a new election was not granted"))?;
                // The renewer learns of the grant from its next acknowledgement and names it in the
                // following renewal, which satisfies the grant confirmation rule (C8).
                let RenewedSession { session, nonce, .. } = kept;
                Ok::<_, Status>(BenchLeaseHolder {
                    calls,
                    client_id,
                    serial: 1,
                    election,
                    session,
                    nonce,
                    epoch,
                })
            }
        })
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .try_collect::<Vec<_>>()
        .await;
    won.map_err(|status| error_from_status("win the elections", "the cluster", &status))
}

/// Closes the sessions and deletes the elections. Errors are ignored, because the benchmark has
/// already finished.
pub async fn clean_up(target: &BenchTarget, sessions: Vec<(u64, u64)>, elections: Vec<String>) {
    futures::stream::iter(sessions.into_iter().enumerate())
        .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |(at, (session, nonce))| {
            let calls = target.unary_channel(at);
            async move {
                let request = v1::CloseSessionRequest { request: None, session, nonce };
                let closed =
                    calls.unary(method::CLOSE_SESSION.path, request, REQUEST_TIMEOUT).await;
                let _: Result<Response<v1::CloseSessionResponse>, Status> = closed;
            }
        })
        .await;
    futures::stream::iter(elections.into_iter().enumerate())
        .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |(at, election)| async move {
            let request = v1::DeleteElectionRequest { request: None, election, expect: None };
            let _ =
                method::DELETE_ELECTION.call(target.unary_channel(at).channel(), &request).await;
        })
        .await;
}

/// Returns a filler value of `bytes` bytes, or a usage error if that exceeds the size limit for
/// values.
pub fn filler_value(bytes: usize) -> CliResult<bytes::Bytes> {
    if bytes > regent_core::limits::MAX_ELECTION_VALUE_BYTES {
        return Err(CliError::usage("--value-bytes is too large").with_cause_text(format!(
            "{bytes} bytes are above the limit of {}",
            regent_core::limits::MAX_ELECTION_VALUE_BYTES
        )));
    }
    Ok(bytes::Bytes::from(vec![b'x'; bytes]))
}
