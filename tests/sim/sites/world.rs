//! Simulates time, messages and clients for an active-active pair. In each tick, every component of
//! each site runs once.

use regent_core::authz::Principal;
use regent_core::decide::facts::LeaderObservations;
use regent_core::decide::pairs::PairDecider;
use regent_core::decide::roles::LeaderView;
use regent_core::id::{Epoch, InstanceName};
use regent_core::lease::skew::SkewVerdict;
use regent_core::role::MachineBoot;
use regent_core::site::{PairSide, SiteDirective, SiteReport};
use regent_core::state::pair::PairChange;
use regent_core::time::{ClockReading, WallMs};

use super::agent::Agent;
use super::check::Ledger;
use super::database::{Change, Database, Record, SlotName, Writer};
use super::log::{self, Log, PARTITIONS, name, site};
use super::{Mutant, Options, Outcome, Stats};
use crate::agents::random::Random;

const TICK_MS: u64 = 100;
/// After the faults, the pair has this long to hand a partition over and to become equal.
const SETTLES_WITHIN_MS: u64 = 90_000;
/// The audit actions that are counted, with the names of their counts.
const COUNTED: [(&str, &str); 6] = [
    ("partition.assigned", "hand-overs"),
    ("partition.stays", "hand-overs given up"),
    ("site.taken_over", "takeovers"),
    ("site.returned", "returns"),
    ("site.refilled", "refills"),
    ("cluster.incarnation", "restores"),
];

/// One site, seen through its present primary.
pub struct Site {
    pub db: Database,
    pub agent: Agent,
    pub instance: InstanceName,
    pub role: Epoch,
    pub boot: MachineBoot,
    pub is_running: bool,
    /// Clients and the other site can log in.
    pub is_open: bool,
    /// The apply worker runs.
    pub listens: bool,
    pub renewed_at: u64,
    /// The fencer ends the primary then.
    pub holds_until: u64,
    /// No instance reaches the nodes until then.
    pub away_until: u64,
    /// No commit returns until then.
    pub stalls_until: u64,
    /// People approve a loss for the next role change.
    pub loses_commits: bool,
    /// The slot of an old primary that runs on, and until when it does.
    pub old_primary: Option<(SlotName, u64)>,
}

impl Site {
    fn new(side: PairSide) -> Self {
        Self {
            db: Database::new(side == PairSide::First),
            agent: Agent::default(),
            instance: name("a"),
            role: Epoch::NONE,
            boot: MachineBoot(side as u64),
            is_running: false,
            is_open: false,
            listens: false,
            renewed_at: 0,
            holds_until: 0,
            away_until: 0,
            stalls_until: 0,
            loses_commits: false,
            old_primary: None,
        }
    }

    /// Whether a client could commit a row of this partition here.
    pub fn can_write(&self, part: usize) -> bool {
        self.is_open
            && (self.db.disk.open[part] || self.db.writers.iter().any(|it| it.part == part))
    }
}

#[derive(Clone, Debug)]
enum Message {
    /// For the primary of this epoch.
    Order(Epoch, SiteDirective),
    Report(InstanceName, SiteReport),
}

pub struct World {
    pub options: Options,
    pub random: Random,
    pub log: Log,
    pub sites: [Site; 2],
    pub leader: PairDecider,
    pub ledger: Ledger,
    pub line_cut_until: u64,
    /// A snapshot of the state, for a restore.
    pub backup: Vec<u8>,
    /// Faults have stopped.
    pub is_fault_free: bool,
    pub stats: Stats,
    /// Each with the instant of its arrival, and its site.
    messages: Vec<(u64, PairSide, Message)>,
}

impl World {
    pub fn new(seed: u64, options: Options) -> Self {
        let log = Log::new(options.trace);
        Self {
            options,
            random: Random::new(seed),
            backup: log.state.encode_snapshot(),
            log,
            sites: PairSide::BOTH.map(Site::new),
            leader: PairDecider::default(),
            ledger: Ledger::default(),
            line_cut_until: 0,
            is_fault_free: false,
            stats: Stats::new(),
            messages: Vec::new(),
        }
    }

    pub fn run(mut self) -> Outcome {
        while self.log.now < self.options.duration_ms && self.ledger.violation.is_none() {
            self.break_something();
            self.tick(true);
        }
        self.is_fault_free = true;
        self.settle();
        if let Err(broken) = self.log.state.check_invariants() {
            self.violated(broken.to_string());
        }
        let hash = u128::from_le_bytes(self.log.state.rolling_hash()) as u64;
        Outcome { hash, sim_ms: self.log.now, violation: self.ledger.violation, stats: self.stats }
    }

    /// A hand-over succeeds under writes. Then the clients stop, and both sites become equal.
    fn settle(&mut self) {
        let until = self.log.now + SETTLES_WITHIN_MS;
        let quiet_at =
            self.sites.iter().map(|it| it.away_until).fold(self.line_cut_until, u64::max);
        while self.log.now < quiet_at && self.ledger.violation.is_none() {
            self.tick(true);
        }
        let before = self.stats.get("hand-overs").copied();
        while self.ledger.violation.is_none() {
            let has_moved = self.stats.get("hand-overs").copied() > before;
            if !has_moved && self.log.state.partition_handover_blocker(&self.log.pair()).is_none() {
                self.ask_for_hand_over();
            }
            self.tick(!has_moved);
            let why =
                if has_moved { self.why_unsettled() } else { Some("no hand-over succeeds".into()) };
            let Some(why) = why else { return };
            if self.log.now >= until {
                let hindrance = self.log.state.partition_handover_blocker(&self.log.pair());
                self.violated(format!("after the faults {why}; {}", hindrance.unwrap_or_default()));
            }
        }
    }

