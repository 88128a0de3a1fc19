//! Simulated agents that have no database. They use the real protocol and port, apply each desired
//! role immediately, and fence nothing.
//!
//! They change routes within milliseconds, so routers can be tested without PostgreSQL, and one
//! machine can simulate a large fleet. They prove nothing about the safety of a failover. The
//! instances of a service share one simulated WAL, so none ever lags. They report and renew at the
//! same intervals as real agents (see [`PollingMode`]).

mod probes;
mod shared;

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_core::agent::idle_polling::{self, PollingMode, RENEWAL_LATE_AFTER};
use regent_core::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use regent_core::lease::holder::RenewalRate;
use regent_core::role::observe::{InstanceStatusReport, PeerReachability};
use regent_core::role::{
    AgentStartReport, DataDirectoryIdentity, DesiredRole, DirectiveNumber, FenceAckKind,
    FencerGuarantee, LeaseHolderInstant, MachineBoot, PrimaryRenewalReport, Receipt,
};
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::{ClockReading, Micros};
use regent_rpc::client::{AgentSender, AgentStream, Client, Session, SessionLease, SessionOptions};
use regent_rpc::clock::{Clock as _, SystemClock};
use regent_rpc::convert::agent::{
    AgentHello, AgentLogRequest, AgentRequestOutcome, FromCoordinator, HELLO_REQUEST_NUMBER,
    Instruction,
};
use regent_rpc::convert::common::Freshness;
use tokio::time::Instant;

use probes::SimulatedProbes;
pub use shared::SimulatedServiceState;

/// Delay before reopening a session or a stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The maximum staleness that a real agent allows when it reads the service's policy.
const MAX_POLICY_AGE_MS: u64 = 5_000;

/// A simulated database instance.
#[derive(Clone, Debug)]
pub struct SimulatedInstance {
    /// The instance's name in the service declaration.
    pub name: InstanceName,
    /// Random value that serves as both the disk id and the nonce of the agent's only start.
    pub disk_id: u64,
    /// Address at which the instance's agent answers health checks.
    pub check_address: String,
    /// True while the instance accepts writes, as its agent would report.
    pub accepts_writes: Arc<AtomicBool>,
}

impl SimulatedInstance {
    /// Returns true if the instance currently accepts writes.
    pub fn is_writable(&self) -> bool {
        self.accepts_writes.load(Ordering::SeqCst)
    }
}

