//! Tests the routing tables that subscribers receive, and how the Raft leader's messages about
//! routes are passed on.
#![allow(clippy::unwrap_used)]
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::decide::facts::InstanceReportState;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{Epoch, InstanceName, Nonce, Revision, ServiceName, SessionId};
use regent_core::reply::Reply;
use regent_core::role::observe::{
    InstanceStatusReport, LoginProbeResult, ServerRunState, WalReceiverStatus,
};
use regent_core::role::{FenceKind, FencerGuarantee, Lsn};
use regent_core::route::fitness::ReadFitness;
use regent_core::route::table::{NoWriteRouteReason, WriteRoute};
use regent_core::spec::{InstanceSpec, Policy, ReplicationMode};
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::{Fence, Promotion, RoleLease, ServiceRole};
use regent_core::time::ClockReading;
use tonic::Code;

use super::*;
use crate::agents::tests::{put, state};
use crate::tests::figures::service as declared;
use crate::watch::LeaseLiveness;

/// Sessions that are believed live.
#[derive(Default)]
struct Belief(Mutex<HashSet<SessionId>>);

impl LeaseLiveness for Belief {
    fn is_session_live(&self, session: SessionId) -> bool {
        self.0.lock().contains(&session)
    }
    fn age_ms(&self) -> u64 {
        0
    }
}

fn orders() -> ServiceName {
    "orders".parse().unwrap()
}

fn name(name: &str) -> InstanceName {
    name.parse().unwrap()
}

fn hub() -> (Arc<RouteHub>, Arc<Belief>) {
    let belief = Arc::new(Belief::default());
    (Arc::new(RouteHub::new(belief.clone())), belief)
}

/// `holder` serves under the epoch of `revision`, by session 5.
fn serves(holder: &str, revision: u64) -> RowChange {
    let at = Revision(revision);
    let fencer = FencerGuarantee::Armed;
    let role = ServiceRole {
        epoch: Epoch { incarnation: 1, revision: at },
        holder: Some(name(holder)),
        lease: Some(RoleLease { session: SessionId(5), lease_revision: at, fencer, run: Nonce(0) }),
        lapsed: None,
        confirmed: true,
        set: None,
        ack_sets: Vec::new(),
        uncovered_sets: Vec::new(),
        fence: None,
        promoted: Some(Promotion { timeline: 2, switch: Lsn(0), revision: at }),
        routes_open: true,
        timeline: 2,
        paused: None,
        instances: BTreeMap::new(),
        operation: None,
        failovers: Vec::new(),
        changed: at,
    };
    RowChange::Role(orders(), Some(Arc::new(role)))
}

fn apply(hub: &RouteHub, state: &ReplicatedState, revision: u64, changes: Vec<RowChange>) {
    let revision = Revision(revision);
    let (reply, clocks, audit) = (Reply::Done { revision }, Vec::new(), Vec::new());
    hub.on_applied(state, &AppliedEntry { revision, reply, changes, clocks, audit });
}

fn primary(reported: &NewestRouteTable) -> Option<String> {
    Some(reported.as_ref()?.write.primary()?.instance.to_string())
}

fn fact(run_state: ServerRunState) -> InstanceReportState {
    let receiver = Some(WalReceiverStatus { upstream: None, is_streaming: true, silent_ms: 0 });
    let probe = LoginProbeResult::Answered(1);
    let observation =
        InstanceStatusReport { run_state, receiver, probe, ..InstanceStatusReport::default() };
    InstanceReportState {
        observation,
        received_at: ClockReading::at_us(0),
        disconnected_at: None,
        wake_sent_at: None,
    }
}

/// Standby b is well for long enough to take reads.
fn judge_b(hub: &RouteHub) {
    for ms in [0, 1_000] {
        let now = ClockReading::at_us(ms * 1_000);
        let fact = InstanceReportState { received_at: now, ..fact(ServerRunState::Standby) };
        hub.evaluate_fitness((&orders(), &name("b")), Some(&fact), None, now);
    }
}

