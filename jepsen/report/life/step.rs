//! Defines the steps and conditions of lifecycle tests, with their prerequisites and how long each
//! may pause writes.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::shape::{Layout, Origin, Shape};

/// Declares an enum with `ALL`, whose names in files and on screens are in kebab case.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident: $($variant:ident)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        #[allow(missing_docs)]
        pub enum $name { $($variant),* }

        impl $name {
            /// Each one.
            pub const ALL: &[Self] = &[$(Self::$variant),*];
        }

        impl fmt::Display for $name {
            fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(to)
            }
        }
    };
}

words! {
    /// What an operator, a host or the application does. `jepsen/life/steps` says how.
    Step:
    Switchover ScheduledSwitchover Failover LoseHost LoseRegion CrashPostgres DenyFailover Drill Evacuate
    ScheduledDrill LoseNodes CutReplication LoseRelay
    Restart RestartOne RestartInPlace AbortRestart Reload Reinit InterruptClone
    RaiseSetting LowerSetting ChangeSetting MistakenSetting MistakenFile ChangePolicy GuardedChange
    AddInstance RemoveInstance ReplaceInstance LoseStateDir LoseAllStateDirs ReleaseAndAdopt
    ClosedPrimary ReadOnlyDatabase LoweredSync RefusedLogin DroppedSlot FillDisk
    FullConnections LockedSchema ForeignStream PausedReplay Wraparound OldCollation WrongKey
    ReadOnlyServer DamagedStandby DamagedPage OtherSystem ArchiveGap DamagedNode
    MoveLeader ReplaceNode RestoreNodes RecoverQuorum SetTiming BindOperator PlanMaintenance
    Backup Restore RehearseRestore AbortRestore RestoreDrill Back Discard Verify
    LogicalUpgrade PhysicalUpgrade RehearseUpgrade
    MinorUpgrade Reboot RestartAgents StopAgents NewCertificates NewAuthority UpgradeRegent
    Migration WorkTable BulkLoad LongTransaction
    HandOver Refill Takeover PairMigration
}

words! {
    /// A state that lasts over several steps. `jepsen/life/conditions.rs` says how it is made.
    Condition:
    DeadStandby SlowReplay Cut FailingStart ArchiveAway NodeAway NearlyFullDisk Paused Frozen
    AsksFirst Holds HardRpo Relays
}

/// How long a step may pause writes. The manual has the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pause {
    /// The primary goes on.
    None = 4,
    /// Another instance becomes primary, and the old one takes part or is seen to die.
    RoleChange = 7,
    /// Writes wait for a start of PostgreSQL, or for the end of a lease.
    Start = 15,
    /// Each host exchanges its data.
    Cutover = 20,
    /// Writes wait for an operator, a clone or `pg_upgrade`.
    Outage = 90,
}

impl Pause {
    /// In milliseconds.
    pub const fn ms(self) -> u64 {
        self as u64 * 1_000
    }
}

