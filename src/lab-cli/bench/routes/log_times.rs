//! Reads the coordinators' log files to find out when the write route was closed and reopened. The
//! timestamps come from this machine's wall clock.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use regent_lab::Lab;

/// Text of the log line that a coordinator writes when the write route opens.
const ROUTE_OPENED_MESSAGE: &str = "writes are routed ";
const ROUTE_CLOSED_MESSAGE: &str = "writes are routed nowhere ";

/// The log files of a lab's coordinators, each with the offset from which to read.
pub struct CoordinatorLogs {
    files: Vec<(PathBuf, u64)>,
    /// The same moment on the wall clock and on the monotonic clock, used to convert log
    /// timestamps.
    clock_reference: (SystemTime, Instant),
}

/// The earliest times at which any coordinator logged the closing and the reopening of the write
/// route.
#[derive(Clone, Copy, Debug, Default)]
pub struct RouteChangeTimes {
    /// Time at which the write route was closed, or `None` if no complete route change was logged.
    pub closed: Option<Instant>,
    /// Time at which the write route was reopened, or `None` if no complete route change was
    /// logged.
    pub opened: Option<Instant>,
}

impl CoordinatorLogs {
    /// Records the current end of each log file, so that only later lines are read.
    pub fn from_current_end(lab: &Lab) -> Self {
        let files = lab.nodes.iter().map(|node| {
            let length = std::fs::metadata(&node.log).map_or(0, |meta| meta.len());
            (node.log.clone(), length)
        });
        Self { files: files.collect(), clock_reference: (SystemTime::now(), Instant::now()) }
    }

    /// Scans the new log lines for the first closing and reopening of the write route.
    pub fn route_change_times(&self) -> RouteChangeTimes {
        let mut applied = RouteChangeTimes::default();
        for (path, from) in &self.files {
            let mut text = String::new();
            let read = File::open(path).and_then(|mut file| {
                file.seek(SeekFrom::Start(*from))?;
                file.read_to_string(&mut text)
            });
            if read.is_err() {
                continue;
            }
            let mut closed = None;
            for line in text.lines() {
                if line.contains(ROUTE_CLOSED_MESSAGE) {
                    closed = closed.or_else(|| self.parse_timestamp(line));
                } else if line.contains(ROUTE_OPENED_MESSAGE) && closed.is_some() {
                    let opened = self.parse_timestamp(line);
                    applied.closed = earliest(applied.closed, closed);
                    applied.opened = earliest(applied.opened, opened);
                    break;
                }
            }
        }
        applied
    }

    fn parse_timestamp(&self, line: &str) -> Option<Instant> {
        let stamp = line.split_whitespace().next()?;
        let at = SystemTime::try_from(stamp.parse::<Timestamp>().ok()?).ok()?;
        let (wall, instant) = self.clock_reference;
        match at.duration_since(wall) {
            Ok(after) => instant.checked_add(after),
            Err(before) => instant.checked_sub(before.duration().max(Duration::ZERO)),
        }
    }
}

fn earliest(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    one.into_iter().chain(other).min()
}