#[test]
fn route_queries_reflect_current_liveness_and_get_nothing_once_the_coordinator_stops() {
    let ((hub, belief), state) = (hub(), state());
    let declared = hub.watch_declarations();
    assert!(hub.current_table(&orders()).is_none(), "nobody follows it");
    let _following = hub.subscribe(&state, &orders()).unwrap();
    belief.0.lock().insert(SessionId(5));
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    assert_eq!(primary(&hub.current_table(&orders()).unwrap()).as_deref(), Some("a"));
    // Belief has ended, and no sweep has looked at it since.
    belief.0.lock().clear();
    assert_eq!(primary(&hub.current_table(&orders()).unwrap()), None);
    belief.0.lock().insert(SessionId(5));
    assert_eq!(primary(&hub.current_table(&orders()).unwrap()).as_deref(), Some("a"));
    assert!(!declared.has_changed().unwrap());
    apply(&hub, &state, 11, vec![RowChange::Service(orders(), None)]);
    assert!(declared.has_changed().unwrap());
    assert_eq!(hub.current_table(&orders()), Some(None), "there is no such service");
    hub.close();
    assert_eq!(hub.current_table(&orders()), None);
}

#[test]
fn a_change_makes_a_table_for_those_who_follow_that_service_and_for_nobody_else() {
    let ((hub, belief), state) = (hub(), state());
    belief.0.lock().insert(SessionId(5));
    let mut mine = hub.subscribe(&state, &orders()).unwrap();
    let other = hub.subscribe(&state, &"other".parse().unwrap()).unwrap();
    assert!(other.borrow().is_none(), "there is no such service");
    assert_eq!(primary(&mine.borrow_and_update()), None);
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    assert!(mine.has_changed().unwrap() && !other.has_changed().unwrap());
    assert_eq!(primary(&mine.borrow_and_update()).as_deref(), Some("a"));
    assert_eq!(mine.borrow().as_ref().unwrap().at.1, Revision(10));
    // What is no news to routers is not told.
    apply(&hub, &state, 11, vec![serves("a", 10)]);
    assert!(!mine.has_changed().unwrap());
    apply(&hub, &state, 12, vec![RowChange::Service(orders(), None)]);
    assert!(mine.borrow_and_update().is_none());
}

/// Routers compare the tables of two nodes by it.
#[test]
fn a_table_has_the_revision_of_what_it_says_and_not_of_what_else_was_applied() {
    let ((hub, belief), state) = (hub(), state());
    belief.0.lock().insert(SessionId(5));
    let mine = hub.subscribe(&state, &orders()).unwrap();
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    // An operation of long ago is forgotten.
    apply(&hub, &state, 12, vec![RowChange::Operation(orders(), Revision(3), None)]);
    belief.0.lock().clear();
    hub.sweep();
    assert_eq!(primary(&mine.borrow()), None, "belief has ended");
    assert_eq!(mine.borrow().as_ref().unwrap().at.1, Revision(10));
}

/// Whether what was said before is to stand.
#[tokio::test(start_paused = true)]
async fn a_revision_that_changes_no_route_reaches_followers_a_second_later() {
    let ((hub, belief), state) = (hub(), state());
    belief.0.lock().insert(SessionId(5));
    let mine = hub.subscribe(&state, &orders()).unwrap();
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    let RowChange::Role(_, Some(mut role)) = serves("a", 10) else { panic!("no role") };
    Arc::make_mut(&mut role).changed = Revision(12);
    apply(&hub, &state, 12, vec![RowChange::Role(orders(), Some(role))]);
    for revision in [10, 12] {
        hub.sweep();
        assert_eq!(mine.borrow().as_ref().unwrap().at.1, Revision(revision));
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
    }
}

fn holds(reported: &NewestRouteTable) -> bool {
    let table = reported.as_ref().unwrap();
    matches!(table.write, WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true }))
}

#[test]
fn a_coordinator_that_just_began_to_track_liveness_withdraws_no_route_for_a_while() {
    let (belief, state) = (Arc::new(Belief::default()), state());
    let mut hub = RouteHub::new(belief.clone());
    hub.initial_liveness_wait = Duration::from_millis(50);
    let begun = Instant::now();
    let mut spec = declared();
    spec.policy = Policy::default_for(ReplicationMode::Lease);
    let mut reported = hub.subscribe(&state, &orders()).unwrap();
    apply(&hub, &state, 10, vec![put(spec), serves("a", 10)]);
    while holds(&reported.borrow_and_update()) {
        assert!(hub.sweep());
    }
    assert!(begun.elapsed() >= hub.initial_liveness_wait, "{:?}", begun.elapsed());
    // Once it believed, the end of belief is the end.
    belief.0.lock().insert(SessionId(5));
    assert!(hub.sweep() && primary(&reported.borrow_and_update()).is_some());
    belief.0.lock().clear();
    assert!(hub.sweep() && !holds(&reported.borrow_and_update()));
}

