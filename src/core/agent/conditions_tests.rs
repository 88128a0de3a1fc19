//! Tests which instance condition, such as a full or stalled disk, the agent derives from each
//! combination of observations.

use super::*;
use ConditionKind::*;

fn at(ms: u64) -> ClockReading {
    ClockReading::at_us(ms * 1_000)
}

fn held(conditions: &InstanceConditions, now: u64) -> Vec<(ConditionKind, u64)> {
    conditions.list(at(now)).into_iter().map(|it| (it.kind, it.since_ms)).collect()
}

#[test]
fn a_condition_keeps_its_beginning_while_its_sentence_changes() {
    let mut conditions = InstanceConditions::default();
    let kind = CommitsWait;
    assert!(conditions.set(kind, Some("for pg2".into()), at(10)));
    assert!(!conditions.set(kind, Some("for pg3".into()), at(20)));
    let listed = conditions.list(at(30));
    assert_eq!(listed, [InstanceCondition::new(kind, 20, "for pg3")]);
    assert!(conditions.set(kind, None, at(40)) && !conditions.has(kind));
    assert!(!conditions.set(kind, None, at(50)));
}

#[test]
fn a_stalled_disk_is_distinguished_from_a_lock_a_missing_standby_and_a_slow_file() {
    let waits = |cause| Some(HealthProbeResult::Waits(at(100), cause));
    let writes = Some(HealthProbeResult::Writes(at(400)));
    let event = |text: &str| text.to_owned();
    let both = vec![(CommitsWait, 2_900), (DiskStalled, 2_900)];
    let table = [
        (waits(CommitWaitCause::Disk(event("WALSync"))), None, both.clone()),
        (waits(CommitWaitCause::Disk(event("WALSync"))), writes.clone(), both.clone()),
        // A server that cannot even say so.
        (waits(CommitWaitCause::Unknown), writes.clone(), both),
        (waits(CommitWaitCause::Unknown), None, vec![(CommitsWait, 2_900)]),
        (waits(CommitWaitCause::Standbys), None, vec![(CommitsWait, 2_900)]),
        (waits(CommitWaitCause::Lock(event("process 7"))), None, vec![(CommitsWait, 2_900)]),
        (waits(CommitWaitCause::Other(event("BufferPin"))), None, vec![(CommitsWait, 2_900)]),
        // Two faults at once are two.
        (
            waits(CommitWaitCause::Standbys),
            writes.clone(),
            vec![(CommitsWait, 2_900), (DiskStalled, 2_600)],
        ),
        // Commits that return need the same disk.
        (Some(HealthProbeResult::Returned), writes.clone(), vec![]),
        // A standby commits nothing itself.
        (None, writes, vec![(DiskStalled, 2_600)]),
    ];
    for (commit, write, want) in table {
        let mut conditions = InstanceConditions::default();
        for feeling in [write.clone(), commit.clone()].into_iter().flatten() {
            conditions.record_probe(feeling, "ANY 1 (pg2)", at(3_000));
        }
        assert_eq!(held(&conditions, 3_000), want, "{commit:?}, {write:?}");
    }
}

#[test]
fn a_brief_condition_is_not_reported_and_a_resolved_one_is_cleared() {
    let mut conditions = InstanceConditions::default();
    let stalls = || HealthProbeResult::Waits(at(0), CommitWaitCause::Disk("WALWrite".into()));
    assert_eq!(conditions.record_probe(stalls(), "", at(499)), []);
    let began: Vec<_> =
        conditions.record_probe(stalls(), "", at(500)).into_iter().map(|it| it.0).collect();
    assert_eq!(began, [DiskStalled]);
    assert!(conditions.record_probe(stalls(), "", at(999)).is_empty());
    assert_eq!(conditions.record_probe(stalls(), "", at(1_000)).len(), 1);
    assert_eq!(held(&conditions, 3_100), [(CommitsWait, 3_100), (DiskStalled, 3_100)]);
    let over = conditions.record_probe(HealthProbeResult::Returned, "", at(3_200));
    assert_eq!(over, [(DiskStalled, None), (CommitsWait, None)]);
}

