//! Tests the agent state file, and the permission to accept writes that depends on it.

use super::*;

#[test]
fn a_shut_primary_runs_without_a_deadline_only_where_its_commits_wait_for_standbys() {
    let quorum = PrimaryWriteLimits::from_policy(&Policy::default_for(ReplicationMode::Quorum));
    assert!(may_run_locked_out(&quorum, true));
    assert!(!may_run_locked_out(&quorum, false), "a set that waits for nobody, or a fence");
    assert!(
        !may_run_locked_out(
            &PrimaryWriteLimits { mode: ReplicationMode::Lease, ..quorum.clone() },
            true
        ),
        "S1"
    );
    assert!(!may_run_locked_out(&PrimaryWriteLimits { holds: false, ..quorum }, true));
}

#[test]
fn an_attempt_whose_answer_was_lost_is_made_again_under_its_nonce() {
    let mut book = AgentState::default();
    assert_eq!(book.begin_start(Nonce(7)), Nonce(7));
    // The agent dies before it has noted the answer: the log may have accepted this very start.
    assert_eq!(book.begin_start(Nonce(8)), Nonce(7));
    book.record_start_accepted(Nonce(7), 1);
    assert_eq!(book.begin_start(Nonce(9)), Nonce(9), "a start that was accepted is over");
    assert_eq!((book.boot, book.starts), (1, 3));
}

#[test]
fn an_older_directive_is_refused_and_a_newer_one_releases_the_fence_promise() {
    let mut agent_state = instructed(5, 9, DesiredRole::Stop { fence: Revision(9) });
    let promise = FencePromise {
        fence: Revision(9),
        proof: FenceAckKind::Stopped,
        position: None,
        is_proven: true,
    };
    assert!(agent_state.record_fence_promise(promise.clone()));
    assert!(!agent_state.record_fence_promise(promise), "nothing new");
    let old = Directive {
        epoch: epoch(5),
        revision: Revision(8),
        order: DesiredRole::Lead { set: set() },
    };
    assert_eq!(
        agent_state.accept_directive(&old),
        DirectiveOutcome::Stale { current: agent_state.directive_number() }
    );
    assert!(agent_state.promise.is_some() && agent_state.latched);
    let next = Directive { epoch: epoch(12), revision: Revision(12), ..old };
    assert_eq!(agent_state.accept_directive(&next), DirectiveOutcome::New);
    assert!(agent_state.promise.is_none() && !agent_state.latched);
}

#[test]
fn a_certificate_counts_from_before_it_was_sent_under_its_set_and_never_after_a_fence() {
    let policy = PrimaryWriteLimits::from_policy(&Policy::default_for(ReplicationMode::Quorum));
    let mut right = WritePermission::default();
    let sent = ClockReading::at_us(1_000_000);
    right.record_quorum_confirmation(sent, Revision(5), false);
    let until = |right: &WritePermission, set, unprotected, now| {
        right.valid_until(&policy, Some(Revision(set)), unprotected, 250, ClockReading::at_us(now))
    };
    let lasts = ClockMargins::PRODUCTION.shortened_ttl(policy.ttl_ms).0 - 250_000;
    let end = ClockReading::at_us(1_000_000 + lasts);
    assert_eq!(until(&right, 5, false, 1_100_000), Some(end));
    assert_eq!(until(&right, 5, false, 1_000_000 + lasts), None);
    assert_eq!(until(&right, 6, false, 1_100_000), None);
    assert_eq!(until(&right, 5, true, 1_100_000), None);
    let lease = PrimaryWriteLimits::from_policy(&Policy::default_for(ReplicationMode::Lease));
    assert_eq!(right.valid_until(&lease, Some(Revision(5)), false, 250, sent), None);
    right.lease = Some(ClockReading::at_us(1_200_000));
    assert_eq!(until(&right, 6, true, 1_100_000), Some(ClockReading::at_us(1_200_000)));
    // Begun before the refusal was known, or after: it lasts no longer than the one before.
    right.lease = None;
    right.record_quorum_confirmation(ClockReading::at_us(1_500_000), Revision(5), true);
    assert_eq!(until(&right, 5, false, 1_600_000), Some(end));
}

#[test]
fn a_refusal_latches_over_restarts_until_a_renewal_of_the_same_grant_is_in_the_log() {
    let mut agent_state = lead();
    agent_state.latch_failsafe_off();
    let again = agent_state.directive.clone().unwrap();
    assert_eq!(
        (agent_state.accept_directive(&again), agent_state.latched),
        (DirectiveOutcome::Same, true)
    );
    assert!(!agent_state.allows_failsafe_mode());
    agent_state.record_renewal_committed();
    assert!(agent_state.allows_failsafe_mode(), "no fence was open there");
    let mut fenced = instructed(5, 9, DesiredRole::Stop { fence: Revision(9) });
    fenced.record_renewal_committed();
    assert!(fenced.latched, "a fence is over when it is told to lead again");
}

#[test]
fn no_certificate_holds_from_a_degraded_set_on_until_another_is_covered() {
    let set_of = |revision, members: &[&str]| {
        let k = u32::from(!members.is_empty());
        let members = members.iter().map(|text| name(text)).collect();
        SyncSet { epoch: epoch(5), revision: Revision(revision), members, k }
    };
    let mut agent_state = lead();
    assert!(agent_state.allows_failsafe_mode());
    let tell = |agent_state: &mut AgentState, at: u64, revision, members: &[&str]| {
        let order = DesiredRole::Lead { set: set_of(revision, members) };
        let directive = Directive { epoch: epoch(at), revision: Revision(revision), order };
        assert_eq!(agent_state.accept_directive(&directive), DirectiveOutcome::New);
    };
    tell(&mut agent_state, 5, 6, &[]);
    assert!(!agent_state.allows_failsafe_mode(), "commits wait for nobody");
    agent_state.record_sync_set_covered(Revision(6));
    tell(&mut agent_state, 5, 7, &["c"]);
    assert!(!agent_state.allows_failsafe_mode(), "the log still counts a lapse");
    agent_state.record_sync_set_covered(Revision(6));
    assert!(!agent_state.allows_failsafe_mode());
    agent_state.record_sync_set_covered(Revision(7));
    assert!(agent_state.allows_failsafe_mode());
    tell(&mut agent_state, 5, 8, &[]);
    tell(&mut agent_state, 9, 9, &["b"]);
    assert!(agent_state.allows_failsafe_mode(), "an epoch of its own");
}

#[test]
fn a_lease_of_an_earlier_grant_gives_no_right_under_a_later_one() {
    let mut agent_state = AgentState::default();
    assert!(!agent_state.is_lease_of_current_grant(Revision(9)), "nobody told it to lead");
    let order = DesiredRole::Lead { set: set() };
    agent_state.accept_directive(&Directive { epoch: epoch(7), revision: Revision(8), order });
    let held = [6, 7, 9].map(|mark| agent_state.is_lease_of_current_grant(Revision(mark)));
    assert_eq!(held, [false, true, true], "before the grant, by it, by a later start");
    let order = DesiredRole::Stop { fence: Revision(10) };
    agent_state.accept_directive(&Directive { epoch: epoch(7), revision: Revision(10), order });
    assert!(!agent_state.is_lease_of_current_grant(Revision(9)));
}
