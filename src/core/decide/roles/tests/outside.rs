//! Tests the takeover from an external primary that Regent does not manage (rules O1 to O5 in
//! protocol.md).

use regent_formats::Format;

use super::bench::*;
use super::former::needs_a_waiver;
use crate::authz::{AccessRole, Principal};
use crate::command::{
    ApprovalCommand, CommandEntry, Expect, RoleCommand, ServiceSpecCommand, StateCommand,
};
use crate::id::Revision;
use crate::reply::Reply;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::role::outside::{
    ExternalPrimaryFinalState, ExternalPrimaryReport, ExternalTakeoverCommand,
};
use crate::role::{DataLoss, Lsn, Position};
use crate::spec::{ExternalPrimaryPolicy, Policy, ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::role::approval_request::VoteChoice;
use crate::state::role::external_source::ExternalPrimaryState;
use crate::state::role::row::Approval;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::time::{Micros, WallMs};

const ALL: [&str; 3] = ["a", "b", "c"];

fn following() -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    let (hosts, user) = (vec!["old:5432".to_owned()], "copy".to_owned());
    spec.policy.follow =
        Some(Box::new(ExternalPrimaryPolicy { hosts, user, ..ExternalPrimaryPolicy::default() }));
    spec
}

fn end(timeline: u32, end: u64) -> Option<Position> {
    Some(Position { timeline, end: Lsn(end), ..Position::default() })
}

fn step(step: ExternalTakeoverCommand) -> StateCommand {
    StateCommand::Role(service(), RoleCommand::TakeOver { step: Box::new(step) })
}

fn is_refused(reply: &Reply) -> bool {
    matches!(reply, Reply::Rejected(_))
}

impl Bench {
    fn outside(&self) -> &ExternalPrimaryState {
        self.state.extras()[&service()].outside.as_ref().unwrap()
    }

    fn request(&self) -> &Approval {
        &self.outside().request.as_ref().unwrap().approval
    }

    fn answers(&mut self, say: VoteChoice) {
        let vote = ApprovalCommand::Vote { approval: self.request().id, say, reason: "so".into() };
        let reply = self.apply_as(
            &Principal::new(AccessRole::Approver, "bob"),
            StateCommand::Approval(service(), vote),
        );
        assert!(!is_refused(&reply), "{reply:?}");
    }

    /// These agents report a clean shutdown of the source, unless `change` says otherwise.
    fn probes(&mut self, who: &[&str], change: impl Fn(&str, &mut ExternalPrimaryReport)) {
        for who in who {
            let (probed_for_takeover, final_position) = (self.outside().begun, end(4, 500));
            let mut source = ExternalPrimaryReport {
                probed_for_takeover,
                furthest_position: final_position,
                final_position,
                ends_with_shutdown: true,
                stayed_down: true,
                ..Default::default()
            };
            change(who, &mut source);
            let seen = InstanceStatusReport {
                run_state: ServerRunState::Standby,
                source: Some(Box::new(source)),
                ..Default::default()
            };
            self.facts.record_observation(&service(), &name(who), seen, Micros(0), at(self.now));
        }
        self.decide_for(who, 1_000);
    }
}

/// The takeover is approved beforehand, and has begun.
fn begun() -> Bench {
    let mut bench = Bench::new(following());
    bench.apply(step(ExternalTakeoverCommand::Prepare("move".into())));
    bench.answers(VoteChoice::Yes);
    bench.probes(&ALL, |_, _| {});
    assert_eq!(bench.holder(), "", "a yes and a stopped source are no takeover");
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    bench
}

#[test]
fn a_clean_stop_and_a_yes_grant_the_role_beside_a_dead_instance_on_a_new_timeline() {
    let mut bench = begun();
    bench.decide_for(&["b", "c"], 3_000);
    bench.probes(&["b", "c"], |who, it| {
        it.final_position = if who == "c" { it.final_position } else { end(3, 900) }
    });
    assert_eq!((bench.holder(), bench.role().timeline), ("c", 5));
    assert_eq!(Vec::from_iter(&bench.role().set.as_ref().unwrap().members), [&name("b")]);
    assert!(bench.state.external_primary(&service()).is_none());
    bench.put(spec(ReplicationMode::Quorum));
    assert!(bench.state.services()[&service()].spec.policy.follow.is_none());
}

