//! Tests poison entries, which are log entries that cannot be decoded, break an invariant or cause
//! a panic. Every replica quarantines the affected service in the same way, and all other services
//! continue.

use super::*;
use crate::command::EntryScope as Touches;
use crate::command::{ClusterCommand, RoleCommand, ServiceCommand, SessionCommand};
use crate::effect::RowChange;
use crate::id::Epoch;
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::role::{
    AgentStartReport, DataDirectoryIdentity, DirectiveNumber, FencerGuarantee, Position,
};
use crate::state::journal::Transaction;
use crate::state::role::row::ServiceRole;

/// A readable envelope for `service` around a body that is no command.
fn corrupted(service: &str) -> Vec<u8> {
    let spec = service_spec(service);
    let by = Principal::new(AccessRole::Operator, "eve");
    let mut entry = CommandEntry::new(WallMs(5), by, None, &put_service(spec));
    entry.body.truncate(entry.body.len() / 2);
    entry.encode()
}

fn service_spec(name: &str) -> ServiceSpec {
    service(name, &["a", "b"], &[])
}

#[test]
fn a_corrupted_entry_quarantines_one_service_alike_on_two_replicas_and_others_go_on() {
    let mut replicas = [Bench::new(), Bench::new()];
    for bench in &mut replicas {
        for name in ["orders", "bills"] {
            assert!(bench.run(put_service(service_spec(name))).reply.revision().is_some());
        }
        let applied = bench.raw(&corrupted("orders"));
        assert!(matches!(applied.reply, Reply::Rejected(Rejection::Poisoned { .. })));
        assert_eq!(applied.audit[0].what, "service.quarantined");
        assert!(matches!(&applied.changes[..], [RowChange::Service(..)]), "{:?}", applied.changes);

        let mut orders = service_spec("orders");
        orders.description = "changed".into();
        let refused = bench.run(put_service(orders.clone())).reply;
        assert!(matches!(refused, Reply::Rejected(Rejection::Quarantined { .. })), "{refused:?}");
        let mut bills = service_spec("bills");
        bills.description = "changed".into();
        assert!(bench.run(put_service(bills)).reply.revision().is_some());
        bench.open(1);

        let reason = Reason::from("looked at it");
        let release = StateCommand::Service(
            orders.name.clone(),
            ServiceCommand::ReleaseQuarantine { reason },
        );
        assert!(bench.run(release).reply.revision().is_some());
        assert!(bench.run(put_service(orders)).reply.revision().is_some());
    }
    let [one, two] = replicas;
    assert_eq!(one.state.rolling_hash(), two.state.rolling_hash());
    assert_eq!(one.state.encode_snapshot(), two.state.encode_snapshot());
}

#[test]
fn poison_for_no_service_is_refused_and_recorded_and_quarantines_nothing() {
    let mut bench = Bench::new();
    bench.run(put_service(service_spec("orders")));
    let by = Principal::new(AccessRole::Client, "eve");
    let mut entry = CommandEntry::new(WallMs(5), by, None, &open_session(5_000, 1));
    entry.body = vec![0xff; 9];
    for bytes in [entry.encode(), vec![], vec![0], vec![1, 2, 3], corrupted("unheard-of")] {
        let applied = bench.raw(&bytes);
        assert!(matches!(applied.reply, Reply::Rejected(Rejection::Poisoned { .. })));
        assert_eq!(applied.audit[0].what, "entry.poisoned", "{bytes:?}");
        assert_eq!(applied.changes, []);
    }
    assert!(bench.state.services().values().all(|row| row.quarantine.is_none()));
}

#[test]
fn a_command_in_the_envelope_of_another_service_is_poison() {
    let mut bench = Bench::new();
    let by = bench.by.clone();
    let mut entry = CommandEntry::new(WallMs(5), by, None, &put_service(service_spec("orders")));
    entry.scope = Touches::Service("bills".parse().unwrap());
    let applied = bench.raw(&entry.encode());
    assert!(matches!(applied.reply, Reply::Rejected(Rejection::Poisoned { .. })));
    assert!(bench.state.services().is_empty());
}

