//! Tests the last primary release rule (G5) against the audit log that the state machine writes.

use super::bench::*;
use crate::agent::release::{
    LastPrimaryCheck, RaftLogPosition, check_last_primary, no_grant_after,
};
use crate::command::{RoleCommand, StateCommand};
use crate::id::Incarnation;
use crate::limits::MAX_AUDIT_RECORDS_IN_MEMORY;
use crate::spec::ReplicationMode;

fn position(bench: &Bench) -> RaftLogPosition {
    RaftLogPosition { incarnation: bench.state.incarnation(), revision: bench.state.revision() }
}

fn check(bench: &Bench, first_step: RaftLogPosition) -> LastPrimaryCheck {
    let revision = no_grant_after(bench.state.recent_audit_log(), &service());
    check_last_primary(Some(first_step), Some(RaftLogPosition { revision, ..position(bench) }))
}

#[test]
pub(super) fn a_grant_after_the_first_step_is_noticed() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let first_step = position(&bench);
    bench.run(1_000);
    assert_eq!(check(&bench, first_step), LastPrimaryCheck::Confirmed);
    bench.switchover(Some("b"));
    bench.quiesce();
    assert_eq!(bench.holder(), "b");
    assert_eq!(check(&bench, first_step), LastPrimaryCheck::PossiblyReplaced);
    assert_eq!(check(&bench, position(&bench)), LastPrimaryCheck::Confirmed);
}

#[test]
fn discarded_audit_records_may_hide_a_grant() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    let first_step = position(&bench);
    for count in 0..=MAX_AUDIT_RECORDS_IN_MEMORY {
        let command = RoleCommand::SetPause { paused: count % 2 == 0, reason: "test".into() };
        bench.apply(StateCommand::Role(service(), command));
    }
    assert_eq!(check(&bench, first_step), LastPrimaryCheck::PossiblyReplaced);
    assert_eq!(check(&bench, position(&bench)), LastPrimaryCheck::Confirmed);
}

#[test]
fn neither_a_restored_log_nor_an_older_release_confirms_the_last_primary() {
    let bench = Bench::established(spec(ReplicationMode::Quorum));
    let now = position(&bench);
    let incarnation = Incarnation { id: now.incarnation.id ^ 1, ..now.incarnation };
    let before_restore = RaftLogPosition { incarnation, ..now };
    assert_eq!(check(&bench, before_restore), LastPrimaryCheck::PossiblyReplaced);
    assert_eq!(check_last_primary(None, Some(now)), LastPrimaryCheck::PossiblyReplaced);
    assert_eq!(check_last_primary(Some(now), None), LastPrimaryCheck::Unsupported);
}
