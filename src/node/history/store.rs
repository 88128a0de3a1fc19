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
use regent_raft::store::vfs::{Vfs as _, is_resource_exhausted};

/// sled's page cache: the newest records are read from the replicated window, so old ones may be
/// slow.
const CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// With less space than this a panic of sled's is taken for a full disk: it writes half a MiB at a time.
const LOW_FREE_SPACE_BYTES: u64 = 4 * 1024 * 1024;
/// How long an open waits for the lock of a store that was just closed.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Written into the store; another one is set aside.
const FORMAT: &[u8] = b"regent history 1";
const FORMAT_KEY: &[u8] = b"format";
/// Records before this number were deleted by a retention. An older release ignores the key.
const KEPT_FROM_KEY: &[u8] = b"kept_from";
/// The names of stores that were set aside. A failing disk makes a new one with each sync.
const SET_ASIDE_EXTENSIONS: [&str; 2] = ["set-aside", "set-aside-2"];

/// The store is of no use any more.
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
    /// Whether the store is as good as before, and only the system has run out of something: then it must
    /// be closed and opened again later, never set aside. A disk fills on all nodes at the same time, and
    /// no node would have the records any more.
    pub(super) fn is_transient(&self, dir: &Path) -> bool {
        // sled's errors forget the system's code, so the system is asked again.
        let has_no_files = || File::open(dir).is_err_and(|error| is_resource_exhausted(&error));
        match self {
            Self::Sled(sled::Error::Io(error)) | Self::Io(error) => {
                is_resource_exhausted(error) || has_no_files()
            }
            // sled panics in some of these cases, too.
            Self::Panic(_) => {
                RealDisk.free_bytes(dir).is_ok_and(|free| free < LOW_FREE_SPACE_BYTES)
            }
            Self::Locked => true,
            Self::Sled(_) | Self::Format => false,
        }
    }
}

/// What lies under a number.
pub(super) enum RecordLookup {
    Good(Box<AuditRecord>),
    /// Its bytes are not a record, or not that one.
    Bad,
    Nothing,
}

pub(super) struct AuditStore {
    dir: PathBuf,
    db: PanicSafeHandle<sled::Db>,
    records: PanicSafeHandle<sled::Tree>,
}

/// A handle of sled's. The last one syncs the file when it is dropped, and panics if that fails.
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
pub(super) fn catch_sled_panic<T>(
    f: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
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

impl AuditStore {
    /// Opens or creates the store in `dir`.
    pub(super) fn open(dir: &Path) -> Result<Self, StoreError> {
        // Before sled makes it, which would let all users read it: the chain is for auditors.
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

    /// Writes records; all of them or, after a crash, any of them.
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

    /// The number before which a retention has deleted the records; 1 if it has deleted none.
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

    /// Calls `seen` with each number in order: `true` for a good record that follows the good one
    /// before it.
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

    /// The bytes of the records from `first` on.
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

    /// Hands what is buffered to the kernel.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        catch_sled_panic(|| Ok(self.db.flush().map(|_| ())?))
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

/// A record as the store and backups keep it.
pub(crate) fn encode_record(record: &AuditRecord) -> Vec<u8> {
    let mut bytes = postcard::to_stdvec(record).expect("a record has only plain fields");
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

/// Moves an unusable store out of the way, and returns its new place.
///
/// It may have the only copy of its records. So when all places are taken, the smallest store is deleted
/// and not the oldest. `None`: that was the store in `dir`.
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