#[test]
fn a_shutdown_checkpoint_replaces_no_approval_and_a_denial_ends_the_takeover() {
    let mut bench = Bench::new(following());
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    bench.probes(&ALL, |_, _| {});
    assert_eq!(
        (bench.holder(), bench.request().loss),
        ("", DataLoss { ms: Some(0), bytes: Some(0) })
    );
    bench.answers(VoteChoice::No);
    assert!(bench.outside().begun.is_none() && bench.outside().refused.is_some());
}

#[test]
pub fn the_log_grants_no_takeover_without_an_approval_whatever_the_leader_proposes() {
    let mut bench = Bench::new(following());
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    let conclude = step(ExternalTakeoverCommand::Conclude(bench.outside().begun.unwrap(), whole()));
    for _ in 0..2 {
        assert!(!is_refused(&bench.apply_as(&Principal::cluster_identity(), conclude.clone())));
        assert_eq!(bench.holder(), "");
    }
}

#[test]
pub fn one_agent_that_sees_a_writable_host_refuses_and_an_old_or_unclear_probe_waits() {
    let waits: [fn(&mut ExternalPrimaryReport); 3] = [
        |it| it.probed_for_takeover = None,
        |it| it.probe_age_ms = 5_000,
        |it| it.maybe_writable_reason = Some("it starts".to_owned()),
    ];
    let mut bench = begun();
    for change in waits {
        bench.probes(&ALL, |who, it| {
            if who == "b" {
                change(it)
            }
        });
        assert!(bench.holder().is_empty() && bench.outside().begun.is_some());
    }
    bench.probes(&ALL, |who, it| it.writable_host = (who == "c").then(|| "old:5432".to_owned()));
    assert_eq!(bench.outside().refused.as_ref().unwrap().1.code(), Some("source_is_writable"));
    bench.probes(&ALL, |_, _| {});
    assert_eq!(bench.holder(), "", "a later stop needs another command");
}

#[test]
fn hosts_with_different_passwords_are_refused_before_their_standbys_are_locked_out() {
    let mut bench = begun();
    bench.probes(&ALL, |who, it| it.passwords_checksum = u32::from(who == "b"));
    assert_eq!(bench.outside().refused.as_ref().unwrap().1.code(), Some("passfiles_differ"));
}

#[test]
fn without_a_proof_of_the_whole_wal_the_yes_must_have_seen_the_loss() {
    let unproven: [fn(&mut ExternalPrimaryReport); 3] = [
        |it| it.ends_with_shutdown = false,
        |it| it.stayed_down = false,
        |it| it.furthest_position = end(5, 400),
    ];
    for change in unproven {
        let mut bench = begun();
        bench.probes(&ALL, |_, it| (change(it), it.lag_ms = Some(2_500)).0);
        assert_eq!((bench.holder(), bench.request().loss.ms), ("", Some(2_500)));
        let first = bench.request().id;
        bench.answers(VoteChoice::Yes);
        bench.probes(&ALL, |_, it| (change(it), it.final_position = end(4, 499)).0);
        assert!(
            bench.holder().is_empty() && bench.request().id > first,
            "a copy with less asks again"
        );
        bench.answers(VoteChoice::Yes);
        bench.probes(&ALL, |_, it| change(it));
        assert_eq!(bench.holder(), "a");
    }
}

#[test]
pub fn no_other_entry_grants_the_role_of_a_service_that_follows() {
    let put = |spec| {
        StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(spec),
            expect: Expect::Any,
            settings: None,
        })
    };
    let mut bench = Bench::new(following());
    let first = StateCommand::Role(service(), RoleCommand::GrantFirst { candidate: name("a") });
    assert!(is_refused(&bench.apply_as(&Principal::cluster_identity(), first)));
    assert!(is_refused(&bench.apply(put(spec(ReplicationMode::Quorum)))));
    assert!(is_refused(&Bench::established(spec(ReplicationMode::Quorum)).apply(put(following()))));

    let (mut bench, mut other) = (begun(), following());
    let id = bench.outside().begun.unwrap();
    assert!(
        is_refused(&bench.apply(step(ExternalTakeoverCommand::Conclude(id, whole())))),
        "not by an operator"
    );
    other.policy.follow.as_mut().unwrap().hosts.push("older:5432".to_owned());
    bench.put(other);
    assert!(bench.outside().request.is_none() && bench.outside().begun.is_none());
}

/// Restores a backup from before the takeover, in which `a` became the primary.
fn restored_after_takeover(reporting: &[&str]) -> Bench {
    let backup = Bench::new(following()).state;
    let mut bench = begun();
    bench.probes(&ALL, |_, _| {});
    bench.quiesce();
    assert_eq!(bench.open(), ["a"]);
    bench.restore(backup, reporting);
    bench
}

