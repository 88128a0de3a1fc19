//! Faults that kill, terminate or freeze processes. A fault took effect if the process is gone or
//! in state T (stopped).

use std::time::Duration;

use regent_lab::process::{Process, ProcessSignal as Signal, ProcessState};

use super::Strike;
use super::strike::counted;
use crate::error::Result;
use crate::plan::Part;
use crate::stage::soon;

const AT_ONCE: Duration = Duration::from_secs(1);
/// A node hands its lead over before it ends.
const ORDERLY: Duration = Duration::from_secs(10);

/// Sends the signal to each process of the part, and returns those that got it.
fn send(strike: &Strike, part: Part, signal: Signal) -> Vec<Process> {
    let mut all: Vec<_> =
        strike.on.iter().flat_map(|machine| strike.stage.processes(machine, part)).collect();
    all.retain(|process| process.signal(signal).unwrap_or(false));
    strike.begin();
    all
}

fn count(processes: &[Process], life: ProcessState, within: Duration) -> usize {
    soon(within, || processes.iter().all(|process| process.state() == life));
    processes.iter().filter(|process| process.state() == life).count()
}

fn end(strike: &Strike, part: Part, signal: Signal, within: Duration) -> Result<String> {
    let gone = count(&send(strike, part, signal), ProcessState::Dead, within);
    strike.hold();
    strike.start_again();
    counted(gone, "processes gone")
}

pub fn kill(strike: &Strike, part: Part) -> Result<String> {
    end(strike, part, Signal::Kill, AT_ONCE)
}

pub fn stop(strike: &Strike) -> Result<String> {
    end(strike, Part::Agent, Signal::Terminate, ORDERLY)
}

pub fn freeze(strike: &Strike, part: Part) -> Result<String> {
    let frozen = send(strike, part, Signal::Freeze);
    let stopped = count(&frozen, ProcessState::Frozen, AT_ONCE.min(strike.lasts));
    strike.hold();
    for process in frozen {
        strike.stage.must(process.signal(Signal::Thaw).map_err(Into::into));
    }
    counted(stopped, "processes in state T")
}
