//! Instances without a database: agents that speak the real protocol over the real port, obey at
//! once, and guard nothing. With them routes change in milliseconds, so that what routers make of
//! that can be tried without PostgreSQL, and one machine can play a fleet. They prove nothing about
//! a failover itself.
//!
//! They share one WAL, so each of them holds all of it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use regent_core::agent::calm;
use regent_core::id::{Epoch, InstanceName, Nonce, Revision, ServiceName};
use regent_core::lease::holder::Pace;
use regent_core::role::observe::{Canary, Observation, Probe, Receiver, Run, Sender, Sight};
use regent_core::role::{
    AgentStart, Armed, DataIdentity, DirectiveNumber, HolderInstant, HolderReport, Lsn,
    MachineBoot, Order, Position, Proof, Receipt,
};
use regent_core::time::Micros;
use regent_rpc::client::{AgentSender, AgentStream, Client, Session, SessionLease, SessionOptions};
use regent_rpc::convert::agent::{Ask, FromCoordinator, HELLO, Hello, Instruction, Outcome};
use tokio::sync::watch;

/// How often each of them says what it sees: as often as a calm agent does by default.
const TICK: Duration = Duration::from_micros(calm::interval(Micros::from_ms(200)).0);
/// Before a session or a stream is opened again.
const PAUSE: Duration = Duration::from_millis(20);

/// The WAL of all instances.
#[derive(Debug)]
struct Wal {
    at: Position,
    /// Where the newest epoch began.
    switch: Lsn,
}

/// What all instances of a service have in common.
#[derive(Debug)]
pub struct Shared {
    wal: Mutex<Wal>,
    /// Instances whose hosts are lost.
    gone: watch::Sender<BTreeSet<InstanceName>>,
}

impl Shared {
    /// A service that has never had a primary.
    pub fn new() -> Arc<Self> {
        let at = Position { epoch: Epoch::NONE, end: Lsn(100), timeline: 1 };
        Arc::new(Self {
            wal: Mutex::new(Wal { at, switch: Lsn(0) }),
            gone: watch::Sender::default(),
        })
    }

    /// The others see no more of `name`. The caller ends the task that plays it.
    pub fn lose(&self, name: &InstanceName) {
        self.gone.send_if_modified(|gone| gone.insert(name.clone()));
    }

    /// The others see `name` again.
    pub fn find(&self, name: &InstanceName) {
        self.gone.send_if_modified(|gone| gone.remove(name));
    }

    fn has_lost(&self, name: &InstanceName) -> bool {
        self.gone.borrow().contains(name)
    }

    fn at(&self) -> Position {
        self.wal.lock().at
    }

    /// An instance is primary under `epoch`. Returns where the timeline of this epoch began.
    fn led(&self, epoch: Epoch, timeline: u32) -> Lsn {
        let mut wal = self.wal.lock();
        if wal.at.epoch < epoch {
            wal.switch = wal.at.end;
            wal.at = Position { epoch, end: Lsn(wal.at.end.0 + 1), timeline };
        }
        wal.switch
    }
}

/// One of them.
#[derive(Clone, Debug)]
pub struct Instance {
    /// As declared.
    pub name: InstanceName,
    /// Drawn once: its disk, and the nonce of its only start.
    pub disk: u64,
    /// Where its agent answers health checks.
    pub check: String,
    /// Whether it takes writes, as its agent would say.
    pub leads: Arc<AtomicBool>,
}

impl Instance {
    /// Whether it takes writes now.
    pub fn leads(&self) -> bool {
        self.leads.load(Ordering::SeqCst)
    }
}

/// A session that ends as that of a lost host does: no node is told.
struct Silent(Session);

impl Drop for Silent {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

/// Plays `one` for as long as the task lives. To end the task is to lose the host.
pub async fn play(client: Client, service: ServiceName, one: Instance, shared: Arc<Shared>) {
    let (mut boot, mut seen) = (0, DirectiveNumber::default());
    let mut session: Option<Silent> = None;
    loop {
        // What a session holds outlives a stream: a node that is gone takes nothing from it.
        if session.as_ref().is_none_or(|open| open.0.over().is_some()) {
            one.leads.store(false, Ordering::SeqCst);
            let options = SessionOptions { ttl: Duration::from_secs(3), ..Default::default() };
            session = Session::open(&client, options).await.ok().map(Silent);
        }
        let Some(Silent(session)) = &session else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let life = Life {
            one: &one,
            service: &service,
            shared: &shared,
            boot: &mut boot,
            seen: &mut seen,
            told: None,
            asked: 0,
            open: None,
        };
        life.run(&client, session).await;
        tokio::time::sleep(PAUSE).await;
    }
}

/// One stream of a session.
struct Life<'a> {
    one: &'a Instance,
    service: &'a ServiceName,
    shared: &'a Shared,
    boot: &'a mut u64,
    /// The highest directive that it obeyed: what a start has to know of.
    seen: &'a mut DirectiveNumber,
    told: Option<Instruction>,
    asked: u64,
    /// The newest request, until its answer. Each repetition would be an entry of a log that is slow already.
    open: Option<Ask>,
}

