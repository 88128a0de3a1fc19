//! The sled store itself: records by number, each verified when it is read.
//!
//! sled 0.34 is known to panic on some damaged files; callers must expect that (see [`guarded`]). Its
//! `flush` hands bytes to the kernel and does not sync them, so [`Store::sync`] does.

use std::cell::Cell;
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, Instant};

use regent_core::state::audit::AuditRecord;
use regent_raft::store::real_disk::RealDisk;
use regent_raft::store::vfs::{Vfs as _, is_exhausted};

/// sled's page cache: the newest records are read from the replicated window, so old ones may be
/// slow.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// With less space than this a panic of sled's is taken for a full disk: it writes half a MiB at a time.
const TIGHT_BYTES: u64 = 4 * 1024 * 1024;
/// How long an open waits for the lock of a store that was just closed.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Written into the store; another one is set aside.
const FORMAT: &[u8] = b"regent history 1";
const FORMAT_KEY: &[u8] = b"format";

/// The store is of no use any more.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("sled refuses")]
    Sled(#[from] sled::Error),
    #[error("sled panicked: {0}")]
    Panic(String),
    #[error("it is of another format")]
    Format,
    #[error("the store's file `db` is locked; check that no other process has it open")]
    Locked,
    #[error("the disk refuses")]
    Io(#[from] io::Error),
}

impl StoreError {
    /// Whether the store is as good as before, and only the system has run out of something: then it must
    /// be closed and opened again later, never set aside. A disk fills on all nodes at the same time, and
    /// no node would have the records any more.
    pub(super) fn may_pass(&self, dir: &Path) -> bool {
        // sled's errors forget the system's code, so the system is asked again.
        let has_no_files = || File::open(dir).is_err_and(|error| is_exhausted(&error));
        match self {
            Self::Sled(sled::Error::Io(error)) | Self::Io(error) => {
                is_exhausted(error) || has_no_files()
            }
            // sled panics in some of these cases, too.
            Self::Panic(_) => RealDisk.free_bytes(dir).is_ok_and(|free| free < TIGHT_BYTES),
            Self::Locked => true,
            Self::Sled(_) | Self::Format => false,
        }
    }
}

/// What lies under a number.
pub(super) enum Found {
    Good(Box<AuditRecord>),
    /// Its bytes are not a record, or not that one.
    Bad,
    Nothing,
}

pub(super) struct Store {
    dir: PathBuf,
    db: ClosesGuarded<sled::Db>,
    records: ClosesGuarded<sled::Tree>,
}

/// A handle of sled's. The last one syncs the file when it is dropped, and panics if that fails.
struct ClosesGuarded<T>(Option<T>);

impl<T> Deref for ClosesGuarded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only the drop takes the handle")
    }
}

impl<T> Drop for ClosesGuarded<T> {
    fn drop(&mut self) {
        let handle = self.0.take();
        let closed = guarded(|| {
            drop(handle);
            Ok(())
        });
        if let Err(error) = closed {
            tracing::warn!(%error, "the audit history's store did not close in order; going on");
        }
    }
}

thread_local! {
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// A panic that becomes an error is logged as that error. Its usual report would look like a crash.
fn report_only_unguarded_panics() {
    static ONCE: Once = Once::new();
    // The hook cannot change while a thread unwinds.
    if !std::thread::panicking() {
        ONCE.call_once(|| {
            let usual = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                if !IS_GUARDED.get() {
                    usual(panic);
                }
            }));
        });
    }
}

/// Runs `f` and turns a panic of sled's into an error.
pub(super) fn guarded<T>(f: impl FnOnce() -> Result<T, StoreError>) -> Result<T, StoreError> {
    report_only_unguarded_panics();
    let was_guarded = IS_GUARDED.replace(true);
    // Safe to go on after a panic: the store is thrown away then.
    let outcome = catch_unwind(AssertUnwindSafe(f));
    IS_GUARDED.set(was_guarded);
    outcome.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(StoreError::Panic(text.unwrap_or("no message").to_owned()))
    })
}

