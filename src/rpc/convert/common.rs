//! Conversions that all RPC services share: names, epochs, localities, preconditions and stamps
//! (the revision at which a response was read).

use regent_core::command::{Expect, IdempotencyKey};
use regent_core::id::{
    ClientId, ElectionName, Epoch, Incarnation, InstanceName, Locality, NameError, NodeId,
    PartitionName, Revision, Serial, ServiceName,
};
use regent_core::limits::{MAX_ELECTION_VALUE_BYTES, MAX_NAME_BYTES, MAX_TEXT_BYTES};

use super::InvalidField;
use crate::pb::v1;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// The read sees every write that was acknowledged before the call.
    #[default]
    Linearizable,
    /// The data may be at most this many milliseconds old.
    MaxAgeMs(u64),
}

/// The position from which a watch starts or resumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum From {
    /// Start with a snapshot of all current rows.
    #[default]
    Snapshot,
    /// Resume after this revision of this cluster incarnation.
    After(Incarnation, Revision),
}

/// Parses a name with `parse`, and attributes any error to `field`.
fn parse_name<T>(
    field: &str,
    text: &str,
    parse: impl FnOnce(&str) -> Result<T, NameError>,
) -> Result<T, InvalidField> {
    parse(text)
        .map_err(|problem| InvalidField::new(field, problem.to_string(), "choose a different name"))
}

/// Parses a service name.
///
/// # Errors
/// [`InvalidField`] if the name is malformed.
pub fn parse_service_name(field: &str, text: &str) -> Result<ServiceName, InvalidField> {
    parse_name(field, text, ServiceName::parse)
}

/// Parses an instance name.
///
/// # Errors
/// [`InvalidField`] if the name is malformed.
pub fn parse_instance_name(field: &str, text: &str) -> Result<InstanceName, InvalidField> {
    parse_name(field, text, InstanceName::parse)
}

/// Parses an election name.
///
/// # Errors
/// [`InvalidField`] if the name is malformed.
pub fn parse_election_name(field: &str, text: &str) -> Result<ElectionName, InvalidField> {
    parse_name(field, text, ElectionName::parse)
}

/// Parses a partition name.
///
/// # Errors
/// [`InvalidField`] if the name is malformed.
pub fn parse_partition_name(field: &str, text: &str) -> Result<PartitionName, InvalidField> {
    parse_name(field, text, PartitionName::parse)
}

/// Validates free-form text, such as an operator's reason.
///
/// # Errors
/// [`InvalidField`] if it is longer than [`MAX_TEXT_BYTES`] or contains control characters, which
/// could forge lines in a terminal or a log.
pub fn parse_text(field: &str, text: &str) -> Result<String, InvalidField> {
    if text.len() > MAX_TEXT_BYTES {
        let problem =
            format!("it is {} bytes long, and the maximum is {MAX_TEXT_BYTES}", text.len());
        return Err(InvalidField::new(field, problem, "shorten it"));
    }
    if let Some(c) = text.chars().find(|c| c.is_control() && *c != '\n' && *c != '\t') {
        let problem = format!("it contains the control character {c:?}");
        return Err(InvalidField::new(field, problem, "remove it"));
    }
    // These Unicode direction overrides can make a terminal show the rest of the line backwards.
    // They are replaced instead of refused, because an agent's report may quote them from a server.
    Ok(text.replace(['\u{202d}', '\u{202e}'], "\u{fffd}"))
}

/// Validates the value that an election's leader publishes.
///
/// # Errors
/// [`InvalidField`] if it is longer than [`MAX_ELECTION_VALUE_BYTES`].
pub fn parse_election_value(field: &str, bytes: &[u8]) -> Result<Vec<u8>, InvalidField> {
    if bytes.len() > MAX_ELECTION_VALUE_BYTES {
        let problem = format!(
            "it is {} bytes long, and the maximum is {MAX_ELECTION_VALUE_BYTES}",
            bytes.len()
        );
        return Err(InvalidField::new(field, problem, "publish a short value, such as an address"));
    }
    Ok(bytes.to_vec())
}

/// Checks that a number is set.
///
/// # Errors
/// [`InvalidField`] if the number is 0.
pub fn require_positive(field: &str, number: u64) -> Result<u64, InvalidField> {
    if number == 0 {
        return Err(InvalidField::new(field, "it is 0 or not set", "set it"));
    }
    Ok(number)
}

/// Parses a locality. A missing message yields an empty locality.
///
/// # Errors
/// [`InvalidField`] identifies the part that is too long or contains a forbidden character.
pub fn parse_locality(
    field: &str,
    locality: Option<v1::Locality>,
) -> Result<Locality, InvalidField> {
    let Some(v1::Locality { region, zone, host }) = locality else {
        return Ok(Locality::default());
    };
    for (part, text) in [("region", &region), ("zone", &zone), ("host", &host)] {
        let at = || format!("{field}.{part}");
        if text.len() > MAX_NAME_BYTES {
            let problem =
                format!("it is {} bytes long, and the maximum is {MAX_NAME_BYTES}", text.len());
            return Err(InvalidField::new(at(), problem, "shorten it"));
        }
        if let Some(c) = text.chars().find(|c| c.is_control() || *c == '/') {
            return Err(InvalidField::new(
                at(),
                format!("it contains the character {c:?}"),
                "remove it",
            ));
        }
    }
    Ok(Locality { region, zone, host })
}

pub fn locality_to_proto(locality: &Locality) -> v1::Locality {
    v1::Locality {
        region: locality.region.clone(),
        zone: locality.zone.clone(),
        host: locality.host.clone(),
    }
}

