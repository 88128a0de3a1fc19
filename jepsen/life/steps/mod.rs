//! Implements the steps of lifecycle tests, with one file per family. A step runs the commands from
//! the manual and then verifies their effect in PostgreSQL. `../without-step.txt` lists the
//! commands that no step runs.

mod chores;
mod damage;
mod data;
mod hosts;
mod instances;
mod maintenance;
mod mishaps;
mod nodes;
mod pair;
mod policies;
mod roles;

use regent_report::life::Step;

pub use self::roles::acknowledge_losses;
use super::world::{Done, World};

/// Whether the step begins a job that goes on beside the next step.
pub fn is_chore(step: Step) -> bool {
    matches!(step, Step::Migration | Step::WorkTable | Step::BulkLoad | Step::LongTransaction)
}

/// Takes a step. `pick` chooses among its variants.
pub fn take(world: &mut World, step: Step, pick: u64) -> Done {
    if step.changes_primary() {
        policies::await_promises(world)?;
    }
    action(step)(world, pick)
}

fn action(step: Step) -> fn(&mut World, u64) -> Done {
    match step {
        Step::Switchover => roles::switch_over,
        Step::ScheduledSwitchover => roles::schedule,
        Step::Failover => roles::fail_over,
        Step::LoseHost => roles::lose_host,
        Step::LoseRegion => roles::lose_region,
        Step::CrashPostgres => roles::crash,
        Step::DenyFailover => roles::deny,
        Step::Drill => roles::drill,
        Step::ScheduledDrill => policies::schedule_drill,
        Step::LoseNodes => policies::lose_nodes,
        Step::CutReplication => policies::cut_replication,
        Step::LoseRelay => policies::lose_relay,
        Step::Evacuate => roles::evacuate,
        Step::Restart => maintenance::restart,
        Step::RestartOne => maintenance::restart_one,
        Step::RestartInPlace => maintenance::restart_in_place,
        Step::AbortRestart => maintenance::abort_restart,
        Step::Reload => maintenance::reload,
        Step::Reinit => maintenance::reinit,
        Step::InterruptClone => instances::interrupt_clone,
        Step::RaiseSetting => |world, pick| maintenance::move_setting(world, pick, 2),
        Step::LowerSetting => |world, pick| maintenance::move_setting(world, pick, -1),
        Step::ChangeSetting => maintenance::change_setting,
        Step::MistakenSetting => maintenance::mistaken_setting,
        Step::MistakenFile => maintenance::mistaken_file,
        Step::ChangePolicy => maintenance::change_policy,
        Step::GuardedChange => maintenance::guarded_change,
        Step::AddInstance => instances::add,
        Step::RemoveInstance => instances::remove,
        Step::ReplaceInstance => instances::replace,
        Step::LoseStateDir => instances::lose_state_dir,
        Step::LoseAllStateDirs => instances::lose_all_state_dirs,
        Step::ReleaseAndAdopt => instances::release_and_adopt,
        Step::ClosedPrimary => mishaps::closed_primary,
        Step::ReadOnlyDatabase => mishaps::read_only_database,
        Step::ReadOnlyServer => mishaps::read_only_server,
        Step::LoweredSync => mishaps::lowered_sync,
        Step::RefusedLogin => mishaps::refused_login,
        Step::DroppedSlot => mishaps::dropped_slot,
        Step::FillDisk => mishaps::fill_disk,
        Step::FullConnections => mishaps::full_connections,
        Step::LockedSchema => mishaps::locked_schema,
        Step::ForeignStream => mishaps::foreign_stream,
        Step::PausedReplay => mishaps::paused_replay,
        Step::Wraparound => mishaps::wraparound,
        Step::OldCollation => mishaps::old_collation,
        Step::DamagedStandby => damage::damaged_standby,
        Step::DamagedPage => damage::damaged_page,
        Step::OtherSystem => damage::other_system,
        Step::ArchiveGap => damage::archive_gap,
        Step::DamagedNode => nodes::damage,
        Step::MoveLeader => nodes::move_leader,
        Step::ReplaceNode => nodes::replace,
        Step::RestoreNodes => nodes::restore,
        Step::RecoverQuorum => nodes::recover_quorum,
        Step::SetTiming => nodes::set_timing,
        Step::BindOperator => nodes::bind_operator,
        Step::PlanMaintenance => nodes::plan_maintenance,
        Step::Backup => data::back_up,
        Step::Restore => data::restore,
        Step::RehearseRestore => data::rehearse_restore,
        Step::AbortRestore => data::abort_restore,
        Step::RestoreDrill => data::drill,
        Step::Back => data::back,
        Step::Discard => data::discard,
        Step::Verify => data::verify,
        Step::LogicalUpgrade => |world, _| data::upgrade(world, "logical"),
        Step::PhysicalUpgrade => |world, _| data::upgrade(world, "physical"),
        Step::RehearseUpgrade => data::rehearse_upgrade,
        Step::MinorUpgrade => hosts::minor_upgrade,
        Step::Reboot => hosts::reboot,
        Step::RestartAgents => hosts::restart_agents,
        Step::StopAgents => hosts::stop_agents,
        Step::NewCertificates => hosts::new_certificates,
        Step::WrongKey => hosts::wrong_key,
        Step::NewAuthority => hosts::new_authority,
        Step::UpgradeRegent => hosts::upgrade_regent,
        Step::Migration => chores::migration,
        Step::WorkTable => chores::work_table,
        Step::BulkLoad => chores::bulk_load,
        Step::LongTransaction => chores::long_transaction,
        Step::HandOver => pair::hand_over,
        Step::Refill => pair::refill,
        Step::Takeover => pair::take_over,
        Step::PairMigration => pair::migrate,
    }
}