#[test]
fn nobody_is_named_before_this_node_believes_and_not_after() {
    let ((hub, belief), state) = (hub(), state());
    let mut reported = hub.subscribe(&state, &orders()).unwrap();
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    assert_eq!(primary(&reported.borrow_and_update()), None);
    for believed in [true, false, true] {
        match believed {
            true => assert!(belief.0.lock().insert(SessionId(5))),
            false => assert!(belief.0.lock().remove(&SessionId(5))),
        }
        assert!(!reported.has_changed().unwrap());
        assert!(hub.sweep() && reported.has_changed().unwrap());
        assert_eq!(primary(&reported.borrow_and_update()).is_some(), believed);
    }
}

#[test]
fn what_the_leader_says_of_a_standby_reaches_followers_here_and_there() {
    let ((leader, _), (there, _), state) = (hub(), hub(), state());
    let mut reported = [&leader, &there].map(|hub| hub.subscribe(&state, &orders()).unwrap());
    judge_b(&leader);
    let (rows, at) = leader.fitness_changes_since(0, 10);
    assert_eq!((rows.len(), at), (1, *leader.watch_fitness().borrow()));
    there.apply_leader_fitness(&state, rows);
    for reported in &mut reported {
        let reads = reported.borrow_and_update().as_ref().unwrap().reads.clone();
        assert_eq!(reads.iter().map(|one| one.instance.as_str()).collect::<Vec<_>>(), ["b"]);
    }
    assert_eq!(leader.fitness_changes_since(at, 10), (Vec::new(), at));
    // The next leader goes on from there: one look that is well takes nothing away.
    let down = InstanceReportState {
        received_at: ClockReading::at_us(9),
        ..fact(ServerRunState::Standby)
    };
    there.evaluate_fitness((&orders(), &name("b")), Some(&down), None, ClockReading::at_us(9));
    assert!(!reported[1].has_changed().unwrap());
    there.evaluate_fitness(
        (&orders(), &name("b")),
        Some(&fact(ServerRunState::Down)),
        None,
        ClockReading::at_us(9),
    );
    assert!(reported[1].borrow_and_update().as_ref().unwrap().reads.is_empty());
}

fn unknown(reported: &NewestRouteTable) -> bool {
    reported.as_ref().unwrap().reads_unknown
}

/// Such a node must not send readers to the primary meanwhile. Nor may it tell other nodes that
/// there is no standby: they may know better.
#[test]
fn a_node_that_was_just_started_knows_no_standby_until_it_has_heard_and_listened() {
    let ((hub, belief), state) = (hub(), state());
    belief.0.lock().insert(SessionId(5));
    let mut reported = hub.subscribe(&state, &orders()).unwrap();
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    assert!(unknown(&reported.borrow_and_update()) && unknown(&hub.resolve(&state, &orders())));
    hub.settle_after(Duration::ZERO);
    assert!(hub.sweep() && unknown(&reported.borrow_and_update()), "cut off, it knows no more");
    hub.settle_after(Duration::MAX);

    // Now it leads: the primary's agent comes first, and a standby that cannot be judged yet.
    hub.evaluate_fitness(
        (&orders(), &name("a")),
        Some(&fact(ServerRunState::Primary)),
        None,
        ClockReading::at_us(0),
    );
    let mut alone = fact(ServerRunState::Standby);
    alone.observation.receiver = None;
    hub.evaluate_fitness((&orders(), &name("b")), Some(&alone), None, ClockReading::at_us(0));
    let (rows, _) = hub.fitness_changes_since(0, 10);
    assert_eq!(rows.len(), 1, "of b it says nothing to the others");
    assert!(unknown(&reported.borrow_and_update()));
    // The other standby is silent: it has listened for long enough.
    assert!(hub.sweep() && unknown(&reported.borrow_and_update()));
    hub.settle_after(Duration::ZERO);
    assert!(!unknown(&hub.resolve(&state, &orders())));
    assert!(
        hub.sweep() && reported.has_changed().unwrap() && !unknown(&reported.borrow_and_update())
    );

    // A standby that is heard of ends it at once.
    let (young, _) = self::hub();
    let mut reported = young.subscribe(&state, &orders()).unwrap();
    assert!(unknown(&reported.borrow_and_update()));
    let fit = ReadFitness { reads: true, ..ReadFitness::default() };
    young.apply_leader_fitness(&state, vec![(orders(), name("b"), fit)]);
    assert!(!unknown(&reported.borrow_and_update()));
}

