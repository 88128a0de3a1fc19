//! Tests the stream between a coordinator and one agent: which messages the agent receives, and
//! which of its reports reach the Raft leader's store.
#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use regent_core::authz::{AccessRole, Principal};
use regent_core::command::{ClusterCommand, IdempotencyKey, ServiceSpecCommand, StateCommand};
use regent_core::decide::DecisionExplanation;
use regent_core::effect::{AppliedEntry, RowChange};
use regent_core::id::{Epoch, InstanceName, NodeId, Nonce, Revision, ServiceName, SessionId};
use regent_core::reply::{Rejection, Reply};
use regent_core::role::observe::{InstanceStatusReport, PeerReachability, ServerRunState};
use regent_core::role::{
    AgentStartReport, DesiredRole, Directive, DirectiveNumber, FencerGuarantee,
};
use regent_core::spec::ServiceSpec;
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::{InstanceRow, ServicePause, ServiceRole};
use regent_core::state::service::{DeclaredService, ServiceLifecycle};
use regent_core::state::version::{PRIMARY_ROLES_LEVEL, RENEWAL_REPORTS_LEVEL};
use regent_core::time::{ClockReading, Micros, WallMs};
use regent_rpc::clock::SystemClock;
use regent_rpc::convert::agent::{
    AgentHello, AgentLogRequest, AgentRequestOutcome, FromAgent, FromCoordinator,
    HELLO_REQUEST_NUMBER, Instruction, agent_message_to_proto, coordinator_message_from_proto,
};
use regent_rpc::pb::v1;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::instruct::build_instruction;
use super::observations::{ObservationStore, RelayedReport};
use super::relay::AgentReportRelay;
use super::report::DecisionReports;
use super::service_rows::{InstructionSourceRows, ServiceRowSubscriptions};
use super::stream::{AgentPeer, AgentStreamContext, CommandProposer, OutgoingMessages, serve};
use crate::tests::figures::service as declared;

const PATIENCE: Duration = Duration::from_secs(10);

fn orders() -> ServiceName {
    "orders".parse().unwrap()
}

fn name(name: &str) -> InstanceName {
    name.parse().unwrap()
}

/// Answers what it is told to answer, and keeps what was proposed.
struct FakeLog {
    replies: Mutex<VecDeque<Result<Reply, Status>>>,
    proposed: Mutex<Vec<StateCommand>>,
    /// One permit for each answer.
    gate: Arc<Semaphore>,
}

impl CommandProposer for FakeLog {
    fn propose(
        &self,
        _: Principal,
        _: Option<IdempotencyKey>,
        command: StateCommand,
        _: Instant,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        self.proposed.lock().push(command);
        let done = Reply::Done { revision: Revision(99) };
        let reply = self.replies.lock().pop_front().unwrap_or(Ok(done));
        let gate = self.gate.clone();
        async move {
            gate.acquire().await.unwrap().forget();
            reply
        }
        .boxed()
    }
}

/// One agent's stream, its log and its board.
struct Rig {
    service_rows: Arc<ServiceRowSubscriptions>,
    relay: Arc<AgentReportRelay>,
    log: Arc<FakeLog>,
    state: Arc<RwLock<ReplicatedState>>,
    says: Option<mpsc::Sender<Result<v1::AgentMessage, Status>>>,
    hears: OutgoingMessages,
}

fn start(nonce: u64) -> AgentStartReport {
    AgentStartReport {
        session: SessionId(5),
        nonce: Nonce(nonce),
        boot: 0,
        disk: 8,
        seen: DirectiveNumber::default(),
        data: None,
        fencer: FencerGuarantee::Armed,
        run: Nonce(0),
    }
}

fn accepted() -> Result<Reply, Status> {
    Ok(Reply::StartAccepted { boot: 1, lease_revision: Revision(0), revision: Revision(10) })
}

