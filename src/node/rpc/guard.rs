//! The checks that every handler runs first: authenticate the caller, check its permission, reserve
//! a request slot, and set the deadline.
//!
//! The identity comes only from the connection's certificate, never from the request. A refusal is
//! counted and written to the audit log, and [`super::calls`] logs it. A *binding* limits an
//! identity to certain services and elections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use regent_core::authz::{AccessRole, Permission, Principal, role_has_permission};
use regent_core::id::NodeId;
use regent_core::reply::Rejection;
use regent_core::state::bindings::AccessTarget;
use regent_rpc::convert::status::{self, rule};
use regent_rpc::tls::PeerIdentity;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use crate::cluster::admission::PeerStreamPermit;
use crate::context::NodeContext;
use crate::http::metrics::RefusalLabels;
use crate::raft_log::error_status::RETRY_AFTER;

/// Deadline of a request that specifies none.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// Upper limit for a request's deadline, and so for any wait for a quorum.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60);

/// Deadline of a call that arrived inside a multiplexed stream.
#[derive(Clone, Copy, Debug)]
pub struct CallDeadline(pub Instant);

/// The permission that the middleware expects the method to require. Debug builds compare it with
/// the handler's check.
#[derive(Clone, Copy, Debug)]
pub struct RequiredPermission(pub Permission);

/// The metadata and extensions of a request without its message type, so that the checks are
/// compiled once for all RPCs.
pub trait RequestHead {
    fn metadata(&self) -> &MetadataMap;
    fn extensions(&self) -> &Extensions;
}

impl<T> RequestHead for Request<T> {
    fn metadata(&self) -> &MetadataMap {
        self.metadata()
    }

    fn extensions(&self) -> &Extensions {
        self.extensions()
    }
}

/// An admitted caller and its deadline. It occupies a request slot until it is dropped.
#[derive(Debug)]
pub struct AdmittedCaller {
    /// The identity in the caller's certificate.
    pub principal: Principal,
    /// Deadline for the response.
    pub until: Instant,
    _slot: RequestSlot,
}

/// Counts and limits the requests in progress on one coordinator.
#[derive(Debug)]
pub struct InflightRequests {
    count: AtomicUsize,
    limit: usize,
}

/// The slot of one request, which is released on drop.
#[derive(Debug)]
struct RequestSlot(Arc<InflightRequests>);

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::AcqRel);
    }
}

impl InflightRequests {
    /// Creates a limit of `limit` concurrent requests.
    pub fn new(limit: usize) -> Self {
        Self { count: AtomicUsize::new(0), limit }
    }

    /// Returns the number of requests in progress.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    fn try_acquire(self: &Arc<Self>) -> Option<RequestSlot> {
        let before = self.count.fetch_add(1, Ordering::AcqRel);
        let place = RequestSlot(self.clone());
        (before < self.limit).then_some(place)
    }
}

impl NodeContext {
    /// Admits a request for `verb` on the service or election `resource`. An empty name means all of them.
    ///
    /// # Errors
    /// As [`Self::admit_request_by_role`], and PERMISSION_DENIED outside the caller's binding.
    pub fn admit_request(
        &self,
        request: &dyn RequestHead,
        verb: Permission,
        resource: &str,
    ) -> Result<AdmittedCaller, Status> {
        let caller = self.admit_request_by_role(request, verb, resource)?;
        // These writes must not wait for the state's lock, and `apply` checks the binding of each command.
        if let Some(resource) = AccessTarget::for_permission(verb, resource)
            .filter(|_| verb != Permission::ElectionsLead)
        {
            self.check_binding(&caller.principal, verb, resource)?;
        }
        Ok(caller)
    }

    /// Admits a request for one service, or with an empty name for a list. The handler filters that list.
    ///
    /// # Errors
    /// As [`Self::admit_request`].
    pub fn admit_list_request(
        &self,
        request: &dyn RequestHead,
        verb: Permission,
        name: &str,
    ) -> Result<AdmittedCaller, Status> {
        if name.is_empty() {
            self.admit_request_by_role(request, verb, name)
        } else {
            self.admit_request(request, verb, name)
        }
    }

    /// Admits a request that concerns all services. `label` names it in the record of a refusal.
    ///
    /// # Errors
    /// As [`Self::admit_request`].
    pub fn admit_cluster_wide_request(
        &self,
        request: &dyn RequestHead,
        verb: Permission,
        label: &str,
    ) -> Result<AdmittedCaller, Status> {
        let caller = self.admit_request_by_role(request, verb, label)?;
        self.check_binding(&caller.principal, verb, AccessTarget::All)?;
        Ok(caller)
    }

    /// Checks that the binding of `by` covers `resource`, and records a refusal if it does not.
    ///
    /// # Errors
    /// PERMISSION_DENIED.
    pub fn check_binding(
        &self,
        by: &Principal,
        verb: Permission,
        resource: AccessTarget<'_>,
    ) -> Result<(), Status> {
        let checked = self.state.read().access_scope(by).check(resource);
        let name = match resource {
            AccessTarget::All => "cluster",
            AccessTarget::Service(name) | AccessTarget::Election(name) => name,
        };
        checked.map_err(|why| self.refuse_outside_binding(by, verb, name, &why))
    }

    /// Records that a request was outside the caller's binding, and returns the error for the
    /// caller.
    pub fn refuse_outside_binding(
        &self,
        by: &Principal,
        verb: Permission,
        resource: &str,
        why: &Rejection,
    ) -> Status {
        self.refusals.record_refusal(&by.to_string(), verb, resource, "outside its binding");
        let labels = RefusalLabels { role: by.role.as_str(), verb: verb.as_str() };
        self.metrics.authz_refusals.get_or_create(&labels).inc();
        status::command_rejected(why)
    }

