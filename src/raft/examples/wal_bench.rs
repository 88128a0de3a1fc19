//! Benchmarks the Raft log against plain file appends with fdatasync, in the same directory.
//!
//! Run it with `cargo run -p regent-raft --example wal_bench [directory] [seconds per
//! measurement]`. It prints both append rates, their ratio, and the time to open a 100 MiB log.

use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use regent_raft::store::real_disk::RealDisk;
use regent_raft::store::record::RaftLogRecord;
use regent_raft::store::wal::{Wal, WalOptions};

const ENTRY_BYTES: usize = 256;
/// Number of appends before the benchmark switches to the other method, so that background load
/// affects both equally.
const APPENDS_PER_TURN: u32 = 20;
const REOPEN_COUNT: u32 = 3;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let base = args.next().map_or_else(std::env::temp_dir, PathBuf::from);
    let seconds: f64 = args.next().map_or(Ok(1.0), |text| text.parse())?;
    let dir = base.join(format!("regent-wal-bench-{}", std::process::id()));
    fs::create_dir_all(&dir)?;
    let outcome = measure(&dir, Duration::from_secs_f64(seconds));
    fs::remove_dir_all(&dir)?;
    outcome
}

fn measure(dir: &Path, time: Duration) -> Result<(), Box<dyn Error>> {
    for batch in [1usize, 64] {
        let mut raw = PlainFileBench::create(&dir.join(format!("raw-{batch}")), batch)?;
        let mut log = WalBench::create(&dir.join(format!("log-{batch}")), batch)?;
        let start = Instant::now();
        while start.elapsed() < 2 * time {
            let (slice, mut spent) = (Instant::now(), 0);
            while spent < APPENDS_PER_TURN {
                raw.append()?;
                spent += 1;
            }
            raw.time += slice.elapsed();
            let (slice, mut spent) = (Instant::now(), 0);
            while spent < APPENDS_PER_TURN {
                log.append()?;
                spent += 1;
            }
            log.time += slice.elapsed();
        }
        let rate = |entries: u64, time: Duration| entries as f64 / time.as_secs_f64();
        let (raw, log) = (rate(raw.entries, raw.time), rate(log.entries, log.time));
        println!(
            "batch {batch}: raw {raw:.0} entries/s, log {log:.0} entries/s, ratio {:.2}",
            log / raw
        );
    }
    measure_reopen(&dir.join("reopen"))
}

/// The baseline: appends to a plain file, each followed by fdatasync.
struct PlainFileBench {
    file: File,
    bytes: Vec<u8>,
    batch: u64,
    entries: u64,
    time: Duration,
}

impl PlainFileBench {
    fn create(path: &Path, batch: usize) -> Result<Self, Box<dyn Error>> {
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        let bytes = vec![7u8; ENTRY_BYTES * batch];
        Ok(Self { file, bytes, batch: batch as u64, entries: 0, time: Duration::ZERO })
    }

    fn append(&mut self) -> Result<(), Box<dyn Error>> {
        self.file.write_all(&self.bytes)?;
        self.file.sync_data()?;
        self.entries += self.batch;
        Ok(())
    }
}

/// Appends the same entries through the Raft log.
struct WalBench {
    wal: Wal,
    batch: usize,
    entries: u64,
    time: Duration,
}

impl WalBench {
    fn create(dir: &Path, batch: usize) -> Result<Self, Box<dyn Error>> {
        let options = WalOptions { salt: 1, ..Default::default() };
        let (wal, _) = Wal::open(Arc::new(RealDisk), dir, options)?;
        Ok(Self { wal, batch, entries: 0, time: Duration::ZERO })
    }

    fn append(&mut self) -> Result<(), Box<dyn Error>> {
        self.wal.append(&make_batch(self.entries, self.batch))?;
        self.entries += self.batch as u64;
        Ok(())
    }
}

fn make_batch(first: u64, batch: usize) -> Vec<RaftLogRecord> {
    let bytes = Bytes::from(vec![7u8; ENTRY_BYTES]);
    let indexes = first..first + batch as u64;
    indexes.map(|index| RaftLogRecord::Entry { index, bytes: bytes.clone() }).collect()
}

fn measure_reopen(dir: &Path) -> Result<(), Box<dyn Error>> {
    let options = WalOptions { salt: 1, ..Default::default() };
    let (mut wal, _) = Wal::open(Arc::new(RealDisk), dir, options.clone())?;
    let mut entries = 0u64;
    while entries * (ENTRY_BYTES as u64) < 100 << 20 {
        wal.append(&make_batch(entries, 64))?;
        entries += 64;
    }
    drop(wal);
    for _ in 0..REOPEN_COUNT {
        let start = Instant::now();
        let (wal, recovered) = Wal::open(Arc::new(RealDisk), dir, options.clone())?;
        let took = start.elapsed();
        println!(
            "opened {} entries in {:.1} ms",
            recovered.entries.len(),
            took.as_secs_f64() * 1e3
        );
        drop(wal);
    }
    Ok(())
}