impl Step {
    /// Whether a service of this shape can take it.
    pub fn fits(self, shape: &Shape) -> bool {
        use Step::*;
        let (is_pair, has_standby) = (shape.layout == Layout::Pair, shape.instances > 1);
        match self {
            _ if shape.is_valkey() => matches!(
                self,
                Switchover
                    | ScheduledSwitchover
                    | Failover
                    | LoseHost
                    | CrashPostgres
                    | DenyFailover
                    | Drill
                    | ScheduledDrill
                    | Evacuate
                    | Restart
                    | RestartOne
                    | AbortRestart
                    | ChangePolicy
                    | GuardedChange
                    | AddInstance
                    | RemoveInstance
                    | ReplaceInstance
                    | LoseStateDir
                    | DamagedNode
                    | MoveLeader
                    | ReplaceNode
                    | RestoreNodes
                    | RecoverQuorum
                    | SetTiming
                    | BindOperator
                    | PlanMaintenance
                    | Reboot
                    | RestartAgents
                    | StopAgents
                    | NewAuthority
            ),
            HandOver | Refill | Takeover | PairMigration => is_pair,
            Backup | Restore | RehearseRestore | AbortRestore | RestoreDrill | Back | Discard
            | ReleaseAndAdopt | Migration | LoseAllStateDirs | ReadOnlyDatabase | ArchiveGap => {
                !is_pair
            }
            LogicalUpgrade | PhysicalUpgrade | RehearseUpgrade | MinorUpgrade => shape.older,
            LoseNodes => !is_pair,
            Drill | ScheduledDrill | ClosedPrimary | DamagedPage => has_standby && !is_pair,
            Switchover | ScheduledSwitchover | Failover | Evacuate | Reinit | ReplaceInstance
            | InterruptClone | MistakenFile | DroppedSlot | Verify | ForeignStream
            | PausedReplay | DamagedStandby | OtherSystem => has_standby,
            DenyFailover | LoseStateDir => shape.has_spare(),
            LoweredSync => !shape.lease,
            SetTiming => shape.layout != Layout::Regions,
            LoseRegion | CutReplication | LoseRelay => shape.layout == Layout::Regions,
            UpgradeRegent => shape.origin == Origin::Previous,
            _ => true,
        }
    }

    /// Whether it has something to work on after these steps.
    pub fn may_follow(self, earlier: &[Self]) -> bool {
        use Step::*;
        let last_of = |all: &[Self]| earlier.iter().rfind(|step| all.contains(step)).copied();
        let is_upgraded = last_of(&[LogicalUpgrade, PhysicalUpgrade]).is_some();
        match self {
            Back | Discard => {
                let keeping = [Restore, LogicalUpgrade, PhysicalUpgrade];
                last_of(&[&keeping[..], &[Discard, ReleaseAndAdopt]].concat())
                    .is_some_and(|last| keeping.contains(&last))
            }
            LogicalUpgrade | PhysicalUpgrade | RehearseUpgrade => !is_upgraded,
            MinorUpgrade => !is_upgraded && !earlier.contains(&self),
            UpgradeRegent => !earlier.contains(&self),
            AddInstance => last_of(&[AddInstance, RemoveInstance]) != Some(AddInstance),
            RemoveInstance => last_of(&[AddInstance, RemoveInstance]) == Some(AddInstance),
            _ => true,
        }
    }

    /// Whether the manual lets an operator take it beside this condition.
    pub fn runs_under(self, condition: Condition) -> bool {
        use Step::*;
        match self {
            // These need each host, or set the same holds themselves.
            ReleaseAndAdopt | LoseAllStateDirs | ClosedPrimary | DenyFailover => {
                matches!(condition, Condition::ArchiveAway | Condition::NodeAway)
                    || condition.is_policy()
            }
            // These take a second node, or all.
            RestoreNodes | RecoverQuorum | DamagedNode | LoseRegion | LoseNodes => {
                condition != Condition::NodeAway
            }
            // A pause voids the promises.
            CutReplication => condition != Condition::Paused,
            // These need the archive.
            ArchiveGap | DamagedPage => condition != Condition::ArchiveAway,
            _ => true,
        }
    }

    /// Whether its purpose is to give the primary's role to another instance.
    pub fn changes_primary(self) -> bool {
        use Step::*;
        matches!(self, Switchover | ScheduledSwitchover | Failover | LoseHost | LoseRegion)
    }

    /// Whether it is a fault. A second fault beside it may stop writes for as long as both last.
    pub fn is_fault(self) -> bool {
        use Step::*;
        matches!(
            self,
            Failover
                | LoseHost
                | LoseRegion
                | LoseNodes
                | LoseRelay
                | InterruptClone
                | DamagedStandby
                | OtherSystem
                | CrashPostgres
                | ReplaceInstance
                | LoseStateDir
                | FillDisk
                | Takeover
        )
    }