#[test]
fn a_refusal_is_reported_with_the_servers_message_until_a_login_or_commit_succeeds() {
    let mut conditions = InstanceConditions::default();
    let refused = |kind, words: &str| HealthProbeResult::Refused(kind, words.to_owned());
    conditions.record_probe(refused(LoginRefused, "permission denied"), "", at(0));
    assert!(conditions.is_agent_locked_out());
    let changes = conditions.record_probe(refused(ConnectionsFull, "too many clients"), "", at(10));
    assert_eq!(changes, [(LoginRefused, None), (ConnectionsFull, Some("too many clients".into()))]);
    assert_eq!(
        conditions.record_probe(HealthProbeResult::LoggedIn { read_only: false }, "", at(20)),
        [(ConnectionsFull, None)]
    );
    let wraparound = "database is not accepting commands to avoid wraparound data loss";
    conditions.record_probe(HealthProbeResult::Failed(wraparound.into()), "", at(30));
    assert_eq!(conditions.list(at(30))[0].detail, wraparound);
    conditions.record_probe(HealthProbeResult::Returned, "", at(40));
    assert_eq!(held(&conditions, 40), []);
    // The agent's own sessions ask to write; those of clients mostly do not.
    conditions.record_probe(HealthProbeResult::LoggedIn { read_only: true }, "", at(50));
    conditions.record_probe(HealthProbeResult::Returned, "", at(60));
    assert_eq!(held(&conditions, 60), [(WritesRefused, 10)]);
}

#[test]
fn a_disk_counts_as_full_until_it_has_space_for_a_wal_segment() {
    let mut conditions = InstanceConditions::default();
    conditions.record_probe(HealthProbeResult::Written((16 << 20) - 1), "", at(0));
    conditions.clear_server_conditions();
    assert_eq!(held(&conditions, 5), [(DiskFull, 5)], "whether anything runs or not");
    conditions.record_probe(HealthProbeResult::Written(17 << 20), "", at(10));
    assert_eq!(held(&conditions, 10), [(DiskFull, 10)], "one segment more is no end of it");
    conditions.record_probe(HealthProbeResult::Written(32 << 20), "", at(20));
    assert_eq!(held(&conditions, 20), []);
    conditions.record_probe(HealthProbeResult::Written(16 << 20), "", at(30));
    assert_eq!(held(&conditions, 30), []);
}

#[test]
fn a_disk_that_flushes_the_wal_of_other_commits_is_slow_and_not_stalled() {
    let mut conditions = InstanceConditions::default();
    let waits = || HealthProbeResult::Waits(at(100), CommitWaitCause::Disk("WALWrite".to_owned()));
    conditions.record_probe(waits(), "", at(2_000));
    conditions.record_wal_flush(at(2_800));
    assert_eq!(held(&conditions, 3_000), [(CommitsWait, 2_900), (DiskStalled, 200)]);
    conditions.record_probe(waits(), "", at(3_000));
    assert_eq!(held(&conditions, 3_000), [(CommitsWait, 2_900)]);
    conditions.record_probe(waits(), "", at(6_000));
    assert_eq!(held(&conditions, 6_000), [(CommitsWait, 5_900), (DiskStalled, 3_200)]);
}

#[test]
fn only_a_lock_is_marked_as_blocking_just_the_test_commit() {
    for (cause, expected) in
        [(CommitWaitCause::Lock("process 7".into()), true), (CommitWaitCause::Standbys, false)]
    {
        let mut conditions = InstanceConditions::default();
        conditions.record_probe(HealthProbeResult::Waits(at(100), cause), "ANY 1 (pg2)", at(3_000));
        assert_eq!(conditions.list(at(3_000))[0].is_test_commit_locked, expected);
    }
}
