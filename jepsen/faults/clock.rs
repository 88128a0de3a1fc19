//! Faults that skew a machine's clock, which requires a test build. A fault took effect if a
//! process on that machine has the fake clock's file open.

use std::fs;

use regent_faults::InjectedClock;

use super::Strike;
use super::strike::counted;
use crate::error::Result;
use crate::plan::Part;

/// How many processes of the fault's machines read their time through the file.
fn readers(strike: &Strike) -> usize {
    let of = |machine: &String| {
        let file = strike.stage.machine(machine).dir.join(regent_faults::CLOCK_FILE);
        let reads = |pid: u32| {
            let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            open.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|target| target == file)
        };
        strike.stage.processes(machine, Part::Machine).iter().filter(|it| reads(it.pid)).count()
    };
    strike.on.iter().map(of).sum()
}

fn set_rate(strike: &Strike, ppm: i64) -> Result {
    let set = |machine: &String| {
        strike.stage.machine(machine).change_clock(|it, now| it.with_rate(now, ppm))
    };
    strike.on.iter().try_for_each(set)
}

pub fn change_rate(strike: &Strike, ppm: i64) -> Result<String> {
    set_rate(strike, ppm)?;
    let readers = readers(strike);
    strike.hold();
    strike.stage.must(set_rate(strike, 0));
    counted(readers, "processes that read this clock")
}

/// CLOCK_BOOTTIME stays ahead, as after a suspend. The wall clock is set right at the end.
pub fn jump(strike: &Strike, ahead_ms: u64, wall_offset_ms: i64) -> Result<String> {
    let set = |ahead_ms: u64, wall_offset_ms: i64| {
        strike.on.iter().try_for_each(|machine| {
            strike.stage.machine(machine).change_clock(|mut clock: InjectedClock, _| {
                clock.shown.boottime_us += ahead_ms * 1_000;
                InjectedClock { wall_offset_ms, ..clock }
            })
        })
    };
    set(ahead_ms, wall_offset_ms)?;
    let readers = readers(strike);
    strike.hold();
    strike.stage.must(set(0, 0));
    counted(readers, "processes that read this clock")
}