impl Rig {
    fn attach(replies: Vec<Result<Reply, Status>>) -> Self {
        let (service_rows, relay) =
            (Arc::new(ServiceRowSubscriptions::default()), Arc::new(AgentReportRelay::default()));
        let state = Arc::new(RwLock::new(ReplicatedState::default()));
        let gate = Arc::new(Semaphore::new(1_000));
        let (replies, proposed) = (Mutex::new(replies.into()), Mutex::default());
        let log = Arc::new(FakeLog { replies, proposed, gate });
        let parts = AgentStreamContext {
            node: NodeId(1),
            log: log.clone(),
            state: state.clone(),
            service_rows: service_rows.clone(),
            relay: relay.clone(),
            checks: Arc::default(),
            clock: Arc::new(SystemClock),
        };
        let agent = AgentPeer {
            principal: Principal::new(AccessRole::Agent, "orders/a"),
            service: orders(),
            instance: name("a"),
        };
        let hello = AgentHello {
            service: orders(),
            instance: name("a"),
            start: start(7),
            checks_settings: false,
            knows_sites: false,
            feature_level: 0,
        };
        let (says, incoming) = mpsc::channel(64);
        let hears = serve(parts, agent, hello, None, ReceiverStream::new(incoming)).unwrap();
        Self { service_rows, relay, log, state, says: Some(says), hears }
    }

    async fn say(&self, message: FromAgent) {
        self.says.as_ref().unwrap().send(Ok(agent_message_to_proto(&message))).await.unwrap();
    }

    async fn next(&mut self) -> Result<FromCoordinator, Status> {
        let next = tokio::time::timeout(PATIENCE, self.hears.recv()).await.expect("in time");
        next.expect("the stream is open")
            .map(|message| coordinator_message_from_proto(message).unwrap())
    }

    async fn outcome(&mut self) -> (u64, AgentRequestOutcome) {
        match self.next().await.unwrap() {
            FromCoordinator::Answer(number, outcome) => (number, outcome),
            other => panic!("{other:?}"),
        }
    }

    async fn instruction(&mut self) -> Instruction {
        match self.next().await.unwrap() {
            FromCoordinator::Instruction(instructed) => *instructed,
            other => panic!("{other:?}"),
        }
    }

    /// An entry at `revision` changed these rows.
    fn apply(&self, revision: u64, changes: Vec<RowChange>) {
        let revision = Revision(revision);
        let reply = Reply::Done { revision };
        let (clocks, audit) = (Vec::new(), Vec::new());
        let applied = AppliedEntry { revision, reply, changes, clocks, audit };
        self.service_rows.publish_applied_entry(&self.state.read(), &applied);
    }
}

pub(crate) fn put(spec: ServiceSpec) -> RowChange {
    let row = DeclaredService {
        life: ServiceLifecycle::Declared,
        created: Revision(1),
        changed: Revision(1),
        quarantine: None,
        spec,
    };
    RowChange::Service(orders(), Some(Arc::new(row)))
}

fn role(nonce: u64, revision: u64, order: DesiredRole) -> RowChange {
    let directive = Directive { epoch: Epoch::NONE, revision: Revision(revision), order };
    let row = InstanceRow {
        boot: 1,
        nonce: Nonce(nonce),
        disk: 8,
        session: SessionId(5),
        fencer: FencerGuarantee::Armed,
        run: Nonce(0),
        data: None,
        promised_directive: DirectiveNumber::default(),
        quarantined: None,
        directive,
        doubt: None,
    };
    let role = ServiceRole {
        epoch: Epoch::NONE,
        holder: None,
        lease: None,
        lapsed: None,
        confirmed: false,
        set: None,
        ack_sets: Vec::new(),
        uncovered_sets: Vec::new(),
        fence: None,
        promoted: None,
        routes_open: false,
        timeline: 2,
        paused: None,
        instances: [(name("a"), row)].into(),
        operation: None,
        failovers: Vec::new(),
        changed: Revision(revision),
    };
    RowChange::Role(orders(), Some(Arc::new(role)))
}

fn follow(upstream: &str) -> DesiredRole {
    DesiredRole::Follow { upstream: name(upstream) }
}

fn seen(run_state: ServerRunState) -> InstanceStatusReport {
    InstanceStatusReport { run_state, ..InstanceStatusReport::default() }
}