    /// Admits a request by the caller's role alone; the handler or `apply` must check the binding.
    /// `resource` describes the request in the audit record of a refusal.
    ///
    /// # Errors
    /// UNAUTHENTICATED without an identity and PERMISSION_DENIED without the permission (both
    /// audited), RESOURCE_EXHAUSTED if too many requests are in progress, and UNAVAILABLE if the
    /// coordinator is stopping or quarantined.
    pub fn admit_request_by_role(
        &self,
        request: &dyn RequestHead,
        verb: Permission,
        resource: &str,
    ) -> Result<AdmittedCaller, Status> {
        let principal = self.authorize(request, verb, resource)?;
        if self.is_stopping() {
            return Err(status::unavailable(
                rule::NOT_READY,
                "this coordinator is stopping",
                RETRY_AFTER,
            ));
        }
        // A quarantined coordinator's state may lack acknowledged writes, and no leader accepts its
        // proposals.
        if let Some(why) = self.admission.quarantine_reason() {
            let why = format!("this coordinator is quarantined: {why}");
            return Err(status::unavailable(rule::NOT_READY, why, RETRY_AFTER));
        }
        let place = self
            .inflight
            .try_acquire()
            .ok_or_else(|| status::overloaded("too many requests are in progress", RETRY_AFTER))?;
        let until = match request.extensions().get() {
            Some(CallDeadline(until)) => *until,
            None => Instant::now() + deadline(request.metadata()),
        };
        Ok(AdmittedCaller { principal, until, _slot: place })
    }

    /// Returns the caller's principal if its role permits `verb`.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED. The refusal is recorded in the audit log.
    pub fn authorize(
        &self,
        request: &dyn RequestHead,
        verb: Permission,
        resource: &str,
    ) -> Result<Principal, Status> {
        debug_assert!(
            request.extensions().get::<RequiredPermission>().is_none_or(|needs| needs.0 == verb),
            "internal error: the access check and the handler require different permissions: \
             {verb} for {resource:?}"
        );
        let Some(peer) = request.extensions().get::<PeerIdentity>() else {
            return Err(status::unauthenticated("no client certificate identifies the caller"));
        };
        let principal = match &peer.principal {
            Ok(principal) => principal,
            Err(problem) => {
                let by = if peer.spiffe.is_empty() { "(no identity)" } else { &peer.spiffe };
                self.refusals.record_refusal(by, verb, resource, &problem.to_string());
                return Err(status::unauthenticated(problem.to_string()));
            }
        };
        if !role_has_permission(principal.role, verb) {
            self.refusals.record_refusal(&principal.to_string(), verb, resource, "not allowed");
            let labels = RefusalLabels { role: principal.role.as_str(), verb: verb.as_str() };
            self.metrics.authz_refusals.get_or_create(&labels).inc();
            // Log here, because calls between coordinators bypass the middleware that logs
            // refusals.
            if verb == Permission::Internal {
                tracing::warn!(who = %principal, "refused a call that only coordinators may make");
            }
            return Err(status::permission_denied(format!("{principal} may not {verb}")));
        }
        Ok(principal.clone())
    }

    /// Checks that the caller is a coordinator whose disk has not been rolled back.
    ///
    /// # Errors
    /// UNAUTHENTICATED without an identity, PERMISSION_DENIED for a caller that is not a
    /// coordinator, and FAILED_PRECONDITION for a coordinator that [`crate::cluster::admission`] refuses.
    pub fn authorize_coordinator(
        &self,
        request: &dyn RequestHead,
    ) -> Result<PeerStreamPermit, Status> {
        let principal = self.authorize(request, Permission::Internal, "raft")?;
        let node = principal
            .name
            .parse()
            .ok()
            .filter(|_| principal.role == AccessRole::Node)
            .map(NodeId)
            .ok_or_else(|| {
                status::permission_denied(format!("{principal} does not contain a coordinator id"))
            })?;
        self.admission.admit_stream(node, request.metadata()).map_err(disk_rollback_status)
    }
}

/// Builds the error for a coordinator process that is not, or no longer, accepted under its id.
pub fn disk_rollback_status(why: String) -> Status {
    status::refused(
        "disk_went_back",
        why,
        "if the coordinator is being added right now, wait; otherwise add it again under a new id",
    )
}

/// Returns the caller's `grpc-timeout`, or the default, capped at [`MAX_DEADLINE`].
pub fn deadline(metadata: &MetadataMap) -> Duration {
    metadata
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok())
        .and_then(parse_grpc_timeout)
        .unwrap_or(DEFAULT_DEADLINE)
        .min(MAX_DEADLINE)
}

/// Reads a `grpc-timeout`: up to 8 digits and a unit.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.saturating_mul(3600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_read_as_grpc_writes_it_and_capped() {
        let read = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().expect("ascii"));
            deadline(&metadata)
        };
        assert_eq!(read("250m"), Duration::from_millis(250));
        assert_eq!(read("3S"), Duration::from_secs(3));
        assert_eq!(read("99999999H"), MAX_DEADLINE);
        for bad in ["", "5", "x", "123456789S", "-1S", "5é"] {
            let mut metadata = MetadataMap::new();
            if let Ok(value) = bad.parse() {
                metadata.insert("grpc-timeout", value);
            }
            assert_eq!(deadline(&metadata), DEFAULT_DEADLINE, "{bad:?}");
        }
    }

    #[test]
    fn no_more_requests_than_the_limit_are_let_in_and_places_come_back() {
        let inflight = Arc::new(InflightRequests::new(2));
        let one = inflight.try_acquire();
        let two = inflight.try_acquire();
        assert!(one.is_some() && two.is_some());
        assert!(inflight.try_acquire().is_none());
        drop(one);
        assert!(inflight.try_acquire().is_some());
    }
}
