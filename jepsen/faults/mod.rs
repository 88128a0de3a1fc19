//! The faults that the suite injects, with one file per family. Each fault is a function that
//! disrupts something, waits, undoes the disruption, and returns evidence that it took effect or
//! the reason that it did not. A fault without evidence does not count toward a run's required
//! minimums.

mod certificate;
mod clock;
mod disk;
mod dns;
mod membership;
mod network;
mod operators;
mod scarcity;
mod signal;
mod step;
mod strike;
mod upgrade;

pub use membership::become_new;
pub use strike::{Strike, round};

use crate::error::Result;
use crate::plan::Fault;

fn apply(strike: &Strike, fault: &Fault) -> Result<String> {
    match fault {
        Fault::Kill { part } => signal::kill(strike, *part),
        Fault::Stop => signal::stop(strike),
        Fault::Freeze { part } => signal::freeze(strike, *part),
        Fault::Cut { from, one_way, flap_ms } => network::cut(strike, from, *one_way, *flap_ms),
        Fault::Ring => network::ring(strike),
        Fault::Lose { percent } => network::lose(strike, *percent),
        Fault::Delay { round_trip_ms } => network::delay(strike, *round_trip_ms),
        Fault::PowerCut => disk::cut_power(strike),
        Fault::SlowSync { delay_ms } => disk::slow(strike, *delay_ms),
        Fault::StallSync => disk::stall(strike),
        Fault::FailSync => disk::fail_syncs(strike),
        Fault::FullDisk => disk::fill(strike),
        Fault::FlipBit => disk::flip_bit(strike),
        Fault::ClockRate { ppm } => clock::change_rate(strike, *ppm),
        Fault::ClockJump { ahead_ms, wall_ms } => clock::jump(strike, *ahead_ms, *wall_ms),
        Fault::Certificate { is } => certificate::spoil(strike, *is),
        Fault::NewAuthority => certificate::rotate(strike),
        Fault::NoDescriptors => scarcity::descriptors(strike),
        Fault::NoMemory => scarcity::memory(strike),
        Fault::BusyProcessors { count } => scarcity::processors(strike, *count),
        Fault::Resolver { answers } => dns::spoil(strike, *answers),
        Fault::MoveLeader => membership::move_leader(strike),
        Fault::Replace => membership::replace(strike),
        Fault::Restore => membership::restore(strike),
        Fault::Upgrade { for_good } => upgrade::change(strike, *for_good),
        Fault::Switchover => operators::switch_over(strike),
        Fault::Failover => operators::fail_over(strike),
        Fault::Pause => operators::pause(strike),
        Fault::Approve => operators::approve(strike),
        Fault::Drill { kills } => operators::drill(strike, *kills),
        Fault::HandOver => operators::hand_over(strike),
        Fault::Reconnects => operators::reconnect(strike),
        Fault::ForeignReceiver => operators::foreign_receiver(strike),
        Fault::StartByHand { after_ms } => operators::start_by_hand(strike, *after_ms),
        Fault::Step { at, then, after_ms } => step::stop_at(strike, at, then.as_deref(), *after_ms),
    }
}
