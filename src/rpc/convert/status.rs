//! Builds and parses the gRPC status of a refused call.
//!
//! The status details are an encoded `regent.v1.Refused`, so that a client can follow a redirect to
//! the Raft leader, and an operator sees the rule's name and a hint. [`super::standard_errors`]
//! re-encodes them for clients in other languages.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use regent_core::id::NodeId;
use regent_core::reason::Reason;
use regent_core::reply::{Rejection, RejectionKind, RoleChangeRule};
use regent_core::state::bindings::BINDING_REJECTION_FIELD;
use tonic::{Code, Status};

use super::reason::{reason_from_proto, unrendered_reason_to_proto};
use super::standard_errors;
use crate::pb::v1;

/// Names of the refusal rules that are defined outside the core's state machine.
pub mod rule {
    /// This coordinator is not the Raft leader. The details contain the leader's address, if known.
    pub const NOT_LEADER: &str = "not_leader";
    /// Too many requests are in progress. Try again later.
    pub const OVERLOADED: &str = "overloaded";
    /// The disk is full or failing.
    pub const STORAGE: &str = "storage";
    /// The request timed out, but may still take effect.
    pub const OUTCOME_UNKNOWN: &str = "outcome_unknown";
    /// The caller lacks the required permission.
    pub const NOT_ALLOWED: &str = "not_allowed";
    /// The caller's TLS certificate contains no principal.
    pub const NO_IDENTITY: &str = "no_identity";
    /// A watch tried to resume at a revision that was compacted or belongs to another cluster
    /// incarnation.
    pub const COMPACTED: &str = "compacted";
    /// A watcher fell behind and was disconnected. It may resume where it stopped.
    pub const SLOW_WATCHER: &str = "slow_watcher";
    /// This coordinator is shutting down or not ready yet.
    pub const NOT_READY: &str = "not_ready";
    /// The call needs an answer from an agent, and none has answered.
    pub const AGENT_UNREACHABLE: &str = "agent_unreachable";
}

/// The details of a refused call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Refused {
    /// Name of the rule: [`Rejection::violated_rule_name`] or one of [`rule`].
    pub rule: String,
    /// The Raft leader, if the responding coordinator knows it.
    pub leader: Option<Leader>,
    /// How long to wait before retrying, or `None` if there is no recommendation.
    pub retry_after: Option<Duration>,
    /// The invalid field, or empty if the refusal does not concern a field.
    pub field: String,
    /// Advice on how to resolve the refusal.
    pub hint: String,
    /// The refusal as a code with fields; `None` if the replicated state has not seen the call.
    pub reason: Option<Reason>,
}

/// The Raft leader, as known to another coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    /// The leader's `host:port`.
    pub address: String,
}

impl Refused {
    /// Creates a refusal by `rule` with no further details.
    pub fn of(rule: &str) -> Self {
        Self { rule: rule.to_owned(), ..Self::default() }
    }

    /// Builds a gRPC status that has this refusal as its details.
    pub fn into_status(self, code: Code, message: impl Into<String>) -> Status {
        Status::with_details(code, message, Bytes::from(self.into_message().encode_to_vec()))
    }

    pub(super) fn into_message(self) -> v1::Refused {
        let (leader_node, leader_address) =
            self.leader.map_or((0, String::new()), |l| (l.node.0, l.address));
        let retry_after_ms = self
            .retry_after
            .map_or(0, |after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX).max(1));
        v1::Refused {
            rule: self.rule,
            leader_node,
            leader_address,
            retry_after_ms,
            field: self.field,
            hint: self.hint,
            reason: self.reason.as_ref().map(unrendered_reason_to_proto),
        }
    }

    /// Parses the details of a status. Returns `None` if they do not come from Regent.
    pub fn from_status(status: &Status) -> Option<Self> {
        if status.details().is_empty() {
            return None;
        }
        // The two encodings cannot be confused, because the first field of `google.rpc.Status` is a
        // number and that of `Refused` is a string.
        let details = v1::Refused::decode(status.details()).ok();
        let details = details.or_else(|| standard_errors::refused_from_proto(status.details()))?;
        if details.rule.is_empty() {
            return None;
        }
        let leader = (!details.leader_address.is_empty()).then_some(Leader {
            node: NodeId(details.leader_node),
            address: details.leader_address,
        });
        let retry_after =
            (details.retry_after_ms > 0).then(|| Duration::from_millis(details.retry_after_ms));
        Some(Self {
            rule: details.rule,
            leader,
            retry_after,
            field: details.field,
            hint: details.hint,
            reason: details.reason.map(reason_from_proto),
        })
    }
}

const SEE_STATUS_HINT: &str =
    "`regent status SERVICE` shows what the role change waits for, and the next step";