    /// How long it may pause the writes of a service of this shape.
    pub fn pause(self, shape: &Shape) -> Pause {
        use Step::*;
        let with_spare = |pause: Pause, without| if shape.has_spare() { pause } else { without };
        match self {
            Switchover | ScheduledSwitchover | Failover | CrashPostgres | Drill | Evacuate
            | Restart | RestartOne | AbortRestart | RaiseSetting | MinorUpgrade | Reboot => {
                with_spare(Pause::RoleChange, Pause::Start)
            }
            LoseHost if shape.lease => Pause::Start,
            LoseHost => with_spare(Pause::RoleChange, Pause::Start),
            RestartInPlace | LowerSetting | MistakenFile | ScheduledDrill => Pause::Start,
            Reinit | InterruptClone | ReplaceInstance | DroppedSlot | DamagedStandby
            | OtherSystem => with_spare(Pause::None, Pause::Outage),
            DamagedPage => with_spare(Pause::RoleChange, Pause::Outage),
            Restore | Back | LogicalUpgrade => Pause::Cutover,
            RestoreNodes | RecoverQuorum if !shape.lease => Pause::Cutover,
            DenyFailover | LoseAllStateDirs | ReleaseAndAdopt | ClosedPrimary | FillDisk
            | RestoreNodes | RecoverQuorum | PhysicalUpgrade | Takeover | LoseRegion
            | ReadOnlyServer | CutReplication => Pause::Outage,
            _ => Pause::None,
        }
    }
}

impl Condition {
    /// Whether a service of this shape takes writes under it.
    pub fn fits(self, shape: &Shape) -> bool {
        match self {
            Self::SlowReplay
            | Self::FailingStart
            | Self::ArchiveAway
            | Self::NearlyFullDisk
            | Self::Holds
                if shape.is_valkey() =>
            {
                false
            }
            Self::DeadStandby | Self::Cut => shape.has_spare(),
            Self::SlowReplay => shape.instances > 1,
            Self::FailingStart => shape.instances == 3,
            Self::ArchiveAway => shape.layout != Layout::Pair,
            Self::NodeAway | Self::NearlyFullDisk | Self::Paused | Self::Frozen => true,
            Self::AsksFirst => shape.instances > 1,
            Self::Holds => shape.lease,
            Self::HardRpo | Self::Relays => shape.layout == Layout::Regions,
        }
    }

    /// Whether it is a declared policy, and no fault.
    pub fn is_policy(self) -> bool {
        matches!(self, Self::AsksFirst | Self::Holds | Self::HardRpo | Self::Relays)
    }

    /// Whether it takes the spare instance. A life has at most one such condition at a time.
    pub fn takes_spare(self) -> bool {
        matches!(self, Self::DeadStandby | Self::SlowReplay | Self::Cut | Self::FailingStart)
    }

    /// Whether a standby may lag or be down because of it.
    pub fn hinders_standby(self) -> bool {
        self.takes_spare() || self == Self::NearlyFullDisk
    }

    /// The key under which `regent explain` shows that the primary's renewals promise this policy.
    pub fn promise(self) -> Option<&'static str> {
        match self {
            Self::Holds => Some("hold"),
            Self::HardRpo => Some("rpo"),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_each_limit_of_a_pause() {
        let manual = include_str!("../../../docs/performance.md");
        let table = manual.split("## How long writes pause").nth(1).unwrap_or_default();
        let rows = table.lines().skip_while(|line| !line.starts_with("|--")).skip(1);
        let limits: Vec<_> =
            rows.map_while(|row| row.strip_prefix("| ")?.split(" s |").next()).collect();
        let all = [Pause::None, Pause::RoleChange, Pause::Start, Pause::Cutover, Pause::Outage];
        assert_eq!(limits, all.map(|pause| (pause as u64).to_string()));
    }
}
