//! Generates a random test plan from a seed. Each round has one fault that makes the primary lose
//! its role, and up to two additional faults. The additional faults rotate through the fault
//! families, so that even a short run covers many families.

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use regent_report::Floors;

use super::{Act, Answers, Certificate, Family, Fault, Holders, Layout, Mode, Part, Plan, Role};

/// No round is shorter, so a plan has enough of them.
const SHORTEST_ROUND_S: u64 = 3;
/// A healthy run has a role change at least this often.
const ROLE_CHANGE_S: u64 = 19;
/// A run of this length has time for faults of up to a minute, and must have each of its families.
const LONG_RUN_S: u64 = 600;
const INSTANCES: [Role; 3] = [Role::Primary, Role::Standby, Role::OtherStandby];
const NODES: [Role; 3] = [Role::Leader, Role::Leader, Role::Follower];
const ANY: [Role; 5] = [Role::Primary, Role::Standby, Role::Leader, Role::Follower, Role::Holder];
const SERVERS: [Role; 4] = [Role::Primary, Role::Standby, Role::Leader, Role::Follower];
const STEPS_OF_AGENTS: [&str; 17] = [
    "before Detach",
    "after Detach",
    "before Pledge",
    "after Pledge",
    "before NoteLead",
    "after SetNames",
    "before Promote",
    super::INSIDE_PROMOTE,
    "after Promote",
    "after WriteEpoch",
    "before Open",
    "before ReportPromoted",
    "before Follow",
    "after CloseOnDisk",
    "after Compare",
    "before Rewind",
    "after Rewind",
];
const STEPS_OF_POSTGRES: [&str; 6] =
    ["SetNames", super::INSIDE_PROMOTE, "WriteEpoch", "CloseOnDisk", "Compare", "Rewind"];
const STEPS_OF_LEADERS: [&str; 6] = [
    "before OpenFence",
    "after OpenFence",
    "before GrantRole",
    "after GrantRole",
    "before AdvanceOperation",
    "after AdvanceOperation",
];

/// What a drawn plan is to be.
#[derive(Clone, Debug)]
pub struct Wish {
    pub seed: u64,
    pub layout: Layout,
    pub mode: Mode,
    /// For how long faults begin.
    pub seconds: u64,
    /// The families that it may use. With [`Family::Upgrade`] the lab begins on the previous release.
    pub families: Vec<Family>,
}

struct Draw<'w> {
    wish: &'w Wish,
    random: Xoshiro256PlusPlus,
    ttl_ms: u64,
    /// The families that have not had their turn yet.
    turns: Vec<Family>,
}

/// The same wish gives the same plan.
pub fn draw(wish: &Wish) -> Plan {
    // Elections between regions take longer, and leases must outlast them.
    let stretch = if wish.layout == Layout::Regions { 2 } else { 1 };
    let (ttl_ms, holders) = (stretch * Plan::default().ttl_ms, Holders::default());
    let random = Xoshiro256PlusPlus::seed_from_u64(wish.seed);
    let mut draw = Draw { wish, random, ttl_ms, turns: Vec::new() };
    let previous = wish.families.contains(&Family::Upgrade);
    let mut rounds: Vec<_> =
        (0..wish.seconds / SHORTEST_ROUND_S + 8).map(|_| draw.round()).collect();
    if previous {
        let on = vec![Role::Nodes, Role::Instances];
        let last = Act { at_ms: 0, for_ms: 0, on, fault: Fault::Upgrade { for_good: true } };
        // A round takes about four times the shortest, so this one comes in the last third.
        rounds.insert(rounds.len() / 6, vec![last]);
    }
    let role_changes = wish.seconds / ROLE_CHANGE_S / stretch;
    let families = wish.families.iter().filter(|_| wish.seconds >= LONG_RUN_S);
    Plan {
        name: format!("{:?}-{}", wish.layout, wish.mode.name()).to_lowercase(),
        seed: wish.seed,
        layout: wish.layout,
        mode: wish.mode,
        ttl_ms,
        hold: wish.mode == Mode::Lease && wish.layout != Layout::Valkey,
        holders: Holders { ttl_ms: stretch * holders.ttl_ms, ..holders },
        previous,
        seconds: wish.seconds,
        floors: Floors {
            role_changes,
            hits: role_changes * 4 / 3,
            family_count: role_changes.min(5).min(wish.families.len() as u64),
            families: families.map(ToString::to_string).collect(),
            ..Floors::default()
        },
        rounds,
        ..Plan::default()
    }
}

fn cut(from: &[Role]) -> Fault {
    Fault::Cut { from: from.to_vec(), one_way: false, flap_ms: 0 }
}