/// Parses a mandatory epoch.
///
/// # Errors
/// [`InvalidField`] if the epoch is not set.
pub fn require_epoch(field: &str, epoch: Option<v1::Epoch>) -> Result<Epoch, InvalidField> {
    match epoch {
        Some(epoch) => Ok(epoch_from_proto(epoch)),
        None => Err(InvalidField::new(
            field,
            "it is not set",
            "specify the epoch of the lease that you hold",
        )),
    }
}

pub fn epoch_from_proto(epoch: v1::Epoch) -> Epoch {
    Epoch { incarnation: epoch.incarnation, revision: Revision(epoch.revision) }
}

pub fn epoch_to_proto(epoch: Epoch) -> v1::Epoch {
    v1::Epoch { incarnation: epoch.incarnation, revision: epoch.revision.0 }
}

/// Parses the precondition of a write. If none is set, any state is accepted.
///
/// # Errors
/// [`InvalidField`] for `absent: false` and `revision: 0`, which are ambiguous.
pub fn parse_precondition(field: &str, expect: Option<v1::Expect>) -> Result<Expect, InvalidField> {
    use v1::expect::Condition;
    match expect.and_then(|e| e.condition) {
        None => Ok(Expect::Any),
        Some(Condition::Absent(true)) => Ok(Expect::Absent),
        Some(Condition::Absent(false)) => Err(InvalidField::new(
            format!("{field}.absent"),
            "false is not a valid condition",
            "set it to true, or leave the condition out",
        )),
        Some(Condition::Revision(0)) => Err(InvalidField::new(
            format!("{field}.revision"),
            "0 is not a valid revision",
            "to require that the row does not exist, use the condition `absent`",
        )),
        Some(Condition::Revision(revision)) => Ok(Expect::Revision(Revision(revision))),
    }
}

pub fn precondition_to_proto(expect: Expect) -> Option<v1::Expect> {
    use v1::expect::Condition;
    let condition = match expect {
        Expect::Any => return None,
        Expect::Absent => Condition::Absent(true),
        Expect::Revision(revision) => Condition::Revision(revision.0),
    };
    Some(v1::Expect { condition: Some(condition) })
}

/// Parses a request id. A write without one is not deduplicated.
///
/// # Errors
/// [`InvalidField`] if the client id or the serial number is 0.
pub fn parse_request_id(
    field: &str,
    id: Option<v1::RequestId>,
) -> Result<Option<IdempotencyKey>, InvalidField> {
    let Some(id) = id else { return Ok(None) };
    let client = require_positive(&format!("{field}.client"), id.client)?;
    let serial = require_positive(&format!("{field}.serial"), id.serial)?;
    Ok(Some(IdempotencyKey { client: ClientId(client), serial: Serial(serial) }))
}

pub fn request_id_to_proto(request: IdempotencyKey) -> v1::RequestId {
    v1::RequestId { client: request.client.0, serial: request.serial.0 }
}

/// Parses the freshness that a read requires. The default is linearizable.
pub fn freshness_from_proto(read: Option<v1::Read>) -> Freshness {
    match read {
        None | Some(v1::Read { max_age_ms: 0 }) => Freshness::Linearizable,
        Some(v1::Read { max_age_ms }) => Freshness::MaxAgeMs(max_age_ms),
    }
}

pub fn freshness_to_proto(freshness: Freshness) -> Option<v1::Read> {
    match freshness {
        Freshness::Linearizable => None,
        Freshness::MaxAgeMs(max_age_ms) => Some(v1::Read { max_age_ms }),
    }
}

/// Parses the position from which a watch starts.
///
/// # Errors
/// [`InvalidField`] for a revision without its cluster incarnation, because after a restore the
/// same revision refers to a different history.
pub fn parse_watch_start(field: &str, from: Option<v1::WatchFrom>) -> Result<From, InvalidField> {
    match from {
        None | Some(v1::WatchFrom { revision: 0, .. }) => Ok(From::Snapshot),
        Some(v1::WatchFrom { incarnation: 0, .. }) => Err(InvalidField::new(
            format!("{field}.incarnation"),
            "a revision is given without its incarnation (the number of the cluster's history, \
             which changes with every restore)",
            "pass both values as you received them in the stamp of the last watch message",
        )),
        Some(from) => Ok(From::After(
            Incarnation { counter: from.incarnation, id: from.incarnation_id },
            Revision(from.revision),
        )),
    }
}

pub fn watch_start_to_proto(from: From) -> Option<v1::WatchFrom> {
    match from {
        From::Snapshot => None,
        From::After(incarnation, revision) => Some(v1::WatchFrom {
            revision: revision.0,
            incarnation: incarnation.counter,
            incarnation_id: incarnation.id,
        }),
    }
}

/// Builds the stamp of a response, which identifies the revision that was read, the coordinator
/// that served it, and the age of the data.
pub fn response_stamp_to_proto(
    incarnation: Incarnation,
    revision: Revision,
    node: NodeId,
    age_ms: u64,
) -> v1::Stamp {
    v1::Stamp {
        incarnation: incarnation.counter,
        incarnation_id: incarnation.id,
        revision: revision.0,
        node: node.0,
        age_ms,
    }
}

/// The incarnation and revision of a stamp.
pub fn response_stamp_from_proto(stamp: &v1::Stamp) -> (Incarnation, Revision) {
    let incarnation = Incarnation { counter: stamp.incarnation, id: stamp.incarnation_id };
    (incarnation, Revision(stamp.revision))
}