impl Life<'_> {
    /// Ends when the session is over, or the stream broke.
    async fn run(mut self, client: &Client, session: &Session) -> Option<()> {
        let hold = session.hold();
        let start = AgentStart {
            session: session.id(),
            nonce: Nonce(self.one.disk),
            boot: *self.boot,
            disk: self.one.disk,
            seen: *self.seen,
            data: Some(DataIdentity {
                system: 1,
                generation: self.one.disk,
                epoch: self.shared.at().epoch,
                position: Some(self.shared.at()),
                out_of_recovery: false,
            }),
            fencer: Armed::Armed,
            run: Nonce(0),
        };
        let (service, instance) = (self.service.clone(), self.one.name.clone());
        let hello = Hello {
            service,
            instance,
            start,
            checks_settings: false,
            knows_sites: false,
            feature_level: 0,
        };
        let mut stream = AgentStream::connect(client, hello, Duration::from_secs(1)).await.ok()?;
        let (mut changes, mut losses) = (hold.subscribe(), self.shared.gone.subscribe());
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut said = None;
        loop {
            tokio::select! {
                heard = stream.receiver.next() => match heard.ok()?? {
                    FromCoordinator::Answer(HELLO, Outcome::Accepted { boot, mark, .. }) => {
                        *self.boot = boot;
                        hold.granted(mark);
                    }
                    FromCoordinator::Answer(HELLO, _) => return None,
                    FromCoordinator::Answer(to, _) if to == self.asked => {
                        self.open = None;
                        continue;
                    }
                    FromCoordinator::Answer(..) | FromCoordinator::Check(_) => continue,
                    FromCoordinator::Keys(_) => continue,
                    FromCoordinator::Instruction(told) => self.told = Some(*told),
                },
                changed = changes.changed() => changed.ok()?,
                // An agent notices at once that the stream from a killed host has ended.
                changed = losses.changed() => changed.ok()?,
                _ = tick.tick() => {
                    hold.send_along();
                    said = None;
                }
            }
            if hold.over().is_some() {
                return None;
            }
            if let Some(told) = self.told.take() {
                self.obey(&told, &hold, &stream.sender)?;
                // As an agent does: at its interval, and when something has changed.
                let seen = self.sees(&told);
                if said.as_ref() != Some(&seen) {
                    stream.sender.observe(said.insert(seen).clone()).ok()?;
                }
                self.told = Some(told);
            }
        }
    }

    fn obey(&mut self, told: &Instruction, hold: &SessionLease, to: &AgentSender) -> Option<()> {
        *self.seen = told.directive.number();
        hold.set_pace(if calm::idles(&told.directive.order) { Pace::Idle } else { Pace::Usual });
        let mut leads = false;
        let ask = match &told.directive.order {
            Order::Lead { set } => {
                hold.granted(told.mark);
                hold.carry(Some(HolderReport {
                    armed: Armed::Armed,
                    boot: MachineBoot(self.one.disk),
                    sent: HolderInstant(0),
                    watermark: None,
                    pause: None,
                    policy: told.policy,
                    set: Some(set.revision),
                    hold_limit_ms: 0,
                }));
                leads = told.mark > Revision(0) && hold.is_held(told.mark);
                let epoch = told.epoch;
                match leads {
                    false => None,
                    true => {
                        let switch = self.shared.led(epoch, told.timeline);
                        let timeline = self.shared.at().timeline;
                        if !told.routes_open {
                            Some(Ask::Promoted { epoch, timeline, switch })
                        } else if !told.covered {
                            Some(Ask::Covered { epoch, set: set.revision })
                        } else {
                            None
                        }
                    }
                }
            }
            Order::Detach { fence } | Order::Fetch { fence, .. } => {
                Some(self.receipt(*fence, Proof::Recruited))
            }
            Order::Stop { fence } => Some(self.receipt(*fence, Proof::Stopped)),
            Order::Resign { fence } => Some(self.receipt(*fence, Proof::Resigned)),
            Order::Wait | Order::Follow { .. } | Order::Quarantined => None,
        };
        self.one.leads.store(leads, Ordering::SeqCst);
        if let Some(ask) = ask.filter(|ask| self.open.as_ref() != Some(ask)) {
            self.open = Some(ask.clone());
            self.asked += 1;
            to.ask(self.asked, ask).ok()?;
        }
        Some(())
    }

    fn receipt(&self, fence: Revision, proof: Proof) -> Ask {
        let receipt = Receipt {
            instance: self.one.name.clone(),
            fence,
            proof,
            position: Some(self.shared.at()),
            boot: *self.boot,
            nonce: Nonce(self.one.disk),
            generation: self.one.disk,
            is_proven: true,
        };
        Ask::Receipt(Box::new(receipt), None)
    }

    fn sees(&self, told: &Instruction) -> Observation {
        let others = || told.spec.instances.iter().map(|one| one.name.clone());
        let others = || others().filter(|name| *name != self.one.name);
        let (at, leads) = (self.shared.at(), self.one.leads());
        let mut seen = Observation {
            position: Some(at),
            probe: Probe::Answered(1),
            seen: told.directive.number(),
            check: self.one.check.clone(),
            sights: others()
                .map(|instance| Sight {
                    refused: self.shared.has_lost(&instance),
                    instance,
                    answered_ms: Some(0),
                    tried_ms: 0,
                })
                .collect(),
            ..Observation::default()
        };
        match &told.directive.order {
            Order::Lead { set } => {
                seen.run = if leads { Run::Primary } else { Run::Standby };
                seen.canary = Some(Canary { age_ms: 0, returned: Some(true) });
                seen.set_in_force = Some(set.revision);
                seen.covered = Some(set.revision);
                seen.prepared = told.prepare;
                seen.serving = told.epoch;
                let streams = |to| Sender { to, streams: true, is_sync: true, flushed: at.end };
                let here = others().filter(|name| !self.shared.has_lost(name));
                seen.senders = here.map(streams).collect();
            }
            Order::Resign { .. } | Order::Stop { .. } => seen.run = Run::Down,
            _ => {
                seen.run = Run::Standby;
                let from = told.holder.clone();
                let streams = !from.as_ref().is_some_and(|from| self.shared.has_lost(from));
                seen.receiver = Some(Receiver { from, streams, silent_ms: 0 });
            }
        }
        seen
    }
}