#[tokio::test]
async fn an_accepted_agent_receives_its_instruction_at_once_and_whenever_it_changes() {
    let mut rig = Rig::attach(vec![accepted()]);
    let (number, outcome) = rig.outcome().await;
    assert_eq!(number, HELLO_REQUEST_NUMBER);
    assert!(matches!(outcome, AgentRequestOutcome::Accepted { boot: 1, .. }), "{outcome:?}");
    // Rows from before the start say nothing of it, and nothing is told of them.
    rig.apply(9, vec![put(declared())]);
    rig.apply(10, vec![role(7, 10, DesiredRole::Wait)]);
    let instructed = rig.instruction().await;
    assert_eq!(instructed.directive.order, DesiredRole::Wait);
    assert_eq!(instructed.spec, declared());
    rig.apply(11, vec![role(7, 11, follow("b"))]);
    let instructed = rig.instruction().await;
    assert_eq!(instructed.directive.revision, Revision(11));
    assert_eq!(instructed.upstream().unwrap().address, "b.example.org:5432");
    // An entry that changes nothing of it is not told; a new address is.
    rig.apply(12, vec![role(7, 11, follow("b"))]);
    let mut moved = declared();
    moved.instances[1].address = "elsewhere:5432".into();
    rig.apply(13, vec![put(moved)]);
    let instructed = rig.instruction().await;
    assert_eq!(instructed.upstream().unwrap().address, "elsewhere:5432");
    assert_eq!(instructed.read_at.1, Revision(13));
}

#[tokio::test]
async fn a_repeated_start_that_changes_nothing_receives_the_directive_issued_meanwhile() {
    let mut rig = Rig::attach(vec![accepted()]);
    // The stream before it broke, and the order came then; the answer is of a later entry, which
    // changed no row, so that no newer rows will come.
    rig.apply(6, vec![put(declared()), role(7, 6, follow("b"))]);
    assert!(matches!(
        rig.outcome().await,
        (HELLO_REQUEST_NUMBER, AgentRequestOutcome::Accepted { .. })
    ));
    let instructed = rig.instruction().await;
    assert_eq!((instructed.directive.order, instructed.read_at.1), (follow("b"), Revision(6)));
    // Rows of another start of it, from before this one, say nothing to it.
    let mut other = Rig::attach(vec![accepted()]);
    other.apply(6, vec![put(declared()), role(3, 6, follow("b"))]);
    assert!(matches!(
        other.outcome().await,
        (HELLO_REQUEST_NUMBER, AgentRequestOutcome::Accepted { .. })
    ));
    other.apply(10, vec![role(7, 10, DesiredRole::Wait)]);
    assert_eq!(other.instruction().await.directive.order, DesiredRole::Wait);
}

#[test]
fn a_pause_is_sent_only_if_renewals_can_confirm_that_it_is_obeyed() {
    let (RowChange::Service(_, service), RowChange::Role(_, Some(was))) =
        (put(declared()), role(7, 6, follow("b")))
    else {
        panic!()
    };
    let (since, by, reason) = (Revision(5), "ann".to_owned(), "by hand".to_owned());
    let paused = Some(ServicePause { since, by, reason: reason.into() });
    let role = Some(Arc::new(ServiceRole { paused, ..(*was).clone() }));
    for (feature_level, instructed) in
        [(PRIMARY_ROLES_LEVEL, None), (RENEWAL_REPORTS_LEVEL, Some(since))]
    {
        let (service, role) = (service.clone(), role.clone());
        let rows = InstructionSourceRows {
            service,
            role,
            feature_level,
            ..InstructionSourceRows::default()
        };
        let instruction = build_instruction(&rows, &name("a"), SessionId(5)).unwrap();
        assert_eq!(instruction.paused, instructed, "level {feature_level}");
    }
}

