//! What commands are called in the audit chain, and the checks of plain fields they share.

use crate::command::{ClusterCommand, Command, Expect, Scope, ServiceCommand, SessionCommand};
use crate::id::{Locality, Revision};
use crate::limits::MAX_NAME_BYTES;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Rejection;

/// What an attempt was about.
pub(super) fn resource(command: &Command) -> String {
    match command {
        Command::Service(service, ServiceCommand::AssignPartition { partition, .. }) => {
            format!("{service}/{partition}")
        }
        Command::Cluster(ClusterCommand::RecordBoot { node, .. }) => format!("node {node}"),
        Command::Cluster(ClusterCommand::RecordAct { resource, .. }) => {
            clip(resource, MAX_NAME_BYTES).to_owned()
        }
        Command::Cluster(ClusterCommand::Bind { identity, .. }) => {
            clip(identity, MAX_NAME_BYTES).to_owned()
        }
        Command::Session(SessionCommand::Close { session, .. }) => format!("session {session}"),
        other => scope(&other.scope()),
    }
}

/// A scope for people.
pub(super) fn scope(scope: &Scope) -> String {
    match scope {
        Scope::Cluster => "cluster".to_owned(),
        Scope::Sessions => "sessions".to_owned(),
        Scope::Service(name) => name.to_string(),
        Scope::Election(name) => name.to_string(),
    }
}

/// `text`, cut at a character so that it has at most `most` bytes.
pub(crate) fn clip(text: &str, most: usize) -> &str {
    if text.len() <= most {
        return text;
    }
    let mut end = most;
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
pub(super) fn check_text(field: &str, text: &str, most: usize) -> Result<(), Rejection> {
    if text.len() <= most {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: field.to_owned(),
        problem: reason!(too_many_bytes, byte_count = text.len()),
        fix: reason!(fix_at_most, most),
    })
}

/// Each part of a locality is a short text.
pub(super) fn check_locality(field: &str, locality: &Locality) -> Result<(), Rejection> {
    let Locality { region, zone, host } = locality;
    for (part, text) in [("region", region), ("zone", zone), ("host", host)] {
        check_text(&format!("{field}.{part}"), text, MAX_NAME_BYTES)?;
    }
    Ok(())
}

/// Compare-and-set: whether the row, last changed at `found`, is as the command expects it.
pub(super) fn check_expect(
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
pub(super) fn clipped(reason: Reason, most: usize) -> Reason {
    let text = reason.recorded();
    if text.len() > most { clip(&text, most).into() } else { reason }
}

/// [`check_text`] for a reason, by its recorded sentence.
pub(super) fn check_reason(field: &str, reason: &Reason, most: usize) -> Result<(), Rejection> {
    check_text(field, &reason.recorded(), most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters_never_inside_one() {
        assert_eq!(clip("abc", 3), "abc");
        assert_eq!(clip("äöü", 3), "ä");
        assert_eq!(clip("äöü", 1), "");
    }
}