impl Draw<'_> {
    fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.random_range(0..all.len())].clone()
    }

    /// Whether the lab's engine can have this fault.
    fn fits(&self, fault: &Fault) -> bool {
        self.wish.layout != Layout::Valkey
            || match fault {
                Fault::Step { at, .. } => !STEPS_OF_POSTGRES.iter().any(|word| at.contains(word)),
                Fault::Kill { part } => *part != Part::Backend,
                Fault::StartByHand { .. } | Fault::Reconnects | Fault::ForeignReceiver => false,
                _ => true,
            }
    }

    fn round(&mut self) -> Vec<Act> {
        let mut acts = vec![self.against_the_primary()];
        for _ in 0..self.one_of(&[0, 1, 1, 1, 2, 2]) {
            if self.turns.is_empty() {
                self.turns.clone_from(&self.wish.families);
                self.turns.shuffle(&mut self.random);
            }
            let Some(family) = self.turns.pop() else { break };
            let (on, fault) = self.of(family);
            // Two changes of the members, or of the authority, would need two operators.
            if is_work(&fault) && acts.iter().any(|act| is_work(&act.fault)) {
                self.turns.push(family);
                continue;
            }
            let at_ms = if family == Family::Step { 0 } else { self.random.random_range(0..2_000) };
            let least_ms = if family == Family::Certificate { 4_000 } else { 0 };
            acts.push(Act { at_ms, for_ms: self.span_ms(&fault).max(least_ms), on, fault });
        }
        acts.sort_by_key(|act| act.at_ms);
        acts
    }

    fn span_ms(&mut self, fault: &Fault) -> u64 {
        let is_long = self.wish.seconds >= LONG_RUN_S && self.random.random_ratio(1, 40);
        match fault {
            Fault::Freeze { .. } | Fault::Cut { .. } if is_long => {
                self.random.random_range(10_000..60_000)
            }
            Fault::Freeze { .. } => {
                self.one_of(&[50, 300, 1_000, self.ttl_ms, self.ttl_ms + 1_500])
            }
            _ => self.random.random_range(1_500..self.ttl_ms + 1_500),
        }
    }

    fn against_the_primary(&mut self) -> Act {
        let primary = |fault| (Role::Primary, fault);
        let mut all = vec![
            primary(Fault::Kill { part: Part::Machine }),
            primary(Fault::Kill { part: Part::Agent }),
            primary(Fault::Kill { part: Part::Fencer }),
            primary(Fault::Kill { part: Part::Postmaster }),
            primary(Fault::Freeze { part: Part::Machine }),
            primary(Fault::Freeze { part: Part::Postgres }),
            primary(cut(&[])),
            primary(cut(&[Role::Nodes, Role::Instances])),
            primary(Fault::Cut { from: Vec::new(), one_way: true, flap_ms: 0 }),
            primary(Fault::PowerCut),
            primary(Fault::StallSync),
            primary(Fault::Switchover),
            primary(Fault::StartByHand { after_ms: self.ttl_ms + 500 }),
            (Role::PrimaryZone, Fault::Kill { part: Part::Machine }),
            (Role::PrimaryZone, cut(&[])),
        ];
        match self.wish.layout {
            Layout::Zones => {}
            Layout::Valkey => all.retain(|(_, fault)| *fault != Fault::StallSync),
            Layout::Regions => {
                all.extend([(Role::PrimaryRegion, cut(&[])), (Role::PrimaryRegion, cut(&[]))])
            }
            Layout::Sites => all.extend(vec![primary(Fault::HandOver); 24]),
        }
        all.retain(|(_, fault)| self.wish.families.contains(&fault.family()) && self.fits(fault));
        let (role, fault) = self.one_of(&all);
        let for_ms = self.ttl_ms + self.random.random_range(1_500..2_500);
        Act { at_ms: self.random.random_range(200..700), for_ms, on: vec![role], fault }
    }

    /// A fault of a family, with its targets.
    fn of(&mut self, family: Family) -> (Vec<Role>, Fault) {
        let part = self.one_of(&[Part::Machine, Part::Agent, Part::Fencer, Part::Postmaster]);
        let mut all: Vec<(&[Role], Fault)> = match family {
            Family::Signal => vec![
                (&ANY, Fault::Kill { part }),
                (&ANY, Fault::Freeze { part }),
                (&SERVERS, Fault::Stop),
                (&[Role::Leader, Role::Holder], Fault::Freeze { part }),
                (&[Role::Successor], Fault::Kill { part: Part::Backend }),
                (&[Role::Nodes], Fault::Kill { part }),
            ],
            Family::Cut => vec![
                (&ANY, cut(&[])),
                (&[Role::Leader], cut(&[Role::Nodes])),
                (&[Role::Leader], cut(&[Role::Follower])),
                (&INSTANCES, cut(&[Role::Nodes])),
                (&ANY, Fault::Cut { from: Vec::new(), one_way: true, flap_ms: 0 }),
                (&ANY, Fault::Cut { from: Vec::new(), one_way: false, flap_ms: 400 }),
                (&[Role::Nodes], Fault::Ring),
            ],
            Family::Line => vec![
                (&ANY, Fault::Lose { percent: self.one_of(&[2, 10, 30]) }),
                (&SERVERS, Fault::Delay { round_trip_ms: self.one_of(&[40, 160, 400]) }),
            ],
            Family::Disk => self.of_disks(),
            Family::Clock => vec![
                (&ANY, Fault::ClockRate { ppm: self.one_of(&[-5_000, 5_000]) }),
                (
                    &ANY,
                    Fault::ClockJump {
                        ahead_ms: self.one_of(&[100, 2_000, 3_600_000]),
                        wall_ms: 0,
                    },
                ),
                (
                    &ANY,
                    Fault::ClockJump {
                        ahead_ms: 0,
                        wall_ms: self.one_of(&[-3_600_000, 3_600_000]),
                    },
                ),
            ],
            Family::Certificate => vec![
                (&SERVERS, Fault::Certificate { is: Certificate::Expired }),
                (&SERVERS, Fault::Certificate { is: Certificate::WrongName }),
                (&SERVERS, Fault::Certificate { is: Certificate::Revoked }),
                (&[Role::Nodes], Fault::NewAuthority),
            ],
            Family::Scarcity => vec![
                (&SERVERS, Fault::NoDescriptors),
                (&SERVERS, Fault::NoMemory),
                (&[Role::Client], Fault::BusyProcessors { count: 0 }),
            ],
            Family::Dns => {
                let answers =
                    self.one_of(&[Answers::Nothing, Answers::Failure, Answers::OldAddress]);
                vec![(&[Role::Standby, Role::OtherStandby], Fault::Resolver { answers })]
            }
            Family::Membership => {
                vec![(&[Role::Leader], Fault::MoveLeader), (&NODES, Fault::Replace)]
            }
            Family::Upgrade => vec![(&SERVERS, Fault::Upgrade { for_good: false })],
            Family::People => self.operator_fault(),
            Family::Step => self.of_steps(),
        };
        all.retain(|(_, fault)| self.fits(fault));
        let (roles, fault) = self.one_of(&all);
        (vec![self.one_of(roles)], fault)
    }

    fn of_disks(&mut self) -> Vec<(&'static [Role], Fault)> {
        // Valkey would lose all data, and with it the evidence of the earlier rounds.
        let together: &[Role] = match self.wish.layout {
            Layout::Valkey => &[Role::Nodes],
            _ => &[Role::Nodes, Role::Instances],
        };
        vec![
            (&SERVERS, Fault::PowerCut),
            (together, Fault::PowerCut),
            (&SERVERS, Fault::SlowSync { delay_ms: self.one_of(&[30, 200, 800]) }),
            (&SERVERS, Fault::StallSync),
            (&SERVERS, Fault::FailSync),
            (&SERVERS, Fault::FullDisk),
            (&NODES, Fault::FlipBit),
        ]
    }

    fn operator_fault(&mut self) -> Vec<(&'static [Role], Fault)> {
        let primary: &[Role] = &[Role::Successor];
        let mut all = vec![
            (primary, Fault::Switchover),
            (primary, Fault::Failover),
            (primary, Fault::Pause),
            (primary, Fault::Reconnects),
        ];
        // The previous release takes a foreign receiver for a standby.
        if !self.wish.families.contains(&Family::Upgrade) {
            all.push((primary, Fault::ForeignReceiver));
        }
        // A site has no drills of its own.
        if self.wish.layout != Layout::Sites {
            let kills = self.wish.mode == Mode::Quorum && self.random.random();
            all.push((primary, Fault::Drill { kills }));
        }
        all
    }

    fn of_steps(&mut self) -> Vec<(&'static [Role], Fault)> {
        let mut then = vec![None, Some(Fault::Kill { part: Part::Machine }), Some(cut(&[]))];
        then.extend(self.wish.families.contains(&Family::Disk).then_some(Some(Fault::PowerCut)));
        let then = self.one_of(&then).map(Box::new);
        let after_ms = self.one_of(&[0, 0, 5, 100]);
        let step = |at: &str| Fault::Step { at: at.to_owned(), then: then.clone(), after_ms };
        vec![
            (&[Role::Instances], step(self.one_of(&STEPS_OF_AGENTS))),
            (&[Role::Instances], step(self.one_of(&STEPS_OF_AGENTS))),
            (&[Role::Nodes], step(self.one_of(&STEPS_OF_LEADERS))),
        ]
    }
}

fn is_work(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Replace | Fault::FlipBit | Fault::NewAuthority | Fault::Certificate { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(seed: u64, families: &[Family]) -> Wish {
        Wish {
            seed,
            layout: Layout::Zones,
            mode: Mode::Quorum,
            seconds: 115,
            families: families.to_vec(),
        }
    }

    #[test]
    fn a_seed_gives_one_plan_with_each_family_and_no_other() {
        let some = [Family::Signal, Family::Cut, Family::Dns, Family::Step];
        for seed in 1..50 {
            let plan = draw(&wish(seed, &some));
            assert_eq!(plan, draw(&wish(seed, &some)));
            assert_ne!(plan.rounds, draw(&wish(seed + 1, &some)).rounds);
            assert!(Family::ALL.into_iter().all(|it| plan.has(it) == some.contains(&it)));
            assert!(plan.rounds.iter().all(|round| (1..=3).contains(&round.len())));
        }
    }

    #[test]
    fn the_short_run_needs_six_role_changes_and_eight_hits_of_five_families() {
        let floors = draw(&wish(1, &Family::ALL)).floors;
        assert_eq!((floors.role_changes, floors.hits, floors.family_count), (6, 8, 5));
    }
}
