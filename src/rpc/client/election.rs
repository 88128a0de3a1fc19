//! Client methods for elections and sessions, one for each RPC. A program that needs to hold a
//! lease should use [`super::lease`] instead.

use regent_core::command::{Expect, IdempotencyKey};
use regent_core::id::{ElectionName, Epoch, Locality, Nonce, SessionId};
use tonic::{Response, Status};

use super::watch::{ElectionEvents, Watch};
use super::{CallError, Client, Safety};
use crate::calls::CoordinatorRpcConnection;
use crate::convert::common::{
    self, Freshness, epoch_to_proto, freshness_to_proto, locality_to_proto, precondition_to_proto,
};
use crate::convert::election::ObserveScope;
use crate::method;
use crate::pb::v1;

/// Rejects the response of a coordinator that does not yet know the cluster incarnation in which
/// the session was opened. With a wrong incarnation, the session would never recognize a grant as
/// its own. The client then repeats the request, and a coordinator that has caught up returns the
/// same session.
fn require_incarnation(
    opened: Response<v1::OpenSessionResponse>,
) -> Result<Response<v1::OpenSessionResponse>, Status> {
    if opened.get_ref().stamp.is_none_or(|stamp| stamp.incarnation == 0) {
        return Err(Status::unavailable(
            "the coordinator has not caught up with the cluster yet, so it did not report the \
             cluster's generation (which changes with every restore)",
        ));
    }
    Ok(opened)
}

impl Client {
    /// Returns the state of an election. The response has no holder if the election has no leader,
    /// or if the coordinator cannot prove that the leader's lease is still valid, as the bounded
    /// staleness rule (C3) requires.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn leader(
        &self,
        election: &ElectionName,
        read: Freshness,
    ) -> Result<v1::LeaderResponse, CallError> {
        let (election, read) = (election.to_string(), freshness_to_proto(read));
        let request = v1::LeaderRequest { election, read };
        self.read(method::LEADER, &request).await
    }

    /// Returns all elections whose names begin with `prefix`, fetching every page. The response has
    /// the stamp (revision) of the first page, so no row is older than that stamp.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_elections(
        &self,
        prefix: &str,
        read: Freshness,
    ) -> Result<v1::ListElectionsResponse, CallError> {
        let (prefix, read, after) = (prefix.to_owned(), freshness_to_proto(read), String::new());
        self.list(method::LIST_ELECTIONS, v1::ListElectionsRequest { prefix, read, after }).await
    }

    /// Returns one page of [`Client::list_elections`]: the names that sort after `after`, in order.
    /// The response's `more` field is true if further pages exist.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn list_elections_after(
        &self,
        prefix: &str,
        after: &str,
        read: Freshness,
    ) -> Result<v1::ListElectionsResponse, CallError> {
        let (prefix, read, after) = (prefix.to_owned(), freshness_to_proto(read), after.to_owned());
        self.fetch_page(method::LIST_ELECTIONS, &v1::ListElectionsRequest { prefix, read, after })
            .await
    }

    /// Sets the preferred locality of an election's leader.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn put_election(
        &self,
        election: &ElectionName,
        preferred: &Locality,
        expect: Expect,
    ) -> Result<v1::PutElectionResponse, CallError> {
        let message = |request| v1::PutElectionRequest {
            request,
            election: election.to_string(),
            preferred: Some(locality_to_proto(preferred)),
            expect: precondition_to_proto(expect),
        };
        self.write(method::PUT_ELECTION, message).await
    }

    /// Removes an election. Refused while a session holds it or waits for it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn delete_election(
        &self,
        election: &ElectionName,
        expect: Expect,
    ) -> Result<v1::DeleteElectionResponse, CallError> {
        let (election, expect) = (election.to_string(), precondition_to_proto(expect));
        let message = |request| v1::DeleteElectionRequest { request, election, expect };
        self.write(method::DELETE_ELECTION, message).await
    }

    /// Returns a watch that delivers every change to the elections in `scope`.
    pub fn observe(&self, scope: ObserveScope, from: common::From) -> Watch<ElectionEvents> {
        Watch::new(self.clone(), ElectionEvents { scope }, from)
    }

    pub(super) async fn open_session(
        &self,
        open_request: &v1::OpenSessionRequest,
    ) -> Result<v1::OpenSessionResponse, CallError> {
        let (_slot, request) = self.reserve_request_id();
        let request = &v1::OpenSessionRequest { request, ..open_request.clone() };
        let open = |calls: CoordinatorRpcConnection, left| async move {
            require_incarnation(
                calls.unary(method::OPEN_SESSION.path, request.clone(), left).await?,
            )
        };
        self.retry(Safety::Write, open).await
    }

    pub(super) async fn close_session(
        &self,
        session: SessionId,
        nonce: Nonce,
    ) -> Result<v1::CloseSessionResponse, CallError> {
        let (session, nonce) = (session.0, nonce.0);
        let message = |request| v1::CloseSessionRequest { request, session, nonce };
        self.write(method::CLOSE_SESSION, message).await
    }

    /// Sends a campaign under the caller's request id, which orders it relative to the session's
    /// resignations (see [`super::candidacy`]).
    pub(super) async fn campaign(
        &self,
        id: IdempotencyKey,
        bid: &v1::CampaignRequest,
    ) -> Result<v1::CampaignResponse, CallError> {
        let id = Some(common::request_id_to_proto(id));
        let request = v1::CampaignRequest { request: id, ..bid.clone() };
        self.read(method::CAMPAIGN, &request).await
    }

    /// Sends a resignation under the caller's request id, which orders it relative to the session's
    /// campaigns (see [`super::candidacy`]).
    pub(super) async fn resign(
        &self,
        id: IdempotencyKey,
        election: &ElectionName,
        session: SessionId,
        nonce: Nonce,
        epoch: Option<Epoch>,
    ) -> Result<v1::ResignResponse, CallError> {
        let id = Some(common::request_id_to_proto(id));
        let (election, session, nonce) = (election.to_string(), session.0, nonce.0);
        let epoch = epoch.map(epoch_to_proto);
        let request = v1::ResignRequest { request: id, election, session, nonce, epoch };
        self.read(method::RESIGN, &request).await
    }

    pub(super) async fn proclaim(
        &self,
        election: &ElectionName,
        session: SessionId,
        epoch: Epoch,
        value: &[u8],
    ) -> Result<v1::ProclaimResponse, CallError> {
        let message = |request| v1::ProclaimRequest {
            request,
            election: election.to_string(),
            session: session.0,
            epoch: Some(epoch_to_proto(epoch)),
            value: bytes::Bytes::copy_from_slice(value),
        };
        self.write(method::PROCLAIM, message).await
    }
}