/// Runs a wrong handler on a busy state and shows that nothing of it is left.
fn rolled_back(handler: impl FnOnce(&mut Transaction<'_>) -> Result<Reply, Rejection>) -> String {
    let mut bench = Bench::new();
    bench.run(put_service(service("parts", &["a", "b"], &["p", "q"])));
    let session = bench.open(1);
    bench.run(campaign("e", session, 1, 0));
    let before = bench.state.encode_snapshot();
    let revision = bench.state.revision().next();
    let by = bench.by.clone();
    let why = bench.state.run_in_transaction(revision, &by, handler).unwrap_err();
    assert_eq!(bench.state.encode_snapshot(), before);
    bench.state.check_invariants().unwrap();
    why.to_string()
}

fn first_election(
    tx: &Transaction<'_>,
) -> (crate::id::ElectionName, crate::state::election::Election) {
    let (name, row) = tx.tables().elections().iter().next().unwrap();
    (name.clone(), (**row).clone())
}

#[test]
fn a_handler_that_panics_half_way_leaves_nothing_behind() {
    let why = rolled_back(|tx| {
        let (name, _) = first_election(tx);
        let (id, row) = tx.tables().sessions().iter().next().map(|(i, r)| (*i, r.clone())).unwrap();
        tx.open_session(SessionId(900), row);
        tx.end_session(id);
        tx.set_election(&name, None);
        tx.end_all_sessions();
        panic!("a wrong handler (this message in the output of the test is expected)");
    });
    assert_eq!(why, "the code that applies the Raft log entry panicked");
}

/// A service with a primary, by the commands that make one.
fn with_primary(bench: &mut Bench) -> ServiceName {
    bench.run(StateCommand::Cluster(ClusterCommand::RaiseFeatureLevel { to: 2 }));
    let spec = service_spec("orders");
    let name = spec.name.clone();
    bench.run(put_service(spec));
    for instance in ["a", "b"] {
        bench.by = Principal::new(AccessRole::Agent, format!("orders/{instance}"));
        let session = bench.open(1);
        let data = DataDirectoryIdentity {
            system: 1,
            generation: 1,
            epoch: Epoch::NONE,
            position: Some(Position::default()),
            out_of_recovery: false,
        };
        let start = Box::new(AgentStartReport {
            session,
            nonce: Nonce(1),
            boot: 0,
            disk: session.0,
            seen: DirectiveNumber::default(),
            data: Some(data),
            fencer: FencerGuarantee::Armed,
            run: Nonce(0),
        });
        let instance = InstanceName::parse(instance).unwrap();
        bench.run(StateCommand::Role(
            name.clone(),
            RoleCommand::AcceptStart { instance, start, level: None },
        ));
    }
    bench.by = Principal::cluster_identity();
    let candidate = InstanceName::parse("a").unwrap();
    let granted =
        bench.run(StateCommand::Role(name.clone(), RoleCommand::GrantFirst { candidate })).reply;
    assert!(matches!(granted, Reply::Granted { .. }), "{granted:?}");
    name
}

#[test]
fn a_broken_rule_of_a_role_is_rolled_back_and_nothing_else_is_touched() {
    type Break = fn(&mut ServiceRole);
    let breaks: [(Break, &str); 6] = [
        (|role| role.epoch.revision.0 -= 1, "S3: a role's epoch went back"),
        (|role| role.epoch.revision.0 += 1, "S6: a grant without a fence"),
        (|role| role.holder = "b".parse().ok(), "S3: a new primary without a new epoch"),
        (|role| role.routes_open = true, "the write route is open"),
        (|role| role.lease.as_mut().unwrap().session.0 += 1, "a lease whose session is gone"),
        (|role| role.instances.clear(), "a primary that has never started"),
    ];
    for (wrong, rule) in breaks {
        let mut bench = Bench::new();
        let name = with_primary(&mut bench);
        let before = bench.state.encode_snapshot();
        let revision = bench.state.revision().next();
        let by = bench.by.clone();
        let why = bench.state.run_in_transaction(revision, &by, |tx| {
            let mut role = ServiceRole::clone(&tx.tables().roles()[&name]);
            wrong(&mut role);
            tx.set_role(&name, Some(role));
            Ok(Reply::Done { revision })
        });
        let why = why.unwrap_err();
        assert!(why.recorded().starts_with(rule), "{why}, not {rule}");
        assert_eq!(bench.state.encode_snapshot(), before);
    }
}

#[test]
fn an_unreadable_entry_of_a_role_lets_only_its_service_stand_still() {
    let mut bench = Bench::new();
    let name = with_primary(&mut bench);
    bench.run(put_service(service_spec("bills")));
    let pause = StateCommand::Role(
        name.clone(),
        RoleCommand::SetPause { paused: true, reason: Reason::NONE },
    );
    let mut entry = CommandEntry::new(WallMs(5), bench.by.clone(), None, &pause);
    entry.body.pop();
    bench.raw(&entry.encode());
    let quarantined = |bench: &Bench, name: &str| {
        bench.state.services()[&ServiceName::parse(name).unwrap()].quarantine.is_some()
    };
    assert!(quarantined(&bench, "orders") && !quarantined(&bench, "bills"));
    let refused = bench.run(pause).reply;
    assert!(matches!(refused, Reply::Rejected(Rejection::Quarantined { .. })), "{refused:?}");
    // The end of the holder's session is still written down.
    let lease = bench.state.roles()[&name].lease.clone().unwrap();
    let seen = crate::id::RenewalNumber(0);
    let lapsed = vec![crate::command::ExpiredSession { session: lease.session, seen }];
    bench.run(StateCommand::Session(SessionCommand::Expire { lapsed }));
    assert_eq!(bench.state.roles()[&name].lease, None);
}

#[test]
fn a_grant_without_a_higher_epoch_is_rolled_back() {
    let why = rolled_back(|tx| {
        let (name, mut row) = first_election(tx);
        let session = tx.tables().sessions().values().next().unwrap().clone();
        tx.open_session(SessionId(900), session);
        row.holder.as_mut().unwrap().session = SessionId(900);
        tx.set_election(&name, Some(row));
        Ok(Reply::Done { revision: tx.revision })
    });
    assert!(
        why.starts_with("an internal consistency check failed: a lease was granted, but the epoch"),
        "{why}"
    );
}

#[test]
fn a_holder_without_a_session_is_rolled_back() {
    let why = rolled_back(|tx| {
        let id = *tx.tables().sessions().keys().next().unwrap();
        tx.end_session(id);
        Ok(Reply::Done { revision: tx.revision })
    });
    assert!(
        why.starts_with("an internal consistency check failed: a candidacy in an election remains"),
        "{why}"
    );
}

#[test]
fn an_epoch_that_goes_back_is_rolled_back() {
    let why = rolled_back(|tx| {
        let (name, mut row) = first_election(tx);
        row.epoch.revision.0 -= 1;
        row.holder = None;
        tx.set_election(&name, Some(row));
        Ok(Reply::Done { revision: tx.revision })
    });
    assert!(
        why.starts_with("an internal consistency check failed: an election's epoch decreased"),
        "{why}"
    );
}

#[test]
fn a_refusal_after_a_write_is_rolled_back() {
    let why = rolled_back(|tx| {
        let id = *tx.tables().sessions().keys().next().unwrap();
        let marks = tx.tables().sessions()[&id].counters();
        tx.set_session_counters(id, marks);
        Err(Rejection::SessionGone { session: id })
    });
    assert!(why.contains("changed the coordinators' state before it was rejected"), "{why}");
}

#[test]
fn a_partition_that_nobody_declared_is_rolled_back() {
    let why = rolled_back(|tx| {
        let (key, row) = tx.tables().partitions().iter().next().unwrap();
        let (key, row) = (key.clone(), (**row).clone());
        let stray = (key.0.clone(), PartitionName::parse("stray").unwrap());
        tx.set_partition(&stray, Some(row));
        let service = tx.tables().services()[&key.0].clone();
        tx.set_service(&key.0, Some((*service).clone()));
        Ok(Reply::Done { revision: tx.revision })
    });
    assert!(
        why.starts_with(
            "an internal consistency check failed: the recorded partitions do not match"
        ),
        "{why}"
    );
}
