//! The sled database of audit records, keyed by record number. Each record is verified when it is
//! read.
//!
//! sled 0.34 panics on some damaged files, so calls go through [`catch_sled_panic`]. Its `flush`
//! only passes bytes to the kernel; [`AuditStore::sync`] makes them durable.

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
use regent_raft::store::vfs::{Vfs as _, is_resource_exhausted};

/// Size of sled's page cache. It can be small, because the newest records are read from the
/// replicated state.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// With less free space than this, a sled panic is attributed to a full disk. sled writes half a
/// MiB at a time.
const LOW_FREE_SPACE_BYTES: u64 = 4 * 1024 * 1024;
/// How long an open waits for the lock of a store that was just closed.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Format marker in the store. A store with another marker is moved aside.
const FORMAT: &[u8] = b"regent history 1";
const FORMAT_KEY: &[u8] = b"format";
/// Key of the number before which retention has deleted all records. Older releases ignore this
/// key.
const KEPT_FROM_KEY: &[u8] = b"kept_from";
/// Extensions for damaged stores that were moved aside. Only two are kept, because a failing disk
/// produces one at every sync.
const SET_ASIDE_EXTENSIONS: [&str; 2] = ["set-aside", "set-aside-2"];

/// An error after which the store must be closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("the embedded database (sled) returned an error")]
    Sled(#[from] sled::Error),
    #[error("the embedded database (sled) panicked: {0}")]
    Panic(String),
    #[error("the store has an unsupported format")]
    Format,
    #[error("the store's file `db` is locked; check that no other process has it open")]
    Locked,
    #[error("disk I/O failed")]
    Io(#[from] io::Error),
}

impl StoreError {
    /// True if the store is intact and the error comes from a held lock or an exhausted resource.
    /// Such a store must be reopened later, never moved aside: disks fill on all coordinators at
    /// the same time, so all copies of the records would be lost.
    pub(super) fn is_transient(&self, dir: &Path) -> bool {
        // sled's errors drop the OS error code, so test directly whether file descriptors are
        // exhausted.
        let has_no_files = || File::open(dir).is_err_and(|error| is_resource_exhausted(&error));
        match self {
            Self::Sled(sled::Error::Io(error)) | Self::Io(error) => {
                is_resource_exhausted(error) || has_no_files()
            }
            // sled may also panic when the disk is full.
            Self::Panic(_) => {
                RealDisk.free_bytes(dir).is_ok_and(|free| free < LOW_FREE_SPACE_BYTES)
            }
            Self::Locked => true,
            Self::Sled(_) | Self::Format => false,
        }
    }
}

/// Result of reading a record by its number.
pub(super) enum RecordLookup {
    Good(Box<AuditRecord>),
    /// The stored bytes do not decode, or have the wrong number or hash.
    Bad,
    Nothing,
}

pub(super) struct AuditStore {
    dir: PathBuf,
    db: PanicSafeHandle<sled::Db>,
    records: PanicSafeHandle<sled::Tree>,
}

/// Wraps a sled handle to catch a panic on drop. Dropping the last handle syncs the file, and sled
/// panics if that fails.
struct PanicSafeHandle<T>(Option<T>);

impl<T> Deref for PanicSafeHandle<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("only the drop takes the handle")
    }
}

impl<T> Drop for PanicSafeHandle<T> {
    fn drop(&mut self) {
        let handle = self.0.take();
        let closed = catch_sled_panic(|| {
            drop(handle);
            Ok(())
        });
        if let Err(error) = closed {
            tracing::warn!(
                %error,
                "this coordinator's copy of the audit log did not close cleanly; continuing"
            );
        }
    }
}