#[tokio::test]
async fn a_refused_start_receives_no_instruction_and_may_be_retried() {
    let refused = Reply::Rejected(Rejection::FeatureLevel { need: 2, have: 1 });
    let mut rig = Rig::attach(vec![Ok(refused), accepted()]);
    rig.apply(10, vec![put(declared()), role(7, 10, DesiredRole::Wait)]);
    let (_, outcome) = rig.outcome().await;
    let AgentRequestOutcome::Refused(refused) = outcome else { panic!("{outcome:?}") };
    assert_eq!((refused.rule.as_str(), refused.transient), ("feature_level", false));
    // Nor does it get anything into the log, and nothing that it sees is believed.
    let covered = AgentLogRequest::Covered { epoch: Epoch::NONE, set: Revision(3) };
    rig.say(FromAgent::Ask(1, covered, None)).await;
    let (number, outcome) = rig.outcome().await;
    let AgentRequestOutcome::Refused(refused) = outcome else { panic!("{outcome:?}") };
    assert_eq!((number, refused.rule.as_str()), (1, "not_accepted"));
    rig.say(FromAgent::Observation(Box::new(seen(ServerRunState::Primary)))).await;
    rig.say(FromAgent::Ask(2, AgentLogRequest::Start(Box::new(start(7))), None)).await;
    assert!(matches!(rig.outcome().await, (2, AgentRequestOutcome::Accepted { .. })));
    assert_eq!(rig.instruction().await.directive.order, DesiredRole::Wait);
    assert_eq!(rig.log.proposed.lock().len(), 2, "both starts and nothing else");
}

