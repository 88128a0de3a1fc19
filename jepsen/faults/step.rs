//! Injects a fault at a specific protocol step of an agent or the Raft leader, which requires a
//! test build. The step was reached if the process is in state T (stopped).

use std::fs;
use std::time::{Duration, Instant};

use regent_faults::{STEP_REACHED_FILE, SUSPEND_STEP_FILE};
use regent_lab::process::{Process, ProcessSignal as Signal, ProcessState};

use super::Strike;
use crate::error::{Doing as _, Result};
use crate::interrupt;
use crate::plan::{Fault, INSIDE_PROMOTE, Part};
use crate::stage::retry;

/// The other faults of the round lead to the step within this time, or never.
const REACHES: Duration = Duration::from_secs(9);
const STOPS: Duration = Duration::from_secs(1);
/// The fault that follows is in force by then.
const THEN: Duration = Duration::from_millis(300);

pub fn stop_at(strike: &Strike, at: &str, then: Option<&Fault>, after_ms: u64) -> Result<String> {
    let stage = strike.stage;
    let file = |machine: &String, name: &str| stage.machine(machine).dir.join(name);
    for machine in &strike.on {
        drop(fs::remove_file(file(machine, STEP_REACHED_FILE)));
        fs::write(
            file(machine, SUSPEND_STEP_FILE),
            if at == INSIDE_PROMOTE { "before Promote" } else { at },
        )?;
    }
    let has_reached = |machine: &&String| file(machine, STEP_REACHED_FILE).exists();
    let first = retry(REACHES, || strike.on.iter().find(has_reached).doing("see the step reached"));
    strike.on.iter().for_each(|machine| drop(fs::remove_file(file(machine, SUSPEND_STEP_FILE))));
    strike.begin();
    // Several machines may have reached the step. Each of them stops a moment after its file says so.
    let stopped = |machine: &String| {
        let is_stopped =
            |process: &regent_lab::process::Process| process.state() == ProcessState::Frozen;
        retry(STOPS, || stage.first_process(machine).filter(is_stopped).doing("see state T")).ok()
    };
    let all: Vec<_> =
        strike.on.iter().filter(has_reached).filter_map(|it| Some((it, stopped(it)?))).collect();
    let thaw = |only_others: bool| {
        let some =
            all.iter().filter(|(machine, _)| !only_others || first.as_ref().ok() != Some(machine));
        some.for_each(|(_, process)| stage.must(process.signal(Signal::Thaw).map_err(Into::into)));
    };
    thaw(true);
    let machine = first.clone()?;
    all.iter().find(|(stopped, _)| *stopped == machine).doing("see state T")?;
    let mut server = Vec::new();
    if at == INSIDE_PROMOTE {
        server = stage.processes(machine, Part::Postgres);
        thaw(false);
        freeze_promotion(strike, machine, &server, after_ms)?;
    } else if after_ms > 0 && then.is_some() {
        thaw(false);
        interrupt::sleep(Duration::from_millis(after_ms));
    }
    let followed = std::thread::scope(|scope| {
        let follows =
            then.map(|fault| scope.spawn(|| super::apply(&strike.narrowed(machine), fault)));
        if follows.is_some() {
            interrupt::sleep(THEN)
        } else {
            strike.hold()
        }
        thaw(false);
        server.iter().for_each(|it| stage.must(it.signal(Signal::Thaw).map_err(Into::into)));
        follows.and_then(|thread| thread.join().ok()).transpose()
    })?;
    Ok(format!("{machine} was in state T. {}", followed.unwrap_or_default()))
}

/// Freezes the server `after_ms` after it has removed `standby.signal`. Its timeline begins some syncs later.
fn freeze_promotion(strike: &Strike, machine: &str, server: &[Process], after_ms: u64) -> Result {
    let instance = strike.stage.instance(machine).doing("find the instance")?;
    let (signal, began) = (instance.data_dir().join("standby.signal"), Instant::now());
    while signal.exists() {
        (began.elapsed() < REACHES).then_some(()).doing("see the promotion begin")?;
        std::thread::sleep(Duration::from_micros(100));
    }
    std::thread::sleep(Duration::from_millis(after_ms));
    Ok(server.iter().try_for_each(|process| process.signal(Signal::Freeze).map(drop))?)
}