#[test]
fn what_is_said_of_instances_that_are_not_declared_is_forgotten() {
    let ((hub, _), state) = (hub(), state());
    judge_b(&hub);
    let fit = |reads| ReadFitness { reads, ..ReadFitness::default() };
    hub.apply_leader_fitness(&state, vec![(orders(), name("x"), fit(true))]);
    hub.apply_leader_fitness(&state, vec![("nothing".parse().unwrap(), name("b"), fit(true))]);
    assert_eq!(hub.fitness_changes_since(0, 10).0.len(), 1);
    let mut spec = declared();
    spec.instances.retain(|one| one.name != name("b"));
    apply(&hub, &state, 20, vec![put(spec)]);
    assert!(hub.fitness_changes_since(0, 10).0.is_empty());
}

/// Nothing is said twice on one stream, and the node may apply late what the leader speaks of.
#[test]
fn what_is_said_of_an_instance_before_it_is_declared_here_counts_once_it_is() {
    let ((hub, _), state) = (hub(), state());
    let mut reported = hub.subscribe(&state, &orders()).unwrap();
    let fit = |reads| ReadFitness { reads, ..ReadFitness::default() };
    hub.apply_leader_fitness(&state, vec![(orders(), name("late"), fit(true))]);
    let names = |reported: &NewestRouteTable| -> Vec<String> {
        let reads = &reported.as_ref().unwrap().reads;
        reads.iter().map(|one| one.instance.to_string()).collect()
    };
    assert!(names(&reported.borrow_and_update()).is_empty());
    let mut spec = declared();
    let late = spec.instances[1].clone();
    spec.instances.push(InstanceSpec { name: name("late"), ..late });
    apply(&hub, &state, 20, vec![put(spec)]);
    assert_eq!(names(&reported.borrow_and_update()), ["late"]);
    // It is taken away and declared again, which this node hears of after what is said of it now.
    apply(&hub, &state, 21, vec![put(declared())]);
    assert!(names(&reported.borrow_and_update()).is_empty());
    let mut spec = declared();
    let late = spec.instances[1].clone();
    spec.instances.push(InstanceSpec { name: name("late"), ..late });
    apply(&hub, &state, 22, vec![put(spec)]);
    assert_eq!(names(&reported.borrow_and_update()), ["late"]);
    // Whatever is said of those that are never declared, the newest of it alone is kept.
    for at in 0..5_000 {
        hub.apply_leader_fitness(&state, vec![(orders(), name(&format!("x{at}")), fit(true))]);
    }
    assert_eq!(hub.early(), 1_024);
}

#[test]
fn rows_are_sent_once_in_batches_in_the_order_of_their_last_change() {
    let mut fits = fitness_table::FitnessTable::default();
    let row = |at: &str, lag_bytes| {
        (orders(), name(at), ReadFitness { lag_bytes, ..ReadFitness::default() })
    };
    assert!(fits.set(row("a", 1)) && fits.set(row("b", 1)) && fits.set(row("c", 1)));
    assert!(!fits.set(row("b", 1)), "no news");
    assert!(fits.set(row("a", 2)));
    let (first, at) = fits.changes_since(0, 2);
    assert_eq!(first, [row("b", 1), row("c", 1)]);
    let (rest, end) = fits.changes_since(at, 2);
    assert_eq!((rest, end), (vec![row("a", 2)], fits.last_sequence()));
}

