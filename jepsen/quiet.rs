//! Waits before the first fault until the clients reach their required operation rates. This only
//! determines when the faults begin, because the verdict recomputes the rates from the complete
//! histories.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use regent_checkers::{Kind, Op, Workload};
use regent_clients::journal::PARTS;
use regent_report::Run;

use crate::error::Result;
use crate::interrupt;
use crate::stage::Stage;

/// The clients must hold their rates for this long.
const SPAN: Duration = Duration::from_secs(6);
/// A machine that is too slow in so many spans is not just busy for a moment.
const SPANS: usize = 5;

/// Waits for a span in which each workload has its rate, and notes the last span in `run`. Returns whether
/// there was one.
pub fn wait_for_rates(stage: &Stage, run: &mut Run) -> Result<bool> {
    for _ in 0..SPANS {
        run.load_ns = stage.clock.now_ns();
        interrupt::sleep(SPAN);
        run.faults_ns = stage.clock.now_ns();
        let slow = too_slow(&stage.run, &run.floors.rates, &(run.load_ns..run.faults_ns))?;
        if slow.is_empty() || interrupt::has_come() {
            return Ok(slow.is_empty());
        }
        eprintln!("== too few operations a second: {}", slow.join(", "));
    }
    eprintln!("== this run cannot pass: end other work on this machine, or use a faster one");
    Ok(false)
}

/// The workloads below their rates. It reads the files, because holders are processes of their own.
fn too_slow(dir: &Path, rates: &BTreeMap<Workload, u64>, span: &Range<u64>) -> Result<Vec<String>> {
    let mut slow = Vec::new();
    for (workload, least) in rates {
        let mut count = 0;
        for part in fs::read_dir(dir.join(PARTS).join(workload.name()))? {
            let bytes = fs::read(part?.path())?;
            // The last line may be half written.
            let ops = serde_json::Deserializer::from_slice(&bytes).into_iter::<Op>();
            let ops = ops.map_while(std::result::Result::ok);
            count += ops.filter(|op| op.kind == Kind::Ok && span.contains(&op.time)).count() as u64;
        }
        let rate = (count * 1_000_000_000).div_ceil((span.end - span.start).max(1));
        if rate < *least {
            slow.push(format!("{} has {rate} of {least}", workload.name()));
        }
    }
    Ok(slow)
}

#[cfg(test)]
mod tests {
    use regent_clients::{Clock, Journal};

    use super::*;

    #[test]
    fn only_acknowledged_operations_of_the_span_count_and_those_of_each_process() -> Result {
        let dir = std::env::temp_dir().join(format!("regent-quiet-{}", std::process::id()));
        for part in 0..2 {
            let process = Journal::open(&dir, Workload::Lease, part, Clock::begin())?.process();
            for time in [5, 1_500_000_000, 2_500_000_000] {
                process.saw_within(time, time, Op::default());
            }
        }
        fs::write(dir.join(PARTS).join("lease/2"), "{\"time\":15")?;
        let second = 1_000_000_000..2_000_000_000;
        let slow = |least| too_slow(&dir, &[(Workload::Lease, least)].into(), &second);
        assert_eq!(slow(2)?, [""; 0]);
        assert_eq!(slow(3)?, ["lease has 2 of 3"]);
        Ok(fs::remove_dir_all(&dir)?)
    }
}
