//! The types with which a test plan describes faults, their targets and their families.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One fault of a round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Act {
    /// From the beginning of the round.
    #[serde(default)]
    pub at_ms: u64,
    /// How long it lasts. What it has ended is started again then.
    #[serde(default)]
    pub for_ms: u64,
    /// Its machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on: Vec<Role>,
    #[serde(flatten)]
    pub fault: Fault,
}

/// Machines, by their part in the cluster at the beginning of the round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Primary,
    Standby,
    OtherStandby,
    /// The instance that is primary when the fault begins.
    Successor,
    Instances,
    /// The standby from which the others of its region stream.
    Relay,
    /// One of those others.
    BehindRelay,
    Leader,
    Follower,
    OtherFollower,
    Nodes,
    /// The program that holds the lease of the workload `lease`.
    Holder,
    /// The other programs of that workload.
    Candidates,
    /// The machine of the suite, with its proxies and most clients.
    Client,
    PrimaryZone,
    PrimaryRegion,
}

/// Processes of a machine. On a node or a holder each of them means its one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    #[default]
    Machine,
    Agent,
    Fencer,
    Postmaster,
    /// The postmaster with all its children.
    Postgres,
    /// The process of one client's session.
    Backend,
}

/// What a resolver does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Answers {
    Nothing,
    Failure,
    OldAddress,
}

/// What is wrong with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Certificate {
    Expired,
    WrongName,
    Revoked,
}

/// What is done. `jepsen/README.md` has each one with its evidence.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Fault {
    Kill {
        #[serde(default)]
        part: Part,
    },
    Stop,
    Freeze {
        #[serde(default)]
        part: Part,
    },
    Cut {
        /// Empty: all others.
        #[serde(default)]
        from: Vec<Role>,
        /// The cut machines still hear the others.
        #[serde(default)]
        one_way: bool,
        /// The cut comes and goes, each for this long.
        #[serde(default)]
        flap_ms: u64,
    },
    /// Each machine reaches its two neighbours only.
    Ring,
    Lose {
        percent: u8,
    },
    Delay {
        round_trip_ms: u64,
    },
    PowerCut,
    SlowSync {
        delay_ms: u64,
    },
    StallSync,
    FailSync,
    FullDisk,
    FlipBit,
    ClockRate {
        ppm: i64,
    },
    /// CLOCK_BOOTTIME jumps ahead, as after a suspend, and the wall clock is set.
    ClockJump {
        #[serde(default)]
        ahead_ms: u64,
        #[serde(default)]
        wall_ms: i64,
    },
    Certificate {
        is: Certificate,
    },
    NewAuthority,
    NoDescriptors,
    NoMemory,
    BusyProcessors {
        /// The number of threads that spin; 0: three for each CPU.
        #[serde(default)]
        count: usize,
    },
    Resolver {
        answers: Answers,
    },
    MoveLeader,
    /// The node loses its disk, and returns under a new id.
    Replace,
    /// The machine changes between the previous release and this one, while the feature level is
    /// held. With `for_good`, the machines get this release and the level is raised.
    Upgrade {
        #[serde(default)]
        for_good: bool,
    },
    Switchover,
    /// An operator declares the primary gone, whether it is or not.
    Failover,
    Pause,
    /// An operator grants an approval that is asked for, but fences no running primary by a mere yes.
    Approve,
    Drill {
        #[serde(default)]
        kills: bool,
    },
    HandOver,
    /// All nodes are lost, and come back from a backup.
    Restore,
    Reconnects,
    /// A receiver of WAL that is no instance streams under the name of a standby.
    ForeignReceiver,
    /// The machine dies, and a unit starts PostgreSQL without the agent.
    StartByHand {
        #[serde(default)]
        after_ms: u64,
    },
    /// The first process that reaches a step stops there, such as `after Detach`. It stays stopped, or `then`
    /// is done to its machine.
    Step {
        at: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        then: Option<Box<Fault>>,
        /// The process goes on for this long before `then`, which so hits the middle of the step.
        #[serde(default)]
        after_ms: u64,
    },
}

/// A value of `at` that is no step of the agent: PostgreSQL stops in the middle of its promotion.
pub const INSIDE_PROMOTE: &str = "inside Promote";

/// Faults that break the same thing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Family {
    Signal,
    Cut,
    Line,
    Disk,
    Clock,
    Certificate,
    Scarcity,
    Dns,
    Membership,
    Upgrade,
    People,
    Step,
}

impl Family {
    pub const ALL: [Self; 12] = [
        Self::Signal,
        Self::Cut,
        Self::Line,
        Self::Disk,
        Self::Clock,
        Self::Certificate,
        Self::Scarcity,
        Self::Dns,
        Self::Membership,
        Self::Upgrade,
        Self::People,
        Self::Step,
    ];
    /// The shipped binary has no switches for these.
    pub const OF_TEST_BUILDS: [Self; 2] = [Self::Clock, Self::Step];
}

impl fmt::Display for Family {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Fault {
    pub const fn family(&self) -> Family {
        match self {
            Self::Kill { .. } | Self::Stop | Self::Freeze { .. } => Family::Signal,
            Self::Cut { .. } | Self::Ring => Family::Cut,
            Self::Lose { .. } | Self::Delay { .. } => Family::Line,
            Self::PowerCut
            | Self::SlowSync { .. }
            | Self::StallSync
            | Self::FailSync
            | Self::FullDisk
            | Self::FlipBit => Family::Disk,
            Self::ClockRate { .. } | Self::ClockJump { .. } => Family::Clock,
            Self::Certificate { .. } | Self::NewAuthority => Family::Certificate,
            Self::NoDescriptors | Self::NoMemory | Self::BusyProcessors { .. } => Family::Scarcity,
            Self::Resolver { .. } => Family::Dns,
            Self::MoveLeader | Self::Replace => Family::Membership,
            Self::Upgrade { .. } => Family::Upgrade,
            Self::Switchover
            | Self::Failover
            | Self::Pause
            | Self::Approve
            | Self::Drill { .. }
            | Self::HandOver
            | Self::Restore
            | Self::Reconnects
            | Self::ForeignReceiver
            | Self::StartByHand { .. } => Family::People,
            Self::Step { .. } => Family::Step,
        }
    }

    /// Its family, and that of the fault that follows a step.
    pub fn families(&self) -> impl Iterator<Item = Family> {
        let then = if let Self::Step { then, .. } = self { then.as_deref() } else { None };
        [self.family()].into_iter().chain(then.map(Self::family))
    }
}

/// Its word and the arguments that it has: `kill part=agent`.
impl fmt::Display for Fault {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = serde_json::to_value(self).map_err(|_| fmt::Error)?;
        to.write_str(value["do"].as_str().unwrap_or_default())?;
        for (key, value) in value.as_object().into_iter().flatten() {
            let text = value.to_string().replace('"', "");
            if key != "do" && !["0", "false", "[]", "machine"].contains(&text.as_str()) {
                write!(to, " {key}={text}")?;
            }
        }
        Ok(())
    }
}