thread_local! {
    static IS_GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a panic hook that is silent for caught sled panics. They are logged as errors, and the
/// usual report would look like a crash.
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
pub(super) fn catch_sled_panic<T>(
    f: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    report_only_unguarded_panics();
    let was_guarded = IS_GUARDED.replace(true);
    // Continuing after a panic is safe, because the store is then discarded.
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
    // sled creates a missing file, and reports other problems itself.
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

impl AuditStore {
    /// Opens or creates the store in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        // Create the directory first, because sled would make the audit log readable by all users.
        RealDisk.create_dir_all(dir)?;
        RealDisk.restrict_to_owner(dir)?;
        wait_for_lock(dir, LOCK_WAIT)?;
        catch_sled_panic(|| {
            let db = sled::Config::new()
                .path(dir)
                .cache_capacity(CACHE_BYTES)
                .mode(sled::Mode::LowSpace)
                .flush_every_ms(None)
                .open()?;
            let db = PanicSafeHandle(Some(db));
            match db.get(FORMAT_KEY)? {
                Some(format) if format == FORMAT => {}
                Some(_) => return Err(StoreError::Format),
                None => {
                    db.insert(FORMAT_KEY, FORMAT)?;
                }
            }
            let records = PanicSafeHandle(Some(db.open_tree("records")?));
            Ok(Self { dir: dir.to_owned(), db, records })
        })
    }

    pub(super) fn get(&self, number: u64) -> Result<RecordLookup, StoreError> {
        catch_sled_panic(|| {
            let bytes = self.records.get(key(number))?;
            Ok(bytes.map_or(RecordLookup::Nothing, |bytes| verify_record(number, &bytes)))
        })
    }

    /// Writes the records. After a crash, any subset of them may be present.
    pub(super) fn put<'a>(
        &self,
        records: impl IntoIterator<Item = &'a AuditRecord>,
    ) -> Result<(), StoreError> {
        catch_sled_panic(|| {
            let mut batch = sled::Batch::default();
            for record in records {
                batch.insert(&key(record.number), encode_record(record));
            }
            Ok(self.records.apply_batch(batch)?)
        })
    }

    /// Returns the number before which retention has deleted all records, or 1 if none were
    /// deleted.
    pub(super) fn kept_from(&self) -> Result<u64, StoreError> {
        catch_sled_panic(|| {
            let bytes = self.db.get(KEPT_FROM_KEY)?;
            let bytes = bytes.and_then(|bytes| <[u8; 8]>::try_from(bytes.as_ref()).ok());
            Ok(bytes.map_or(1, u64::from_be_bytes))
        })
    }

    pub(super) fn set_kept_from(&self, number: u64) -> Result<(), StoreError> {
        if self.kept_from()? == number {
            return Ok(());
        }
        catch_sled_panic(|| Ok(self.db.insert(KEPT_FROM_KEY, &key(number)).map(|_| ())?))
    }

    /// Removes `from` to `to`, both included.
    pub(super) fn remove(&self, from: u64, to: u64) -> Result<(), StoreError> {
        catch_sled_panic(|| {
            for entry in self.records.range(key(from)..=key(to)).keys() {
                self.records.remove(entry?)?;
            }
            Ok(())
        })
    }

    /// Calls `seen` for each stored number in order, with `true` if the record is valid and its
    /// hash chain matches the preceding record.
    pub(super) fn scan(&self, mut seen: impl FnMut(u64, bool)) -> Result<(), StoreError> {
        catch_sled_panic(|| {
            let mut before: Option<(u64, [u8; 32])> = None;
            for entry in self.records.iter() {
                let (key, bytes) = entry?;
                let Ok(number) = <[u8; 8]>::try_from(key.as_ref()).map(u64::from_be_bytes) else {
                    continue;
                };
                let RecordLookup::Good(record) = verify_record(number, &bytes) else {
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

    /// Returns the total size of the records from `first` on.
    pub(super) fn record_bytes(&self, first: u64) -> Result<u64, StoreError> {
        let lengths = || self.records.range(key(first)..).values().map(|it| Ok(it?.len() as u64));
        catch_sled_panic(|| lengths().sum())
    }

    /// Makes a durable store in `dir` with the records from `first` on. The older ones count as deleted.
    pub(super) fn copy_to(&self, dir: &Path, first: u64) -> Result<(), StoreError> {
        let copy = Self::open(dir)?;
        copy.set_kept_from(self.kept_from()?.max(first))?;
        catch_sled_panic(|| {
            self.records.range(key(first)..).try_for_each(|entry| {
                let (key, bytes) = entry?;
                Ok(copy.records.insert(key, bytes).map(|_| ())?)
            })
        })?;
        copy.flush().and_then(|()| copy.sync())
    }

    /// Passes buffered writes to the kernel, without syncing them.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        catch_sled_panic(|| Ok(self.db.flush().map(|_| ())?))
    }

    /// Makes the flushed writes durable.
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

/// Encodes a record in the format of the store and of backups.
pub(crate) fn encode_record(record: &AuditRecord) -> Vec<u8> {
    let mut bytes = postcard::to_vec(record).expect("a record has only plain fields");
    bytes.extend(record.encode_reason_codes());
    bytes
}

/// Reads [`encode_record`]'s bytes. It does not check the hash.
pub(crate) fn decode_record(bytes: &[u8]) -> Option<AuditRecord> {
    let (record, codes) = postcard::take_from_bytes::<AuditRecord>(bytes).ok()?;
    Some(record.with_reason_codes(codes))
}

fn verify_record(number: u64, bytes: &[u8]) -> RecordLookup {
    match decode_record(bytes) {
        Some(record) if record.number == number && record.computed_hash() == record.hash => {
            RecordLookup::Good(Box::new(record))
        }
        _ => RecordLookup::Bad,
    }
}

/// Moves an unusable store aside, and returns its new path.
///
/// The store may have the only copy of its records, so when both names are taken, the smallest
/// store is deleted instead of the oldest. Returns `None` if that was the store in `dir`.
pub(super) fn set_aside(dir: &Path) -> io::Result<Option<PathBuf>> {
    let size = |store: &Path| fs::metadata(store.join("db")).map_or(0, |file| file.len());
    let [first, second] = SET_ASIDE_EXTENSIONS.map(|name| dir.with_extension(name));
    let rank = |place: &Path| (place.exists(), size(place));
    let aside = if rank(&second) < rank(&first) { second } else { first };
    if aside.exists() {
        if size(dir) <= size(&aside) {
            return fs::remove_dir_all(dir).map(|()| None);
        }
        fs::remove_dir_all(&aside)?;
    }
    match fs::rename(dir, &aside) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(Some(aside)),
    }
}
