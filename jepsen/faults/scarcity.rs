//! Faults that starve processes of file descriptors, memory or CPU time.

use std::time::{Duration, Instant};

use futures::future::join_all;
use regent_lab::databases::http;
use regent_lab::process::Process;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::Strike;
use super::strike::counted;
use crate::error::{Doing as _, Result, fail};
use crate::interrupt;
use crate::plan::Part;

/// Threads that spin, for each processor.
const SPINNERS: usize = 3;
const CONNECTIONS: usize = 100;
const ANSWER: Duration = Duration::from_millis(300);

fn limit(process: &Process, resource: Resource, limit: Rlimit) -> Result {
    let pid =
        i32::try_from(process.pid).ok().and_then(Pid::from_raw).filter(|_| process.is_alive());
    Ok(prlimit(Some(pid.doing("find the process")?), resource, limit).map(drop)?)
}

/// Lowers a soft limit of the machine's node or agent for the time of the fault. `meanwhile` looks for
/// evidence.
fn lowered<T>(
    strike: &Strike,
    resource: Resource,
    to: u64,
    meanwhile: impl FnOnce(&Process) -> T,
) -> Result<T> {
    let (stage, machine, usual) = (strike.stage, strike.machine()?, getrlimit(resource));
    let process = stage.first_process(machine).doing("find the process")?;
    limit(&process, resource, Rlimit { current: Some(to), ..usual })?;
    strike.begin();
    let found = meanwhile(&process);
    // The processes that it has started meanwhile have the limit too. One that has ended needs none.
    for process in stage.processes(machine, Part::Machine) {
        drop(limit(&process, resource, Rlimit { current: usual.maximum, ..usual }));
    }
    strike.start_again();
    Ok(found)
}

fn http_address(strike: &Strike) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let address =
        stage.node(machine).map(|it| it.http).or_else(|| Some(stage.instance(machine)?.http));
    address.doing("find the HTTP port")
}

/// Its open descriptors stay, and it gets no new one.
pub fn descriptors(strike: &Strike) -> Result<String> {
    let (stage, address, logs) = (strike.stage, http_address(strike)?, strike.follow(&strike.on));
    lowered(strike, Resource::Nofile, 3, |_| {
        // A connection makes it ask for one.
        stage.runtime.block_on(http::get(&address, "/", ANSWER));
        strike.hold();
    })?;
    logs.show(&["Too many open files"])
}

/// Its memory stays, and it gets no more.
pub fn memory(strike: &Strike) -> Result<String> {
    let logs = strike.follow(&strike.on);
    let (stage, address) = (strike.stage, http_address(strike)?);
    let has_ended = lowered(strike, Resource::Data, 1, |process| {
        // Connections make it ask for more.
        stage
            .runtime
            .block_on(join_all((0..CONNECTIONS).map(|_| http::get(&address, "/metrics", ANSWER))));
        strike.hold();
        !process.is_alive()
    })?;
    let said =
        logs.show(&["memory allocation", "Cannot allocate memory", "failed to spawn thread"]);
    said.or_else(
        |missed| if has_ended { Ok("the process is gone".to_owned()) } else { fail(missed.0) },
    )
}

/// The kernel schedules each thread as it would a busy process, and no thread can outlive the suite.
pub fn processors(strike: &Strike, count: usize) -> Result<String> {
    let usual = SPINNERS * std::thread::available_parallelism()?.get();
    let count = if count == 0 { usual } else { count };
    strike.begin();
    let spin = || {
        let began = Instant::now();
        while began.elapsed() < strike.lasts && !interrupt::has_come() {
            std::hint::spin_loop();
        }
        let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        used.tv_sec * 1_000 + used.tv_nsec / 1_000_000
    };
    let used_ms: i64 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..count).map(|_| scope.spawn(spin)).collect();
        threads.into_iter().filter_map(|thread| thread.join().ok()).sum()
    });
    counted(used_ms, "milliseconds of processor time taken")
}