fn key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// sled's threads release the lock a moment after the store is dropped. Until then sled refuses to open the
/// store, with an error that looks like damage.
pub(super) fn wait_for_lock(dir: &Path, limit: Duration) -> Result<(), StoreError> {
    // sled makes a missing file, and reports other problems itself.
    let Ok(file) = File::open(dir.join("db")) else { return Ok(()) };
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file.unlock()?),
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) if began.elapsed() > limit => {
                return Err(StoreError::Locked);
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

impl Store {
    /// Opens or creates the store in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        // Before sled makes it, which would let all users read it: the chain is for auditors.
        RealDisk.create_dir_all(dir)?;
        RealDisk.keep_private(dir)?;
        wait_for_lock(dir, LOCK_WAIT)?;
        guarded(|| {
            let db = sled::Config::new()
                .path(dir)
                .cache_capacity(CACHE_BYTES)
                .mode(sled::Mode::LowSpace)
                .flush_every_ms(None)
                .open()?;
            let db = ClosesGuarded(Some(db));
            match db.get(FORMAT_KEY)? {
                Some(format) if format == FORMAT => {}
                Some(_) => return Err(StoreError::Format),
                None => {
                    db.insert(FORMAT_KEY, FORMAT)?;
                }
            }
            let records = ClosesGuarded(Some(db.open_tree("records")?));
            Ok(Self { dir: dir.to_owned(), db, records })
        })
    }

    pub(super) fn get(&self, number: u64) -> Result<Found, StoreError> {
        guarded(|| {
            let bytes = self.records.get(key(number))?;
            Ok(bytes.map_or(Found::Nothing, |bytes| check(number, &bytes)))
        })
    }

    /// Writes records; all of them or, after a crash, any of them.
    pub(super) fn put<'a>(
        &self,
        records: impl IntoIterator<Item = &'a AuditRecord>,
    ) -> Result<(), StoreError> {
        guarded(|| {
            let mut batch = sled::Batch::default();
            for record in records {
                let mut bytes =
                    postcard::to_stdvec(record).expect("a record has only plain fields");
                bytes.extend(record.codes());
                batch.insert(&key(record.number), bytes);
            }
            Ok(self.records.apply_batch(batch)?)
        })
    }

    /// Removes `from` to `to`, both included.
    pub(super) fn remove(&self, from: u64, to: u64) -> Result<(), StoreError> {
        guarded(|| {
            for entry in self.records.range(key(from)..=key(to)).keys() {
                self.records.remove(entry?)?;
            }
            Ok(())
        })
    }

    /// Calls `seen` with each number in order: `true` for a good record that follows the good one
    /// before it.
    pub(super) fn scan(&self, mut seen: impl FnMut(u64, bool)) -> Result<(), StoreError> {
        guarded(|| {
            let mut before: Option<(u64, [u8; 32])> = None;
            for entry in self.records.iter() {
                let (key, bytes) = entry?;
                let Ok(number) = <[u8; 8]>::try_from(key.as_ref()).map(u64::from_be_bytes) else {
                    continue;
                };
                let Found::Good(record) = check(number, &bytes) else {
                    before = None;
                    seen(number, false);
                    continue;
                };
                let follows = before.is_none_or(|(last, hash)| {
                    last.checked_add(1) != Some(number) || record.before == hash
                });
                before = Some((number, record.hash));
                seen(number, follows);
            }
            Ok(())
        })
    }

    /// Hands what is buffered to the kernel.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        guarded(|| Ok(self.db.flush().map(|_| ())?))
    }

    /// Makes durable what was flushed.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir)? {
                let entry = entry?;
                match entry.file_type()? {
                    kind if kind.is_dir() => dirs.push(entry.path()),
                    kind if kind.is_file() => match File::open(entry.path()) {
                        // sled removes files that it has replaced.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        file => file?.sync_data()?,
                    },
                    _ => {}
                }
            }
            File::open(&dir)?.sync_all()?;
        }
        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.db.size_on_disk().unwrap_or(0)
    }
}

fn check(number: u64, bytes: &[u8]) -> Found {
    match postcard::take_from_bytes::<AuditRecord>(bytes) {
        Ok((record, codes)) if record.number == number && record.computed_hash() == record.hash => {
            Found::Good(Box::new(record.with_codes(codes)))
        }
        _ => Found::Bad,
    }
}

/// Moves a store that is of no use out of the way, for an operator to look at. Only one is kept.
pub(super) fn set_aside(dir: &Path) -> std::io::Result<PathBuf> {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(".set-aside");
    let aside = dir.with_file_name(name);
    if aside.exists() {
        std::fs::remove_dir_all(&aside)?;
    }
    match std::fs::rename(dir, &aside) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => Ok(aside),
    }
}
