//! What commands are called in the audit chain, and the checks of plain fields they share.

use crate::command::{
    ClusterCommand, EntryScope, Expect, ServiceCommand, SessionCommand, StateCommand,
};
use crate::id::{Locality, Revision};
use crate::limits::MAX_NAME_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;

/// What an attempt was about.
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

/// A scope for people.
pub(super) fn scope_name(scope: &EntryScope) -> String {
    match scope {
        EntryScope::Cluster => "cluster".to_owned(),
        EntryScope::Sessions => "sessions".to_owned(),
        EntryScope::Service(name) => name.to_string(),
        EntryScope::Election(name) => name.to_string(),
    }
}

/// `text`, cut at a character so that it has at most `most` bytes.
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

/// A field that is wrong.
pub(super) fn invalid(
    field: &str,
    problem: impl Into<Reason>,
    fix: impl Into<Reason>,
) -> Rejection {
    Rejection::Invalid { field: field.to_owned(), problem: problem.into(), fix: fix.into() }
}

/// A row that is not there.
pub(super) fn not_found(what: &str, name: impl ToString) -> Rejection {
    Rejection::NotFound { what: what.to_owned(), name: name.to_string() }
}

/// Refuses text that is too long to be kept in every replica.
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

/// Each part of a locality is a short text.
pub(super) fn check_locality(field: &str, locality: &Locality) -> Result<(), Rejection> {
    let Locality { region, zone, host } = locality;
    for (part, text) in [("region", region), ("zone", zone), ("host", host)] {
        check_text_length(&format!("{field}.{part}"), text, MAX_NAME_BYTES)?;
    }
    Ok(())
}

/// Compare-and-set: whether the row, last changed at `found`, is as the command expects it.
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

/// A reason whose recorded sentence has more than `most` bytes is kept as the beginning of that sentence.
pub(super) fn truncate_reason(reason: Reason, max_bytes: usize) -> Reason {
    let text = reason.recorded();
    if text.len() > max_bytes { truncate_text(&text, max_bytes).into() } else { reason }
}

/// [`check_text`] for a reason, by its recorded sentence.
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
