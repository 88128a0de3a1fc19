//! When nodes applied the entries that close and open the routes: in their logs, by the machine's clock.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;
use regent_lab::Lab;

/// What the line says.
const ROUTE_OPENED_MESSAGE: &str = "writes are routed ";
const ROUTE_CLOSED_MESSAGE: &str = "writes are routed nowhere ";

/// The logs of a lab's nodes from some place on.
pub struct CoordinatorLogs {
    files: Vec<(PathBuf, u64)>,
    /// One moment by both clocks.
    clock_reference: (SystemTime, Instant),
}

/// What happened to the routes since, at the node that was first.
#[derive(Clone, Copy, Debug, Default)]
pub struct RouteChangeTimes {
    /// The routes were closed: no instance takes writes.
    pub closed: Option<Instant>,
    /// The routes were opened: an instance takes writes again.
    pub opened: Option<Instant>,
}

impl CoordinatorLogs {
    /// From here on.
    pub fn from_current_end(lab: &Lab) -> Self {
        let files = lab.nodes.iter().map(|node| {
            let length = std::fs::metadata(&node.log).map_or(0, |meta| meta.len());
            (node.log.clone(), length)
        });
        Self { files: files.collect(), clock_reference: (SystemTime::now(), Instant::now()) }
    }

    /// What they say by now.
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
        let at: SystemTime = stamp.parse::<Timestamp>().ok()?.into();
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