#[test]
fn after_a_restore_an_earlier_takeover_is_not_repeated_and_its_primary_is_fenced() {
    let mut bench = restored_after_takeover(&["b", "c"]);
    assert!(bench.state.external_primary(&service()).is_none(), "status must not say it follows");
    assert!(is_refused(&bench.apply(step(ExternalTakeoverCommand::Begin("again".into())))));
    bench.declare_only(&["b", "c"]);
    bench.run(1_000);
    assert!(bench.role().fence.is_some() && bench.outside().is_taken, "{:#?}", bench.lines);
    needs_a_waiver(bench, "the coordinators have no record of it");
}

#[test]
fn after_a_restore_standbys_that_missed_the_takeover_are_promoted_only_with_a_waiver() {
    let mut spec = following();
    spec.policy =
        Policy { follow: spec.policy.follow, ..Policy::default_for(ReplicationMode::Lease) };
    let mut bench = Bench::new(spec);
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    bench.answers(VoteChoice::Yes);
    bench.probes(&ALL, |_, _| {});
    assert_eq!(bench.holder(), "a");
    let mut bench = bench.restored_with_only(&["b", "c"]);
    assert!(!bench.role().has_epoch_in_data());
    bench.allow_loss();
    needs_a_waiver(bench, "may still accept writes");
}

#[test]
fn after_a_restore_an_open_request_ends_when_the_data_shows_a_takeover() {
    let mut bench = restored_after_takeover(&[]);
    bench.apply(step(ExternalTakeoverCommand::Prepare("again".into())));
    let is_open = |bench: &Bench| bench.state.approval_requests().any(|it| it.is_open);
    assert!(is_open(&bench));
    bench.present_data("b");
    assert!(!is_open(&bench));
}

#[test]
fn after_a_restore_a_takeover_waits_for_instances_that_may_have_been_promoted() {
    let mut bench = Bench::new(following());
    bench.restore(bench.state.clone(), &["c"]);
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    bench.answers(VoteChoice::Yes);
    bench.probes(&["c"], |_, _| {});
    let line = bench.lines.last().unwrap();
    assert!(bench.holder().is_empty() && line.contains("(a, b)"), "{line}");
    bench.present_data("a");
    bench.present_data("b");
    bench.probes(&ALL, |_, _| {});
    assert_eq!(bench.holder(), "a");
}

#[test]
fn a_request_shows_that_a_dead_standby_had_more_wal() {
    let mut bench = begun();
    bench.probes(&ALL, |who, it| {
        it.probed_for_takeover = None;
        it.furthest_position = end(4, if who == "c" { 900 } else { 500 });
    });
    bench.decide_for(&["a", "b"], 3_000);
    bench.probes(&["a", "b"], |_, _| {});
    let question = bench.request().question.to_string();
    assert!(bench.holder().is_empty() && question.contains("0/384"), "{question}");
}

fn whole() -> ExternalPrimaryFinalState {
    let (holds, silent) = (end(4, 500).unwrap(), vec!["old:5432".to_owned()]);
    let (candidate, standbys, behind_ms) = (name("a"), [name("b")].into(), Some(7));
    ExternalPrimaryFinalState {
        candidate,
        holds,
        standbys,
        tip: holds,
        is_shut_down: true,
        behind_ms,
        silent,
    }
}

#[test]
fn formats_of_a_takeover_are_read_and_written_as_each_release_did() {
    let mut bench = begun();
    bench.probes(&ALL, |_, it| it.writable_host = Some("old:5432".to_owned()));
    bench.apply(step(ExternalTakeoverCommand::Begin("move".into())));
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-outside",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("begun", bench.state)]);
    let encode = |command: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            DISASTER_RECOVERY_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            command,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|entry| entry.decode_command())
            .map_err(|why| why.to_string())
    };
    Format::new(env!("CARGO_MANIFEST_DIR"), "outside-command", &encode, &decode).check_cases(vec![
        ("prepare", step(ExternalTakeoverCommand::Prepare("why".into()))),
        ("begin", step(ExternalTakeoverCommand::Begin("why".into()))),
        ("refuse", step(ExternalTakeoverCommand::Refuse(Revision(9), "why".into()))),
        ("conclude", step(ExternalTakeoverCommand::Conclude(Revision(9), whole()))),
    ]);
}