/// A session that is abandoned on drop without notifying the coordinators, as if its host had
/// failed.
struct AbandonOnDrop(Session);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// Runs the simulated agent of instance `one` until the task is cancelled. Cancelling the task
/// simulates the loss of the host.
pub async fn simulate_agent(
    client: Client,
    service: ServiceName,
    one: SimulatedInstance,
    shared: Arc<SimulatedServiceState>,
) {
    let mut session: Option<AbandonOnDrop> = None;
    client.choose_nearby_coordinator(&service).await;
    let mut agent = SimulatedAgent::new(&one, &service, &shared);
    loop {
        shared.wait_until_not_silent(&one.name).await;
        // A real agent reads the policy before each connection, so cause the same load.
        let found = client.get_service(&service, Freshness::MaxAgeMs(MAX_POLICY_AGE_MS)).await;
        if let Some(spec) = found.ok().and_then(|it| it.service?.spec) {
            let first = spec.instances.iter().max_by_key(|it| (it.priority, Reverse(&it.name)));
            agent.is_initialized_as_primary = first.map(|it| it.name == one.name.as_str());
        }
        if agent.is_initialized_as_primary.is_none() {
            tokio::time::sleep(RECONNECT_DELAY).await;
            continue;
        }
        // Reuse the session across streams, because its leases survive the loss of a coordinator.
        if session.as_ref().is_none_or(|open| open.0.hold().needs_new_session()) {
            session = agent.open_session(&client).await;
        }
        if let Some(session) = &mut session {
            agent.run_stream(&client, session).await;
            // A real agent leaves idle polling for as long as it is not connected.
            session.0.hold().set_renewal_rate(agent.awake_renewal_rate);
            shared.set_idle(&one.name, false);
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// State of a simulated agent, which outlasts its streams to the coordinators.
struct SimulatedAgent<'a> {
    instance: &'a SimulatedInstance,
    service: &'a ServiceName,
    shared: &'a SimulatedServiceState,
    boot: u64,
    /// Whether this instance begins with a primary's data, as the one with the highest priority
    /// does. `None` until the agent has read the service's declaration.
    is_initialized_as_primary: Option<bool>,
    /// Number of the newest directive (desired role) that the agent has applied. It is reported
    /// with each agent start.
    last_directive: DirectiveNumber,
    /// The renewal rate for the agent's role outside idle polling.
    awake_renewal_rate: RenewalRate,
    last_request_id: u64,
    /// The newest request that is still unanswered. It is not sent again, because each repeat would
    /// add an entry to a Raft log that is already slow.
    pending_request: Option<AgentLogRequest>,
    has_repeated_start: bool,
    /// Revision of the grant (the log entry that made this instance the primary) to which its lease
    /// renewals refer.
    grant_revision: Revision,
    holds_lease: bool,
    probes: SimulatedProbes,
    /// The last report sent. `None` forces the next report to be sent immediately.
    last_report: Option<InstanceStatusReport>,
    /// When the next report is due.
    next_report_at: ClockReading,
    /// When the agent last had a change to report.
    last_change_at: ClockReading,
    /// When the agent last saw a sign of a fault, or was neither a primary nor a following standby.
    last_suspicion_at: ClockReading,
}

impl<'a> SimulatedAgent<'a> {
    fn new(
        instance: &'a SimulatedInstance,
        service: &'a ServiceName,
        shared: &'a SimulatedServiceState,
    ) -> Self {
        let now = SystemClock.now();
        Self {
            instance,
            service,
            shared,
            boot: 0,
            is_initialized_as_primary: None,
            last_directive: DirectiveNumber::default(),
            awake_renewal_rate: RenewalRate::Usual,
            last_request_id: 0,
            pending_request: None,
            has_repeated_start: false,
            grant_revision: Revision(0),
            holds_lease: false,
            probes: SimulatedProbes::new(service.as_str(), now),
            last_report: None,
            next_report_at: now,
            last_change_at: now,
            last_suspicion_at: now,
        }
    }

    /// Opens a new session. The lease of the previous one has ended, so the instance keeps
    /// accepting writes only if quorum confirmations can replace that lease.
    async fn open_session(&mut self, client: &Client) -> Option<AbandonOnDrop> {
        self.instance.accepts_writes.fetch_and(self.shared.confirms_quorum(), Ordering::SeqCst);
        self.grant_revision = Revision(0);
        let options = SessionOptions { ttl: Duration::from_secs(3), ..Default::default() };
        Session::open(client, options).await.ok().map(AbandonOnDrop)
    }

    /// Opens a stream to a coordinator, and runs the agent until that stream breaks.
    async fn run_stream(&mut self, client: &Client, session: &mut AbandonOnDrop) -> Option<()> {
        (self.pending_request, self.has_repeated_start) = (None, false);
        self.next_report_at = SystemClock.now();
        let mut hold = session.0.hold();
        let start = self.agent_start(&hold);
        let (service, instance) = (self.service.clone(), self.instance.name.clone());
        let hello = AgentHello {
            service,
            instance,
            start,
            checks_settings: false,
            knows_sites: false,
            feature_level: FEATURE_LEVEL,
        };
        let mut stream = AgentStream::connect(client, hello, Duration::from_secs(1)).await.ok()?;
        let (mut changes, mut losses) = (hold.subscribe(), self.shared.watch_failures());
        let (mut instruction, mut next_turn) = (None, Instant::now());
        loop {
            // Most wake-ups are renewal acknowledgements, which change nothing observable and so
            // need no new probe.
            let mut should_poll = true;
            tokio::select! {
                heard = stream.receiver.next() => match heard.ok()?? {
                    FromCoordinator::Answer(
                        HELLO_REQUEST_NUMBER,
                        AgentRequestOutcome::Accepted { boot, .. },
                    ) => self.boot = boot,
                    FromCoordinator::Answer(HELLO_REQUEST_NUMBER, _) => return None,
                    FromCoordinator::Answer(to, _) if to == self.last_request_id => {
                        self.pending_request = None;
                        continue;
                    }
                    FromCoordinator::Call if self.probes.poll_mode.idle_polling_interval().is_some() => {
                        self.last_report = None;
                    }
                    FromCoordinator::Instruction(new) => instruction = Some(new),
                    _ => {}
                },
                changed = changes.changed() => {
                    changed.ok()?;
                    should_poll = next_turn <= Instant::now();
                }
                changed = losses.changed() => {
                    changed.ok()?;
                    self.probes.update_ping_timeout();
                }
                () = tokio::time::sleep_until(next_turn), if instruction.is_some() => {}
            }
            if self.shared.is_silent(&self.instance.name) {
                // Simulate an unresponsive host: the stream and connections stay open but carry no
                // traffic.
                hold.abandon();
                self.instance.accepts_writes.store(false, Ordering::SeqCst);
                // The instance has lost its replication streams too, so it does not stay idle.
                self.last_report = None;
                self.shared.wait_until_not_silent(&self.instance.name).await;
                return None;
            }
            if hold.needs_new_session() {
                // Like a real agent, keep the stream and replace only the session. The coordinator
                // sends a new instruction if that changes the lease.
                *session = self.open_session(client).await?;
                hold = session.0.hold();
                changes = hold.subscribe();
                self.repeat_start(&hold, &stream.sender)?;
            }
            if let Some(instruction) = &instruction {
                let wait = self.step(instruction, &hold, &stream.sender, should_poll)?;
                next_turn = Instant::now() + Duration::from_micros(wait.0);
            }
        }
    }

    fn agent_start(&self, hold: &SessionLease) -> AgentStartReport {
        AgentStartReport {
            session: hold.id(),
            nonce: Nonce(self.instance.disk_id),
            boot: self.boot,
            disk: self.instance.disk_id,
            seen: self.last_directive,
            data: Some(DataDirectoryIdentity {
                system: 1,
                generation: self.instance.disk_id,
                epoch: self.shared.wal_position().epoch,
                position: Some(self.shared.wal_position()),
                out_of_recovery: self.is_initialized_as_primary == Some(true)
                    && self.last_directive.epoch == Epoch::NONE,
            }),
            fencer: FencerGuarantee::Armed,
            run: Nonce(0),
        }
    }

    /// Registers the agent again on the open stream.
    fn repeat_start(&mut self, hold: &SessionLease, to: &AgentSender) -> Option<()> {
        (self.last_request_id, self.pending_request) = (self.last_request_id + 1, None);
        to.ask(self.last_request_id, AgentLogRequest::Start(Box::new(self.agent_start(hold)))).ok()
    }

    /// Applies the desired role, and sends a report if one is due or something has changed. Returns
    /// the time until the next step.
    fn step(
        &mut self,
        instruction: &Instruction,
        hold: &SessionLease,
        to: &AgentSender,
        should_poll: bool,
    ) -> Option<Micros> {
        let (now, led) = (SystemClock.now(), self.instance.is_writable());
        self.apply_instruction(instruction, hold, to)?;
        let leads = self.instance.is_writable();
        let report = if should_poll || led != leads { self.poll(instruction, now) } else { None };
        let renewed = leads.then(|| hold.facts(instruction.lease_revision).renewed_at).flatten();
        let late = renewed.map(|sent| sent.plus(RENEWAL_LATE_AFTER));
        let idles = idle_polling::allows_idle_session(&instruction.directive.order)
            && !instruction.is_expected_primary;
        self.awake_renewal_rate = if idles { RenewalRate::Idle } else { RenewalRate::Usual };
        let (poll_interval, awake) = (self.probes.poll_mode, self.awake_renewal_rate);
        let is_late =
            !instruction.compares_clocks_rarely && late.is_some_and(|late| !now.is_before(late));
        hold.set_renewal_rate(if is_late {
            awake
        } else {
            poll_interval.instructed_renewal_schedule(awake, instruction)
        });
        if let Some(seen) = report {
            if poll_interval != PollingMode::Busy {
                hold.piggyback_renewal();
            }
            to.observe(seen).ok()?;
        }
        let missed = instruction
            .holder
            .as_ref()
            .and_then(|it| self.probes.ping_times_out_at(self.shared, it));
        let timers = [late, missed].into_iter().flatten().filter(|at| now.is_before(*at));
        timers.chain([self.next_report_at]).map(|at| at.since(now)).min()
    }

    /// Probes the simulated state and adjusts the poll interval. Returns a report if one is due.
    fn poll(
        &mut self,
        instruction: &Instruction,
        now: ClockReading,
    ) -> Option<InstanceStatusReport> {
        let mut seen = self.probes.observe(self.instance, self.shared, instruction, now);
        let follows = matches!(instruction.directive.order, DesiredRole::Follow { .. });
        let do_commits_wait = match &instruction.directive.order {
            DesiredRole::Lead { set } => {
                let members = seen.senders.iter().filter(|it| set.members.contains(&it.standby));
                members.count() < set.k as usize
            }
            _ => false,
        };
        if !(follows || self.instance.is_writable())
            || do_commits_wait
            || seen.peer_probes.iter().any(PeerReachability::has_failed)
        {
            self.last_suspicion_at = now;
        }
        let poll_interval = PollingMode::choose(
            now.since(self.last_change_at),
            now.since(self.last_suspicion_at),
            instruction.idle_polling_interval_ms,
        );
        let wakes = self.probes.poll_mode.idle_polling_interval().is_some()
            && poll_interval.idle_polling_interval().is_none();
        // A real primary's agent reports the loss of a standby that commits do not need only with
        // its next periodic report.
        let has_urgent_change = self.last_report.as_mut().is_none_or(|last| {
            if !do_commits_wait {
                last.senders.clone_from(&seen.senders);
            }
            seen.has_significant_change(last) || seen.accepted_directive != last.accepted_directive
        });
        if wakes || has_urgent_change {
            (self.probes.poll_mode, self.last_change_at) = (PollingMode::Busy, now);
        } else if now.is_before(self.next_report_at) {
            return None;
        } else {
            self.probes.poll_mode = poll_interval;
        }
        (seen.idle_interval_ms, self.next_report_at) =
            (self.probes.poll_mode.idle_polling_interval_ms(), self.probes.next_report_at(now));
        self.shared.set_idle(&self.instance.name, seen.idle_interval_ms > 0);
        Some(self.last_report.insert(seen).clone())
    }

    fn apply_instruction(
        &mut self,
        instruction: &Instruction,
        hold: &SessionLease,
        to: &AgentSender,
    ) -> Option<()> {
        let before = std::mem::replace(&mut self.last_directive, instruction.directive.number());
        if instruction.must_repeat_start && !std::mem::replace(&mut self.has_repeated_start, true) {
            self.repeat_start(hold, to)?;
        }
        let mut leads = false;
        let ask = match &instruction.directive.order {
            DesiredRole::Lead { set } => {
                hold.set_report(Some(PrimaryRenewalReport {
                    armed: FencerGuarantee::Armed,
                    boot: MachineBoot(self.instance.disk_id),
                    sent: LeaseHolderInstant(0),
                    watermark: self.shared.watermark(instruction.epoch),
                    pause: None,
                    policy: instruction.policy_revision,
                    set: Some(set.revision),
                    hold_limit_ms: 0,
                    promises: None,
                }));
                // A grant that is older than the session belongs to an earlier session.
                if instruction.lease_revision.0 > hold.id().0
                    && std::mem::replace(&mut self.grant_revision, instruction.lease_revision)
                        != instruction.lease_revision
                {
                    hold.granted(instruction.lease_revision);
                }
                let is_held = instruction.lease_revision > Revision(0)
                    && hold.is_held(instruction.lease_revision);
                // Report immediately, because a real agent wakes up when it loses or regains its
                // lease.
                if std::mem::replace(&mut self.holds_lease, is_held) != is_held {
                    self.last_report = None;
                }
                leads = is_held
                    || self.shared.confirms_quorum()
                        && self.instance.is_writable()
                        && before.epoch == instruction.epoch;
                let epoch = instruction.epoch;
                match leads {
                    false => None,
                    true => {
                        let switch = self.shared.record_promotion(epoch, instruction.timeline);
                        let timeline = self.shared.wal_position().timeline;
                        if !instruction.routes_open {
                            Some(AgentLogRequest::Promoted { epoch, timeline, switch })
                        } else if !instruction.is_sync_set_covered {
                            Some(AgentLogRequest::Covered { epoch, set: set.revision })
                        } else {
                            None
                        }
                    }
                }
            }
            DesiredRole::Detach { fence } | DesiredRole::Fetch { fence, .. } => {
                Some(self.receipt(*fence, FenceAckKind::Recruited))
            }
            DesiredRole::Stop { fence } => Some(self.receipt(*fence, FenceAckKind::Stopped)),
            DesiredRole::Resign { fence } => Some(self.receipt(*fence, FenceAckKind::Resigned)),
            DesiredRole::Wait | DesiredRole::Follow { .. } | DesiredRole::Quarantined => None,
        };
        self.instance.accepts_writes.store(leads, Ordering::SeqCst);
        if leads && instruction.routes_open {
            self.shared.set_routed(&self.instance.name);
        }
        if let Some(ask) = ask.filter(|ask| self.pending_request.as_ref() != Some(ask)) {
            self.pending_request = Some(ask.clone());
            self.last_request_id += 1;
            to.ask(self.last_request_id, ask).ok()?;
        }
        Some(())
    }

    fn receipt(&self, fence: Revision, proof: FenceAckKind) -> AgentLogRequest {
        let receipt = Receipt {
            instance: self.instance.name.clone(),
            fence,
            proof,
            position: Some(self.shared.wal_position()),
            boot: self.boot,
            nonce: Nonce(self.instance.disk_id),
            generation: self.instance.disk_id,
            is_proven: true,
        };
        AgentLogRequest::Receipt(Box::new(receipt), None)
    }
}
