//! Small functions that the command handlers share. They name a command's resource for the audit
//! log, build common rejections, and validate or truncate text fields.

use crate::command::{
    ClusterCommand, EntryScope, Expect, ServiceCommand, SessionCommand, StateCommand,
};
use crate::id::{Locality, Revision};
use crate::limits::MAX_NAME_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;

/// Returns the name of the resource that `command` affects, for the audit log.
pub(super) fn resource_name(command: &StateCommand) -> String {
    match command {
        StateCommand::Service(service, ServiceCommand::AssignPartition { partition, .. }) => {
            format!("{service}/{partition}")
        }
        StateCommand::Cluster(ClusterCommand::RecordBoot { node, .. }) => format!("node {node}"),
        StateCommand::Cluster(ClusterCommand::RecordAct { resource, .. }) => {
            truncate_text(resource, MAX_NAME_BYTES).to_owned()
        }
        StateCommand::Cluster(ClusterCommand::Bind { identity, .. }) => {
            truncate_text(identity, MAX_NAME_BYTES).to_owned()
        }
        StateCommand::Session(SessionCommand::Close { session, .. }) => {
            format!("session {session}")
        }
        other => scope_name(&other.scope()),
    }
}

/// Returns the display name of a command's scope, for the audit log.
pub(super) fn scope_name(scope: &EntryScope) -> String {
    match scope {
        EntryScope::Cluster => "cluster".to_owned(),
        EntryScope::Sessions => "sessions".to_owned(),
        EntryScope::Service(name) => name.to_string(),
        EntryScope::Election(name) => name.to_string(),
    }
}

/// Truncates `text` to at most `most` bytes, at a character boundary.
pub(crate) fn truncate_text(text: &str, max_bytes: usize) -> &str {
    if text.len() <= max_bytes {
        return text;
    }
    let mut end = max_bytes;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

/// Builds the rejection for an invalid field, with the problem and a suggested fix.
pub(super) fn invalid(
    field: &str,
    problem: impl Into<Reason>,
    fix: impl Into<Reason>,
) -> Rejection {
    Rejection::Invalid { field: field.to_owned(), problem: problem.into(), fix: fix.into() }
}

/// Builds the rejection for a resource that does not exist.
pub(super) fn not_found(what: &str, name: impl ToString) -> Rejection {
    Rejection::NotFound { what: what.to_owned(), name: name.to_string() }
}

/// Rejects text that is longer than `most` bytes, because every coordinator would have to store it.
pub(super) fn check_text_length(
    field: &str,
    text: &str,
    max_bytes: usize,
) -> Result<(), Rejection> {
    if text.len() <= max_bytes {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: field.to_owned(),
        problem: reason!(too_many_bytes, byte_count = text.len()),
        fix: reason!(fix_at_most, most = max_bytes),
    })
}

/// Rejects a locality whose region, zone or host name is too long.
pub(super) fn check_locality(field: &str, locality: &Locality) -> Result<(), Rejection> {
    let Locality { region, zone, host } = locality;
    for (part, text) in [("region", region), ("zone", zone), ("host", host)] {
        check_text_length(&format!("{field}.{part}"), text, MAX_NAME_BYTES)?;
    }
    Ok(())
}

/// Checks a command's compare-and-set condition. `found` is the revision of the row's last change,
/// or `None` if the row does not exist.
pub(super) fn check_expected_revision(
    what: &str,
    name: &str,
    found: Option<Revision>,
    expect: Expect,
) -> Result<(), Rejection> {
    let (what, name) = (what.to_owned(), name.to_owned());
    match (expect, found) {
        (Expect::Any, _) | (Expect::Absent, None) => Ok(()),
        (Expect::Absent, Some(revision)) => Err(Rejection::AlreadyExists { what, name, revision }),
        (Expect::Revision(_), None) => Err(Rejection::NotFound { what, name }),
        (Expect::Revision(expected), Some(found)) if expected == found => Ok(()),
        (Expect::Revision(expected), Some(found)) => {
            Err(Rejection::Conflict { what, name, expected, found })
        }
    }
}

/// Returns `reason` unchanged if its recorded sentence fits in `most` bytes, and otherwise the
/// truncated sentence as plain text.
pub(super) fn truncate_reason(reason: Reason, max_bytes: usize) -> Reason {
    let text = reason.recorded();
    if text.len() > max_bytes { truncate_text(&text, max_bytes).into() } else { reason }
}

/// Rejects a reason whose recorded sentence is longer than `most` bytes.
pub(super) fn check_reason_length(
    field: &str,
    reason: &Reason,
    max_bytes: usize,
) -> Result<(), Rejection> {
    check_text_length(field, &reason.recorded(), max_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters_never_inside_one() {
        assert_eq!(truncate_text("abc", 3), "abc");
        assert_eq!(truncate_text("äöü", 3), "ä");
        assert_eq!(truncate_text("äöü", 1), "");
    }
}
