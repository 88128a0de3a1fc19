//! Disk faults for running coordinators and instances. The disk's counters show whether a fault
//! took effect.

use std::path::Path;
use std::time::Duration;

use regent_forgetful::{Counters, Disk, Stall};
use regent_lab::process::ProcessSignal as Signal;

use super::strike::counted;
use super::{Strike, membership, network};
use crate::error::{Doing as _, Result};
use crate::plan::Part;
use crate::stage::{retry, soon};

/// A place in the first group of a segment of the log, behind the header.
const IN_THE_LOG: u64 = 100;
const REFUSAL: Duration = Duration::from_secs(5);

/// Sets a switch of each disk for the time of the fault, and returns how much a counter has risen.
fn switched(
    strike: &Strike,
    set: impl Fn(&Disk, bool),
    counter: fn(Counters) -> u64,
) -> Result<u64> {
    let mounts =
        strike.on.iter().map(|machine| strike.stage.disk(machine)).collect::<Result<Vec<_>>>()?;
    let sum = || mounts.iter().map(|mount| counter(mount.disk().counters())).sum::<u64>();
    let before = sum();
    mounts.iter().for_each(|mount| set(mount.disk(), true));
    strike.hold();
    mounts.iter().for_each(|mount| set(mount.disk(), false));
    Ok(sum() - before)
}

pub fn slow(strike: &Strike, delay_ms: u64) -> Result<String> {
    let set = |disk: &Disk, on: bool| {
        disk.delay_syncs(Duration::from_millis(if on { delay_ms } else { 0 }))
    };
    counted(switched(strike, set, |it| it.delayed_sync_count)?, "syncs delayed")
}

pub fn stall(strike: &Strike) -> Result<String> {
    let set = |disk: &Disk, on: bool| disk.stall(if on { Stall::Syncs } else { Stall::Nothing });
    counted(switched(strike, set, |it| it.stalled_count)?, "syncs stalled")
}

pub fn fill(strike: &Strike) -> Result<String> {
    counted(switched(strike, Disk::set_full, |it| it.refused_write_count)?, "writes refused")
}

/// Linux goes on showing pages that it could not write. So the machine is rebooted afterwards, and no program
/// takes such a page for durable.
pub fn fail_syncs(strike: &Strike) -> Result<String> {
    let reserved = reserve(strike)?;
    let failed = switched(strike, Disk::fail_syncs, |it| it.failed_sync_count)?;
    // A node has ended by itself, so the cut has no evidence of its own.
    drop(power_cycle(strike, || {}));
    drop(reserved);
    strike.start_again();
    counted(failed, "syncs failed")
}

/// The machines lose their power in the same instant, and send no packet until they are back.
pub fn cut_power(strike: &Strike) -> Result<String> {
    let reserved = reserve(strike)?;
    let mut evidence = None;
    let cycle = || evidence = Some(power_cycle(strike, || strike.hold()));
    network::dropping(strike, &network::from_all(strike), 100, cycle)?;
    drop(reserved);
    strike.start_again();
    evidence.doing("cut the power")?
}

fn reserve<'s>(strike: &'s Strike) -> Result<impl Sized + 's> {
    strike.on.iter().map(|machine| strike.stage.reserve(machine)).collect::<Result<Vec<_>>>()
}

fn power_cycle(strike: &Strike, off: impl FnOnce()) -> Result<String> {
    let stage = strike.stage;
    let mounts = strike.on.iter().map(|machine| stage.disk(machine)).collect::<Result<Vec<_>>>()?;
    // No process may see its disk fail, and tell a client so. Once the disk is gone they cannot be found.
    let all: Vec<_> =
        strike.on.iter().flat_map(|machine| stage.processes(machine, Part::Machine)).collect();
    all.iter().for_each(|process| drop(process.signal(Signal::Freeze)));
    all.iter().for_each(|process| drop(process.signal(Signal::Kill)));
    let forgotten: u64 = mounts.iter().map(|mount| mount.disk().cut_power().bytes).sum();
    for machine in &strike.on {
        stage.must(stage.kill_all(machine));
    }
    let are_gone = soon(REFUSAL, || all.iter().all(|process| !process.is_alive()));
    stage.must(are_gone.then_some(()).doing("end the processes of a machine without power"));
    off();
    for (machine, mount) in strike.on.iter().zip(&mounts) {
        stage.must(mount.power_on().doing("mount a disk again"));
        stage.must(stage.machine(machine).boot());
    }
    counted(all.len(), &format!("bytes forgotten: {forgotten}; processes gone"))
}

/// A bit of an acknowledged record flips in a node's log. The node must refuse to start, and is replaced.
pub fn flip_bit(strike: &Strike) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let (mount, reserved) = (stage.disk(machine)?, stage.reserve(machine)?);
    let folder = Path::new("raft/log");
    let names =
        std::fs::read_dir(mount.path.join(folder))?.flatten().map(|entry| entry.file_name());
    let newest = names.filter(|name| name.to_string_lossy().ends_with(".log")).max();
    stage.kill_all(machine)?;
    mount.disk().flip_bit(&folder.join(newest.doing("find the log")?), IN_THE_LOG, 3)?;
    strike.begin();
    let logs = strike.follow(&strike.on);
    stage.start_anyway(machine)?;
    let refused = retry(REFUSAL, || logs.show(&["corrupt"]));
    stage.must(membership::renew(stage, machine, true));
    drop(reserved);
    refused
}
