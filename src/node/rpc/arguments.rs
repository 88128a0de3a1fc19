//! Validates the arguments that many requests share: the operator's reason, the override of a
//! change freeze, and a service filter.

use regent_core::id::ServiceName;
use regent_core::reason::Reason;
use regent_core::state::windows::ActiveFreeze;
use regent_rpc::convert::common::{parse_service_name, parse_text};
use regent_rpc::convert::{InvalidField, status};
use tonic::Status;

/// Validates the operator's reason for a change. It must not be empty, because it goes into the
/// audit log.
pub(super) fn parse_reason(given: &str) -> Result<Reason, Status> {
    let given = parse_text("reason", given)?;
    if given.trim().is_empty() {
        let fix = "give a reason; it is recorded in the audit log";
        return Err(InvalidField::new("reason", "it is empty or missing", fix).into());
    }
    Ok(given.into())
}

/// Checks a manual role change against a change freeze. Returns the reason to record, which
/// mentions the freeze if it is overridden, or refuses the change.
pub(super) fn check_freeze(
    freeze: Option<ActiveFreeze<'_>>,
    overrides: bool,
    reason: &str,
) -> Result<String, Status> {
    match freeze {
        None => Ok(reason.to_owned()),
        Some(ActiveFreeze(id, _)) if overrides => Ok(format!("{reason} (overriding freeze {id})")),
        Some(freeze) => Err(status::refused(
            "frozen",
            format!("{freeze} is in effect"),
            "add --override-freeze, or wait until the freeze ends (see `regent freeze list`)",
        )),
    }
}

/// Parses a service filter. An empty string gives `None`, which means all services.
pub(super) fn parse_service_filter(service: &str) -> Result<Option<ServiceName>, Status> {
    match service {
        "" => Ok(None),
        one => Ok(Some(parse_service_name("service", one)?)),
    }
}
