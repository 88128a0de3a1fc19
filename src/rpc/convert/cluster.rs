//! Converts and validates the messages about the coordinator cluster itself: Raft timing and
//! membership.

use regent_core::id::{Locality, NodeId};
use regent_core::timing::RaftTimingProfile;

use super::InvalidField;
use super::common::{parse_locality, parse_text, require_positive};
use crate::pb::v1;

pub fn raft_timing_to_proto(timing: &RaftTimingProfile) -> v1::Timing {
    v1::Timing {
        heartbeat_ms: timing.heartbeat_ms,
        election_min_ms: timing.election_min_ms,
        election_max_ms: timing.election_max_ms,
        commit_tick_ms: timing.commit_tick_ms,
        round_ms: timing.round_ms,
        dial_ms: timing.dial_ms,
    }
}

/// Parses the Raft timing settings.
///
/// # Errors
/// [`InvalidField`] if the values are inconsistent, or one exceeds a day.
pub fn raft_timing_from_proto(timing: v1::Timing) -> Result<RaftTimingProfile, InvalidField> {
    let timing = RaftTimingProfile {
        heartbeat_ms: timing.heartbeat_ms,
        election_min_ms: timing.election_min_ms,
        election_max_ms: timing.election_max_ms,
        commit_tick_ms: timing.commit_tick_ms,
        round_ms: timing.round_ms,
        dial_ms: timing.dial_ms,
    };
    // `check` multiplies by 3; a day is far above anything sensible and far below an overflow.
    let largest = 86_400_000;
    for (field, ms) in [
        ("heartbeat_ms", timing.heartbeat_ms),
        ("election_min_ms", timing.election_min_ms),
        ("election_max_ms", timing.election_max_ms),
        ("commit_tick_ms", timing.commit_tick_ms),
        ("round_ms", timing.round_ms),
        ("dial_ms", timing.dial_ms),
    ] {
        if ms > largest {
            return Err(InvalidField::new(
                field,
                format!("{ms} ms is more than a day"),
                "lower it",
            ));
        }
    }
    timing
        .check()
        .map_err(|e| InvalidField::new(e.field, e.problem.to_string(), e.fix.to_string()))?;
    Ok(timing)
}

/// A coordinator to add to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMember {
    /// `host:port` of the coordinator's gRPC listener.
    pub address: String,
    /// `host:port` of the coordinator's HTTP listener.
    pub http_address: String,
    pub locality: Locality,
    /// A human-readable description.
    pub label: String,
}

/// Parses a request to add a coordinator.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_new_member(request: &v1::AddMemberRequest) -> Result<NewMember, InvalidField> {
    Ok(NewMember {
        address: parse_address("address", &request.address)?,
        http_address: match request.http_address.as_str() {
            "" => String::new(),
            http => parse_address("http_address", http)?,
        },
        locality: parse_locality("locality", request.locality.clone())?,
        label: parse_text("label", &request.label)?,
    })
}

/// Parses a coordinator's id.
///
/// # Errors
/// [`InvalidField`] if the id is 0.
pub fn parse_node_id(field: &str, id: u64) -> Result<NodeId, InvalidField> {
    require_positive(field, id).map(NodeId)
}

/// Validates an address of the form `host:port`.
///
/// # Errors
/// [`InvalidField`] if the host or the port is missing or malformed.
pub fn parse_address(field: &str, address: &str) -> Result<String, InvalidField> {
    let fix = "use <host>:<port>";
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(InvalidField::new(field, format!("{address:?} has no port"), fix));
    };
    let host_ok = !host.is_empty()
        && host.len() <= 255
        && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c));
    if !host_ok {
        return Err(InvalidField::new(field, format!("{host:?} is not a valid host"), fix));
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok(address.to_owned()),
        _ => Err(InvalidField::new(field, format!("{port:?} is not a valid port"), fix)),
    }
}
