//! Compares a coordinator's configured address, locality and label with its entry in the cluster
//! membership.
//!
//! Other coordinators use only the membership entry, which `members add` or the list of initial
//! members wrote. When a coordinator is added, its configuration fills the fields that the entry
//! leaves empty. A setting that contradicts the entry is refused, because it would silently have no
//! effect.

use regent_core::id;
use regent_raft::api::RaftMember;
use regent_rpc::convert::common::parse_locality;
use regent_rpc::pb::raft::Announced;
use regent_rpc::pb::v1::Locality;

use crate::config::NodeConfig;
use crate::context::NodeContext;

/// A setting in a coordinator's configuration that differs from its membership entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{field} is {configured:?} in the coordinator's configuration, but the cluster has recorded {recorded:?}"
)]
pub struct MemberConfigMismatch {
    /// Name of the setting.
    pub field: &'static str,
    /// The value in the coordinator's configuration.
    pub configured: String,
    /// The value in the cluster membership.
    pub recorded: String,
}

/// Builds the membership entry that `config` describes. Fields that it does not set are empty.
pub fn member_from_config(config: &NodeConfig) -> RaftMember {
    RaftMember {
        address: config.advertise.grpc.clone(),
        http_address: config.advertise.http.clone(),
        locality: config.locality.clone().into(),
        label: config.label.clone(),
    }
}

/// Converts a membership entry to its protobuf message.
pub fn member_to_proto(own: &RaftMember) -> Announced {
    Announced {
        address: own.address.clone(),
        http_address: own.http_address.clone(),
        region: own.locality.region.clone(),
        zone: own.locality.zone.clone(),
        host: own.locality.host.clone(),
        label: own.label.clone(),
    }
}

/// Converts the protobuf message to a membership entry.
///
/// # Errors
/// The locality is invalid.
pub fn member_from_proto(message: Announced) -> Result<RaftMember, String> {
    let Announced { address, http_address, region, zone, host, label } = message;
    let place = Some(Locality { region, zone, host });
    let place = parse_locality("locality", place).map_err(|bad| bad.to_string())?;
    Ok(RaftMember { address, http_address, locality: place, label })
}

/// Returns `known` with its empty fields filled from `own`.
///
/// # Errors
/// The first field in which the two contradict each other.
pub fn merge_member_fields(
    known: &RaftMember,
    own: &RaftMember,
) -> Result<RaftMember, MemberConfigMismatch> {
    let one = |field, known: &String, own: &String| match (known.is_empty(), own.is_empty()) {
        (true, _) => Ok(own.clone()),
        (_, true) => Ok(known.clone()),
        _ if known == own => Ok(known.clone()),
        _ => Err(MemberConfigMismatch { field, configured: own.clone(), recorded: known.clone() }),
    };
    Ok(RaftMember {
        address: one("advertise.grpc", &known.address, &own.address)?,
        http_address: one("advertise.http", &known.http_address, &own.http_address)?,
        locality: id::Locality {
            region: one("locality.region", &known.locality.region, &own.locality.region)?,
            zone: one("locality.zone", &known.locality.zone, &own.locality.zone)?,
            host: one("locality.host", &known.locality.host, &own.locality.host)?,
        },
        label: one("label", &known.label, &own.label)?,
    })
}

/// Returns the first setting in `own` that differs from the membership entry `known`. A field that
/// is empty in `known` counts too, because it is filled only when the coordinator is added.
pub fn first_mismatch(
    recorded: &RaftMember,
    configured: &RaftMember,
) -> Option<MemberConfigMismatch> {
    let merged = match merge_member_fields(recorded, configured) {
        Ok(merged) => merged,
        Err(contradiction) => return Some(contradiction),
    };
    let fields = |it: &RaftMember| {
        let id::Locality { region, zone, host } = it.locality.clone();
        [
            ("advertise.grpc", it.address.clone()),
            ("advertise.http", it.http_address.clone()),
            ("locality.region", region),
            ("locality.zone", zone),
            ("locality.host", host),
            ("label", it.label.clone()),
        ]
    };
    fields(&merged)
        .into_iter()
        .zip(fields(recorded))
        .find(|(configured, recorded)| configured != recorded)
        .map(|((field, configured), (_, recorded))| MemberConfigMismatch {
            field,
            configured,
            recorded,
        })
}

impl NodeContext {
    /// Describes how this coordinator's configuration differs from its membership entry. Returns
    /// `None` if they match, or if it is not a member yet.
    pub fn membership_mismatch(&self) -> Option<String> {
        let status = self.leadership.status();
        let (_, known, _) = status.members.iter().find(|(id, _, _)| *id == self.node)?;
        let found = first_mismatch(known, &member_from_config(&self.config))?;
        Some(format!(
            "{found}; remove the setting from the configuration, or add the coordinator again \
             with `regent members add`"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(zone: &str, label: &str) -> RaftMember {
        let locality = id::Locality { zone: zone.into(), ..id::Locality::default() };
        RaftMember { locality, label: label.into(), ..RaftMember::default() }
    }

    #[test]
    fn a_new_node_fills_what_was_left_empty_and_contradicts_nothing() {
        let known = member("d", "");
        assert_eq!(merge_member_fields(&known, &member("", "x")), Ok(member("d", "x")));
        assert_eq!(merge_member_fields(&known, &member("d", "")), Ok(known.clone()));
        let wrong = merge_member_fields(&known, &member("e", "")).expect_err("another zone");
        assert_eq!(
            (wrong.field, &*wrong.configured, &*wrong.recorded),
            ("locality.zone", "e", "d")
        );
    }

    #[test]
    fn what_a_member_is_configured_with_is_what_the_cluster_follows() {
        let known = member("d", "");
        for own in [member("", ""), member("d", "")] {
            assert_eq!(first_mismatch(&known, &own), None);
        }
        for (own, field) in [(member("e", ""), "locality.zone"), (member("d", "x"), "label")] {
            assert_eq!(first_mismatch(&known, &own).map(|it| it.field), Some(field));
        }
    }
}