/// The status of a command that the core rejected.
pub fn command_rejected(rejection: &Rejection) -> Status {
    let code = match rejection.kind() {
        _ if matches!(rejection, Rejection::Invalid { field, .. } if field == BINDING_REJECTION_FIELD) =>
        {
            return not_bound(rejection);
        }
        RejectionKind::Conflict => Code::Aborted,
        RejectionKind::NotFound => Code::NotFound,
        RejectionKind::Refused => Code::FailedPrecondition,
        RejectionKind::Invalid => Code::InvalidArgument,
        RejectionKind::Quota => Code::ResourceExhausted,
    };
    let (field, hint) = match rejection {
        Rejection::Invalid { field, fix, .. } => (field.clone(), fix.to_string()),
        Rejection::TtlTooShort { least_ms, .. } => {
            ("ttl_ms".to_owned(), format!("request at least {least_ms} ms"))
        }
        Rejection::Conflict { .. } => (
            String::new(),
            "read the current state again, and retry if the change still applies".to_owned(),
        ),
        Rejection::SessionGone { .. } | Rejection::NonceStale { .. } => {
            (String::new(), "open a new session".to_owned())
        }
        Rejection::Quarantined { service, .. } => (
            String::new(),
            format!(
                "check `regent services show {service}` and fix the cause, then run `regent \
                 services unquarantine`"
            ),
        ),
        // `status` suggests only a command that the open role change accepts.
        Rejection::RoleRule { rule: RoleChangeRule::FenceOpen, .. } => {
            (String::new(), SEE_STATUS_HINT.to_owned())
        }
        Rejection::RoleRule { rule: RoleChangeRule::TooLate, why }
            if matches!(why.code(), Some("primary_has_ended" | "primary_has_lapsed")) =>
        {
            (String::new(), SEE_STATUS_HINT.to_owned())
        }
        _ => (String::new(), String::new()),
    };
    Refused {
        field,
        hint,
        reason: Some(rejection.reason()),
        ..Refused::of(rejection.violated_rule_name())
    }
    .into_status(code, rejection.to_string())
}

/// Returns PERMISSION_DENIED for a caller whose role has the permission, but whose binding excludes
/// the resource.
fn not_bound(rejection: &Rejection) -> Status {
    let (why, hint) = match rejection {
        Rejection::Invalid { problem, fix, .. } => (problem.clone(), fix.to_string()),
        other => (other.reason(), String::new()),
    };
    let message = why.to_string();
    Refused { hint, reason: Some(why), ..Refused::of(rule::NOT_ALLOWED) }
        .into_status(Code::PermissionDenied, message)
}

/// Returns UNAVAILABLE because this coordinator is not the Raft leader, with a redirect to `leader`
/// if it is known.
pub fn not_leader(leader: Option<Leader>, retry_after: Duration) -> Status {
    let message = match &leader {
        Some(leader) => {
            format!("this coordinator is not the leader; coordinator {} is", leader.node)
        }
        None => "there is no leader at the moment".to_owned(),
    };
    // If the leader is known, the client can retry there without waiting.
    let retry_after = leader.is_none().then_some(retry_after);
    Refused { leader, retry_after, ..Refused::of(rule::NOT_LEADER) }
        .into_status(Code::Unavailable, message)
}

/// Returns UNAVAILABLE: the request was not executed, and may be retried on any coordinator.
pub fn unavailable(rule: &str, message: impl Into<String>, retry_after: Duration) -> Status {
    Refused { retry_after: Some(retry_after), ..Refused::of(rule) }
        .into_status(Code::Unavailable, message)
}

/// Returns DEADLINE_EXCEEDED: the request timed out, but may still take effect.
pub fn outcome_unknown(message: impl Into<String>) -> Status {
    Refused::of(rule::OUTCOME_UNKNOWN).into_status(Code::DeadlineExceeded, message)
}

/// Returns RESOURCE_EXHAUSTED with a retry delay, because too many requests are in progress.
pub fn overloaded(message: impl Into<String>, retry_after: Duration) -> Status {
    Refused { retry_after: Some(retry_after), ..Refused::of(rule::OVERLOADED) }
        .into_status(Code::ResourceExhausted, message)
}

/// Returns RESOURCE_EXHAUSTED for a limit that waiting alone will not lift.
pub fn quota_exceeded(rule: &str, message: impl Into<String>) -> Status {
    Refused::of(rule).into_status(Code::ResourceExhausted, message)
}

/// Returns FAILED_PRECONDITION for a request that `rule` forbids.
pub fn refused(rule: &str, message: impl Into<String>, hint: impl Into<String>) -> Status {
    Refused { hint: hint.into(), ..Refused::of(rule) }
        .into_status(Code::FailedPrecondition, message)
}

/// Returns OUT_OF_RANGE: the watch cannot resume at its position, and must restart with a snapshot.
pub fn watch_position_compacted(message: impl Into<String>) -> Status {
    Refused { hint: "restart the watch from revision 0".to_owned(), ..Refused::of(rule::COMPACTED) }
        .into_status(Code::OutOfRange, message)
}

/// Returns PERMISSION_DENIED for a caller that lacks the required permission.
pub fn permission_denied(message: impl Into<String>) -> Status {
    Refused::of(rule::NOT_ALLOWED).into_status(Code::PermissionDenied, message)
}

/// Returns UNAUTHENTICATED for a TLS certificate that contains no principal.
pub fn unauthenticated(message: impl Into<String>) -> Status {
    Refused::of(rule::NO_IDENTITY).into_status(Code::Unauthenticated, message)
}

/// Returns NOT_FOUND for the resource of kind `what` called `name`.
pub fn not_found(what: &str, name: &str) -> Status {
    let rejection = Rejection::NotFound { what: what.to_owned(), name: name.to_owned() };
    command_rejected(&rejection)
}