    fn tick(&mut self, has_clients: bool) {
        self.log.now += TICK_MS;
        PairSide::BOTH.into_iter().for_each(|side| self.end_hold(side));
        for side in PairSide::BOTH {
            self.drive_role(side);
            self.send_order(side);
            self.deliver(side);
            self.work(side);
            self.serve_clients(side, has_clients);
            self.check_writers();
        }
        self.lead();
        self.answer();
        self.check_routes();
        for action in std::mem::take(&mut self.log.actions) {
            if let Some((_, name)) = COUNTED.into_iter().find(|(it, _)| *it == action) {
                self.count(name);
            }
        }
    }

    fn work(&mut self, side: PairSide) {
        self.apply_at_old_primary(side);
        self.apply_changes(side);
        let me = &self.sites[side];
        if !me.is_running || self.log.now < me.stalls_until {
            return;
        }
        if !me.is_open {
            return self.open(side);
        }
        let Some(order) = me.agent.order.clone() else { return };
        self.site_heartbeat(side, &order);
        if self.random.chance(800) {
            self.obey(side, &order);
        }
        self.hear(side);
        let me = &self.sites[side];
        let (instance, role) = (me.instance.clone(), me.role);
        for fact in me.agent.news() {
            let report = SiteReport { role, order: order.epoch, fact };
            self.send(side, Message::Report(instance.clone(), report));
        }
    }

    fn send_order(&mut self, side: PairSide) {
        let Some(role) = self.log.role(side) else { return };
        let order =
            self.log.state.site_primary_instruction(&site(side)).expect("the service is a site");
        if self.sites[side].agent.order.as_ref() != Some(&order) {
            self.send(side, Message::Order(role.epoch, order));
        }
    }

    /// Senders repeat a message until it has had its effect, so a late one is also a duplicate.
    fn send(&mut self, side: PairSide, message: Message) {
        let delay_ms = match self.random.below(if self.is_fault_free { 80 } else { 100 }) {
            0..60 => 0,
            60..80 => self.random.below(300),
            80..90 => self.random.below(5_000),
            _ => return,
        };
        if self.log.now >= self.sites[side].away_until {
            self.messages.push((self.log.now + delay_ms, side, message));
        }
    }

    fn deliver(&mut self, side: PairSide) {
        let now = self.log.now;
        let due = self.messages.extract_if(.., |(at, to, _)| *at <= now && *to == side);
        for (.., message) in due.collect::<Vec<_>>() {
            let me = &mut self.sites[side];
            match message {
                Message::Order(role, order) if role == me.role && now >= me.away_until => {
                    me.agent.order = Some(order);
                }
                Message::Order(..) => {}
                Message::Report(instance, report) => {
                    self.log.change(&log::agent(side, &instance), PairChange::Report(report));
                }
            }
        }
    }

    /// Clients follow no routes: they try each partition in each site.
    fn serve_clients(&mut self, side: PairSide, has_clients: bool) {
        let (now, me) = (self.log.now, &mut self.sites[side]);
        if !me.is_open {
            return;
        }
        let part = self.random.index(PARTITIONS.len());
        if has_clients && me.db.disk.open[part] && self.random.chance(600) {
            let lasts_ms = if self.random.chance(150) { self.random.below(1_500) } else { 0 };
            me.db.writers.push(Writer {
                part,
                began_at: now,
                commits_at: now + lasts_ms,
                committed: None,
            });
        }
        if now >= me.stalls_until && self.random.chance(500) {
            me.db.sync();
        }
        for mut writer in std::mem::take(&mut me.db.writers) {
            let db = &mut self.sites[side].db;
            match writer.committed {
                Some((id, at)) if at <= db.synced => {
                    self.acknowledge(id);
                    continue;
                }
                None if now >= writer.commits_at => {
                    let id = self.ledger.commit(side, writer.part);
                    db.append(Record::Own(Change::Write { part: writer.part, id }));
                    writer.committed = Some((id, db.end()));
                }
                _ => {}
            }
            db.writers.push(writer);
        }
    }

    fn lead(&mut self) {
        let view = LeaderView {
            state: &self.log.state,
            facts: &LeaderObservations::default(),
            term: Some(1),
            skew: SkewVerdict::Agrees,
            now: ClockReading::at_us(self.log.now * 1_000),
            wall: WallMs(self.log.now),
        };
        for command in self.leader.decide(&view).commands {
            if self.random.chance(700) {
                self.log.apply(&Principal::cluster_identity(), &command);
            }
        }
    }

    /// This site, and the other one.
    pub fn both(&mut self, side: PairSide) -> (&mut Site, &mut Site) {
        let [first, second] = &mut self.sites;
        if side == PairSide::First { (first, second) } else { (second, first) }
    }

    pub fn leaves_out(&self, mutant: Mutant) -> bool {
        self.options.mutant == Some(mutant)
    }

    pub fn count(&mut self, name: &'static str) {
        *self.stats.entry(name).or_default() += 1;
    }
}
