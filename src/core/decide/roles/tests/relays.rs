//! Tests the cascading replication rule (D20), under which a standby relays WAL to other standbys.
//! The primary `a` is in one region, and the standbys `b` and `c` are in another.

use regent_formats::Format;

use super::bench::*;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::authz::{AccessRole, Principal};
use crate::command::{CommandEntry, RoleCommand, StateCommand};
use crate::id::Nonce;
use crate::role::{AgentStartReport, FenceKind};
use crate::spec::{ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::version::RELAYS_LEVEL;
use crate::time::WallMs;

fn bench(mode: ReplicationMode, change: impl FnOnce(&mut ServiceSpec)) -> Bench {
    let mut spec = spec(mode);
    spec.instances.iter_mut().skip(1).for_each(|one| one.locality.region = "far".to_owned());
    spec.policy.relays = Some(true);
    change(&mut spec);
    let mut bench = Bench::established(spec);
    assert_eq!(chain(&bench), "", "no agent has stated its level");
    for (instance, row) in bench.role().instances.clone() {
        let start = Box::new(AgentStartReport {
            session: row.session,
            nonce: row.nonce,
            boot: row.boot,
            disk: row.disk,
            seen: row.directive.number(),
            data: row.data,
            fencer: row.fencer,
            run: Nonce(0),
        });
        let by = Principal::new(AccessRole::Agent, format!("s/{instance}"));
        let level = Some(RELAYS_LEVEL);
        bench.apply_as(
            &by,
            StateCommand::Role(service(), RoleCommand::AcceptStart { instance, start, level }),
        );
    }
    bench.run(2_000);
    bench
}

fn chain(bench: &Bench) -> String {
    let session = bench.role().instances[&name("a")].session;
    let instruction = build_instruction(
        &InstructionSourceRows::from_state(&bench.state, &service()),
        &name("a"),
        session,
    )
    .unwrap();
    Vec::from_iter(instruction.relays.iter().map(|(standby, relay)| format!("{relay}>{standby}")))
        .concat()
}

fn choice(bench: &Bench) -> StateCommand {
    let (epoch, relays) = (bench.role().epoch, [name("b")].into());
    StateCommand::Role(
        service(),
        RoleCommand::ChooseRelays { epoch, relays, reason: "test".into() },
    )
}

#[test]
pub fn only_a_standby_that_acknowledges_nothing_gets_a_relay_and_only_on_request() {
    assert_eq!(chain(&bench(ReplicationMode::Lease, |_| {})), "b>c");
    assert_eq!(chain(&bench(ReplicationMode::Lease, |it| it.instances[1].priority = 0)), "c>b");
    for mut bench in [
        bench(ReplicationMode::Quorum, |_| {}),
        bench(ReplicationMode::Lease, |it| it.policy.relays = None),
    ] {
        bench.apply(choice(&bench));
        assert_eq!(chain(&bench), "");
    }
}

#[test]
fn a_silent_relay_is_replaced_and_a_fence_or_a_logical_slot_ends_the_chain() {
    let mut it = bench(ReplicationMode::Lease, |_| {});
    it.decide_for(&["a", "c"], 2_000);
    assert_eq!(chain(&it), "b>c");
    it.decide_for(&["a", "c"], 3_000);
    assert_eq!(chain(&it), "c>b");
    it.says("a", |seen| seen.gauges.has_failover_slots = true);
    it.decide_for(&["a", "c"], 1_500);
    assert_eq!(chain(&it), "");

    let mut it = bench(ReplicationMode::Lease, |_| {});
    it.open_fence(FenceKind::Switchover { to: Some(name("b")) });
    assert_eq!(chain(&it), "");
}

#[test]
fn a_relay_that_lags_is_replaced_once_on_a_line_that_is_too_slow() {
    let mut it = bench(ReplicationMode::Lease, |_| {});
    it.says("a", |seen| seen.position.as_mut().unwrap().end.0 += 1 << 30);
    for (ms, expected) in [(9_000, "b>c"), (3_000, "c>b"), (12_000, "c>b")] {
        it.decide_for(&["a", "b", "c"], ms);
        assert_eq!(chain(&it), expected);
    }
}

#[test]
fn formats_of_relays_are_read_and_written_as_each_release_did() {
    let (it, home) = (bench(ReplicationMode::Lease, |_| {}), env!("CARGO_MANIFEST_DIR"));
    let encode = |it: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            RELAYS_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            it,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|it| it.decode_command())
            .map_err(|why| why.to_string())
    };
    Format::new(home, "relays-command", &encode, &decode)
        .check_cases(vec![("choose", choice(&it))]);
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(home, "snapshot-11-relays", &ReplicatedState::encode_snapshot, &decode)
        .without(&["index", "by_owner", "mixer"])
        .check_cases(vec![("chain", it.state)]);
}
