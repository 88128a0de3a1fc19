//! What every service's messages share: names, epochs, localities, conditions, stamps.

use regent_core::command::{Expect, IdempotencyKey};
use regent_core::id::{
    ClientId, ElectionName, Epoch, Incarnation, InstanceName, Locality, NameError, NodeId,
    PartitionName, Revision, Serial, ServiceName,
};
use regent_core::limits::{MAX_NAME_BYTES, MAX_TEXT_BYTES, MAX_VALUE_BYTES};

use super::InvalidField;
use crate::pb::v1;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Everything acknowledged before the call is seen.
    #[default]
    Linearizable,
    /// At most this many milliseconds old.
    MaxAgeMs(u64),
}

/// Where a watch goes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum From {
    /// With a snapshot of all that is there.
    #[default]
    Snapshot,
    /// After this revision of this incarnation.
    After(Incarnation, Revision),
}

/// Reads a name of any kind.
fn parse_name<T>(
    field: &str,
    text: &str,
    parse: impl FnOnce(&str) -> Result<T, NameError>,
) -> Result<T, InvalidField> {
    parse(text)
        .map_err(|problem| InvalidField::new(field, problem.to_string(), "choose a different name"))
}

/// A service's name.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn service_name(field: &str, text: &str) -> Result<ServiceName, InvalidField> {
    parse_name(field, text, ServiceName::parse)
}

/// An instance's name.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn instance_name(field: &str, text: &str) -> Result<InstanceName, InvalidField> {
    parse_name(field, text, InstanceName::parse)
}

/// An election's name.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn election_name(field: &str, text: &str) -> Result<ElectionName, InvalidField> {
    parse_name(field, text, ElectionName::parse)
}

/// A partition's name.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn partition_name(field: &str, text: &str) -> Result<PartitionName, InvalidField> {
    parse_name(field, text, PartitionName::parse)
}

/// Free text of people.
///
/// # Errors
/// [`Invalid`] when it is longer than [`MAX_TEXT_BYTES`] or holds control characters, which could
/// forge lines in a terminal or a log.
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
    // These two make a terminal show the rest of the line backwards. They are no error, because an agent's
    // report may quote them from a server.
    Ok(text.replace(['\u{202d}', '\u{202e}'], "\u{fffd}"))
}

/// A proclaimed value.
///
/// # Errors
/// [`Invalid`] when it is longer than [`MAX_VALUE_BYTES`].
pub fn parse_election_value(field: &str, bytes: &[u8]) -> Result<Vec<u8>, InvalidField> {
    if bytes.len() > MAX_VALUE_BYTES {
        let problem =
            format!("it is {} bytes long, and the maximum is {MAX_VALUE_BYTES}", bytes.len());
        return Err(InvalidField::new(field, problem, "publish a short value, such as an address"));
    }
    Ok(bytes.to_vec())
}

/// A number that must not be 0.
///
/// # Errors
/// [`Invalid`] names `field`.
pub fn require_positive(field: &str, number: u64) -> Result<u64, InvalidField> {
    if number == 0 {
        return Err(InvalidField::new(field, "it is 0 or not set", "set it"));
    }
    Ok(number)
}

/// A locality; not set means "not said".
///
/// # Errors
/// [`Invalid`] names the part that is too long or has a character that names may not have.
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

/// A locality for the wire.
pub fn locality_to_proto(locality: &Locality) -> v1::Locality {
    v1::Locality {
        region: locality.region.clone(),
        zone: locality.zone.clone(),
        host: locality.host.clone(),
    }
}

/// An epoch that must be given.
///
/// # Errors
/// [`Invalid`] names `field`.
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

/// An epoch of the wire.
pub fn epoch_from_proto(epoch: v1::Epoch) -> Epoch {
    Epoch { incarnation: epoch.incarnation, revision: Revision(epoch.revision) }
}

/// An epoch for the wire.
pub fn epoch_to_proto(epoch: Epoch) -> v1::Epoch {
    v1::Epoch { incarnation: epoch.incarnation, revision: epoch.revision.0 }
}

/// A condition; not set means any state will do.
///
/// # Errors
/// [`Invalid`] for `absent: false` and `revision: 0`, which could be meant either way.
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

/// A condition for the wire.
pub fn expect_to_proto(expect: Expect) -> Option<v1::Expect> {
    use v1::expect::Condition;
    let condition = match expect {
        Expect::Any => return None,
        Expect::Absent => Condition::Absent(true),
        Expect::Revision(revision) => Condition::Revision(revision.0),
    };
    Some(v1::Expect { condition: Some(condition) })
}

/// A request id; not set means the write is not deduplicated.
///
/// # Errors
/// [`Invalid`] when one half of it is 0.
pub fn parse_request_id(
    field: &str,
    id: Option<v1::RequestId>,
) -> Result<Option<IdempotencyKey>, InvalidField> {
    let Some(id) = id else { return Ok(None) };
    let client = require_positive(&format!("{field}.client"), id.client)?;
    let serial = require_positive(&format!("{field}.serial"), id.serial)?;
    Ok(Some(IdempotencyKey { client: ClientId(client), serial: Serial(serial) }))
}

/// A request id for the wire.
pub fn request_id_to_proto(request: IdempotencyKey) -> v1::RequestId {
    v1::RequestId { client: request.client.0, serial: request.serial.0 }
}

/// How fresh a read must be.
pub fn freshness_from_proto(read: Option<v1::Read>) -> Freshness {
    match read {
        None | Some(v1::Read { max_age_ms: 0 }) => Freshness::Linearizable,
        Some(v1::Read { max_age_ms }) => Freshness::MaxAgeMs(max_age_ms),
    }
}

/// A freshness for the wire.
pub fn freshness_to_proto(freshness: Freshness) -> Option<v1::Read> {
    match freshness {
        Freshness::Linearizable => None,
        Freshness::MaxAgeMs(max_age_ms) => Some(v1::Read { max_age_ms }),
    }
}

/// Where a watch goes on.
///
/// # Errors
/// [`Invalid`] for a revision without the incarnation it belongs to: after a restore the same
/// number is another history.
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

/// Where a watch goes on, for the wire.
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

/// Which state an answer was read from.
pub fn stamp_to_proto(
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
pub fn stamp_from_proto(stamp: &v1::Stamp) -> (Incarnation, Revision) {
    let incarnation = Incarnation { counter: stamp.incarnation, id: stamp.incarnation_id };
    (incarnation, Revision(stamp.revision))
}