#[test]
fn a_node_that_stops_ends_every_table_and_takes_no_follower() {
    let ((hub, _), state) = (hub(), state());
    let reported = hub.subscribe(&state, &orders()).unwrap();
    hub.close();
    assert!(reported.has_changed().is_err());
    assert_eq!(hub.subscribe(&state, &orders()).unwrap_err().code(), Code::Unavailable);
}

#[test]
fn followers_are_bounded_and_their_places_come_back() {
    let ((hub, _), state) = (hub(), state());
    let follow = || hub.subscribe(&state, &orders());
    let all: Vec<_> = (0..hub::MAX_ROUTE_SUBSCRIBERS).map(|_| follow().unwrap()).collect();
    assert_eq!(follow().unwrap_err().code(), Code::ResourceExhausted);
    assert!(hub.sweep());
    assert_eq!(follow().unwrap_err().code(), Code::ResourceExhausted);
    drop(all);
    assert!(!hub.sweep());
    follow().unwrap();
}

#[test]
fn what_a_router_applied_is_kept_for_as_long_as_it_follows_and_never_goes_back() {
    let routers = Arc::new(RouterRegistry::default());
    let epoch = |revision| Epoch { incarnation: 1, revision: Revision(revision) };
    let lb = || ("router/lb", "a");
    let first = routers.register(&orders(), "router/lb".into(), "a".into(), "watch");
    let other = routers.register(&orders(), "router/lb".into(), "b".into(), "ads");
    assert!(routers.record_applied(&orders(), lb(), (epoch(10), Revision(12))));
    assert!(routers.record_applied(&orders(), lb(), (epoch(7), Revision(9))), "late, and no harm");
    assert!(!routers.record_applied(&orders(), ("router/eve", "a"), (epoch(99), Revision(99))));
    assert!(!routers.record_applied(&"other".parse().unwrap(), lb(), (epoch(10), Revision(12))));
    other.record_rejected("lds", "no such address".into());
    other.record_rejected("cds", "a cluster without a name".into());
    // What is said of endpoints does not take back what is said of the others.
    other.record_accepted("lds");
    other.record_applied((epoch(10), Revision(12)));
    let rows = routers.list_for_service(&orders(), 3);
    assert_eq!(rows.len(), 2);
    let of = |name: &str| rows.iter().find(|row| row.name == name).unwrap();
    assert_eq!((of("a").epoch.unwrap().revision, of("a").revision, of("a").node), (10, 12, 3));
    assert_eq!((of("b").revision, of("b").refused.as_str()), (12, "a cluster without a name"));
    let count = |newest| routers.count(|_| epoch(newest));
    assert_eq!(count(10)["watch"], RouterCount { all: 1, behind: 0 });
    assert_eq!(count(11)["ads"], RouterCount { all: 1, behind: 1 });
    drop((first, other));
    assert!(routers.list_for_service(&orders(), 3).is_empty());
}

#[test]
fn a_former_primary_stays_known_for_a_while_so_that_far_routers_can_cut_its_sessions() {
    let ((hub, belief), state) = (hub(), state());
    belief.0.lock().insert(SessionId(5));
    let routes = hub.subscribe(&state, &orders()).unwrap();
    let former = || {
        let table = routes.borrow().clone().unwrap();
        table.former.as_ref().map(|one| one.instance.to_string())
    };
    apply(&hub, &state, 10, vec![serves("a", 10)]);
    assert_eq!(former(), None);
    let RowChange::Role(_, Some(role)) = serves("a", 10) else { panic!("a role") };
    let fence = Fence {
        fence: Revision(11),
        operation: Revision(11),
        kind: FenceKind::Failover { verdict: "a test".into(), to: None },
        uncut: false,
        taken_over: None,
        receipts: BTreeMap::new(),
        admits: None,
    };
    let fenced = ServiceRole { fence: Some(fence), ..(*role).clone() };
    apply(&hub, &state, 11, vec![RowChange::Role(orders(), Some(Arc::new(fenced)))]);
    assert_eq!(former().as_deref(), Some("a"));
    apply(&hub, &state, 12, vec![serves("b", 12)]);
    assert_eq!((primary(&routes.borrow()), former()), (Some("b".into()), Some("a".into())));
    // It leads again: it is no former primary any more.
    apply(&hub, &state, 13, vec![serves("a", 13)]);
    assert_eq!((primary(&routes.borrow()), former()), (Some("a".into()), None));
}