#[tokio::test]
async fn a_later_start_of_the_same_instance_and_the_end_of_the_service_end_the_stream() {
    let mut rig = Rig::attach(vec![accepted()]);
    rig.apply(10, vec![put(declared()), role(7, 10, DesiredRole::Wait)]);
    rig.outcome().await;
    rig.instruction().await;
    rig.apply(11, vec![role(8, 11, DesiredRole::Wait)]);
    let ended = rig.next().await.unwrap_err();
    assert_eq!(ended.code(), Code::FailedPrecondition, "{ended}");

    let mut rig = Rig::attach(vec![accepted()]);
    rig.apply(10, vec![put(declared()), role(7, 10, DesiredRole::Wait)]);
    rig.outcome().await;
    rig.instruction().await;
    rig.apply(11, vec![RowChange::Service(orders(), None)]);
    assert_eq!(rig.next().await.unwrap_err().code(), Code::NotFound);

    let mut rig = Rig::attach(vec![accepted()]);
    rig.outcome().await;
    rig.service_rows.close();
    assert_eq!(rig.next().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn more_asks_than_may_wait_are_refused_and_hold_up_no_instruction() {
    let mut rig = Rig::attach(vec![accepted()]);
    rig.apply(10, vec![put(declared()), role(7, 10, DesiredRole::Wait)]);
    rig.outcome().await;
    rig.instruction().await;
    let permits = rig.log.gate.available_permits();
    rig.log.gate.acquire_many(permits as u32).await.unwrap().forget();
    for number in 1..=20 {
        let covered = AgentLogRequest::Covered { epoch: Epoch::NONE, set: Revision(number) };
        rig.say(FromAgent::Ask(number, covered, None)).await;
    }
    // One is under way and 16 wait.
    for refused in 18..=20 {
        let (number, outcome) = rig.outcome().await;
        let AgentRequestOutcome::Refused(why) = outcome else { panic!("{outcome:?}") };
        assert_eq!((number, why.rule.as_str(), why.transient), (refused, "overloaded", true));
    }
    rig.apply(11, vec![role(7, 11, follow("b"))]);
    assert_eq!(rig.instruction().await.directive.order, follow("b"));
    rig.log.gate.add_permits(100);
    for number in 1..=17 {
        let (answered, outcome) = rig.outcome().await;
        assert_eq!(answered, number, "in their order");
        assert!(matches!(outcome, AgentRequestOutcome::Committed { .. }), "{outcome:?}");
    }
}

#[tokio::test]
async fn what_cannot_be_read_ends_the_stream_with_the_field() {
    let mut rig = Rig::attach(vec![accepted()]);
    rig.outcome().await;
    let sight = v1::Sight { instance: "b".into(), ..v1::Sight::default() };
    let seen = v1::Observation { sights: vec![sight; 65], ..v1::Observation::default() };
    let message = Some(v1::agent_message::Message::Observation(seen));
    rig.says.as_ref().unwrap().send(Ok(v1::AgentMessage { message })).await.unwrap();
    let ended = rig.next().await.unwrap_err();
    assert_eq!(ended.code(), Code::InvalidArgument);
    assert!(ended.message().contains("sights"), "{ended}");
}

#[tokio::test]
async fn an_unreadable_observation_does_not_cost_a_start_its_answer() {
    let mut rig = Rig::attach(vec![accepted()]);
    rig.log.gate.forget_permits(1_000);
    let seen = v1::Observation { check: "127.0.0.1:0".into(), ..v1::Observation::default() };
    let message = Some(v1::agent_message::Message::Observation(seen));
    let says = rig.says.clone().unwrap();
    says.send(Ok(v1::AgentMessage { message })).await.unwrap();
    let free = says.max_capacity();
    crate::tests::rig::eventually("the node has read it", || says.capacity() == free).await;
    rig.log.gate.add_permits(1);
    let (number, outcome) = rig.outcome().await;
    assert!(
        number == HELLO_REQUEST_NUMBER && matches!(outcome, AgentRequestOutcome::Accepted { .. }),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn the_relay_holds_an_agent_until_the_leader_knows_that_it_is_gone() {
    let mut rig = Rig::attach(vec![accepted()]);
    rig.apply(10, vec![put(declared()), role(7, 10, DesiredRole::Wait)]);
    rig.outcome().await;
    rig.instruction().await;
    assert_eq!(rig.relay.count(), 1);
    rig.say(FromAgent::Observation(Box::new(seen(ServerRunState::Standby)))).await;
    crate::tests::rig::eventually("it is heard", || rig.relay.has_unsent_reports()).await;
    rig.says = None;
    crate::tests::rig::eventually("it is gone", || rig.relay.has_unreported_disconnect()).await;
    assert_eq!(rig.relay.count(), 1, "nobody has been told");
}

fn instructed(
    instance: &str,
    stream: u64,
    age_ms: u64,
    run: Option<ServerRunState>,
    lost: bool,
) -> RelayedReport {
    let observation = run.map(seen);
    let age = Micros::from_ms(age_ms);
    RelayedReport { service: orders(), instance: name(instance), stream, age, observation, lost }
}

/// A state in which [`declared`] is declared.
pub(crate) fn state() -> ReplicatedState {
    use regent_core::command::{CommandEntry, Expect};
    use regent_core::id::Incarnation;
    use regent_core::timing::RaftTimingProfile;
    let mut state = ReplicatedState::default();
    let incarnation = Incarnation { counter: 1, id: 2 };
    let commands = [
        StateCommand::Cluster(ClusterCommand::Bootstrap {
            incarnation,
            cluster: "test".into(),
            timing: RaftTimingProfile::LAN,
        }),
        StateCommand::Spec(ServiceSpecCommand::Put {
            spec: Box::new(declared()),
            expect: Expect::Any,
            settings: None,
        }),
    ];
    for (command, revision) in commands.iter().zip(1..) {
        let entry =
            CommandEntry::new(WallMs(1), Principal::cluster_identity(), None, command).encode();
        let applied = state.apply(Revision(revision), &entry);
        assert!(!matches!(applied.reply, Reply::Rejected(_)), "{:?}", applied.reply);
    }
    state
}

#[test]
fn the_desk_takes_what_is_newest_and_only_of_declared_instances_and_only_of_a_leader() {
    let (observations, state) = (ObservationStore::default(), state());
    let now = ClockReading::at_us(10_000_000);
    let run = |observations: &ObservationStore| {
        observations
            .lock_observations()
            .latest_report(&orders(), &name("a"))
            .map(|f| f.observation.run_state)
    };
    let up = || vec![instructed("a", 1, 0, Some(ServerRunState::Primary), false)];
    assert!(!observations.record_batch(&state, NodeId(1), up(), now), "it does not lead");
    assert!(observations.start_accepting_reports());
    assert!(observations.record_batch(&state, NodeId(1), up(), now));
    assert_eq!(run(&observations), Some(ServerRunState::Primary));
    // The agent is at another node by now; what the one before has left of it is older.
    let moved = vec![instructed("a", 1, 0, Some(ServerRunState::Stopping), false)];
    assert!(observations.record_batch(&state, NodeId(2), moved, now.plus(Micros::from_ms(50))));
    let late = vec![instructed("a", 1, 90, Some(ServerRunState::Primary), true)];
    assert!(observations.record_batch(&state, NodeId(1), late, now.plus(Micros::from_ms(60))));
    assert_eq!(run(&observations), Some(ServerRunState::Stopping));
    assert_eq!(
        observations
            .lock_observations()
            .latest_report(&orders(), &name("a"))
            .unwrap()
            .disconnected_at,
        None
    );
    let gone = vec![instructed("a", 1, 0, None, true)];
    assert!(observations.record_batch(&state, NodeId(2), gone, now.plus(Micros::from_ms(70))));
    assert!(
        observations
            .lock_observations()
            .latest_report(&orders(), &name("a"))
            .unwrap()
            .disconnected_at
            .is_some()
    );

    let stranger = vec![instructed("x", 1, 0, Some(ServerRunState::Primary), false)];
    assert!(observations.record_batch(&state, NodeId(1), stranger, now));
    assert!(observations.lock_observations().latest_report(&orders(), &name("x")).is_none());
    observations.drop_if_instance_undeclared(&ReplicatedState::default(), &orders());
    assert_eq!(run(&observations), None, "it is declared no more");
    assert!(observations.record_batch(&state, NodeId(1), up(), now));
    observations.clear_and_stop_accepting();
    assert_eq!(run(&observations), None);
}

#[test]
fn a_line_of_the_report_is_news_once_and_stays_for_who_asks() {
    let reports = DecisionReports::default();
    let line = |text: &str| DecisionExplanation { acted: false, text: text.into() };
    let first = vec![line("orders: b is behind"), line("carts: nobody is primary")];
    assert_eq!(reports.record_explanations(first.clone(), WallMs(1)).len(), 2);
    assert!(reports.record_explanations(first, WallMs(2)).is_empty());
    let next = vec![line("orders: b is behind"), line("orders: c is lost")];
    assert_eq!(reports.record_explanations(next, WallMs(3)), vec![line("orders: c is lost")]);
    let said: Vec<_> =
        reports.explanations_for(&orders()).into_iter().map(|said| said.at).collect();
    assert_eq!(said, vec![WallMs(1), WallMs(3)]);
    let many = (0..100).map(|at| line(&format!("orders: {at}"))).collect();
    reports.record_explanations(many, WallMs(4));
    assert_eq!(reports.explanations_for(&orders()).len(), 32);
    assert_eq!(reports.explanations_for(&"carts".parse().unwrap()).len(), 1);
    reports.retain_services(|service| service == "orders");
    assert!(reports.explanations_for(&"carts".parse().unwrap()).is_empty());
}

#[test]
fn an_agent_of_an_ended_node_counts_as_lost_once_its_database_refuses_connections() {
    let (observations, state, now) =
        (ObservationStore::default(), state(), ClockReading::at_us(1 << 30));
    let is_lost = || {
        observations
            .lock_observations()
            .latest_report(&orders(), &name("a"))
            .unwrap()
            .disconnected_at
            .is_some()
    };
    observations.start_accepting_reports();
    observations.record_batch(
        &state,
        NodeId(1),
        vec![instructed("a", 1, 0, Some(ServerRunState::Primary), false)],
        now,
    );
    observations.record_coordinator_exit(NodeId(1), now);
    assert!(!is_lost(), "the agent may be on its way to the next node");
    let mut standby = instructed("b", 1, 0, Some(ServerRunState::Standby), false);
    let sight = PeerReachability {
        instance: name("a"),
        last_answer_age_ms: None,
        refused: true,
        last_attempt_age_ms: 0,
    };
    standby.observation.as_mut().unwrap().peer_probes = vec![sight];
    observations.record_batch(&state, NodeId(2), vec![standby], now);
    assert!(is_lost());
}
