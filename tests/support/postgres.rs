//! Shares one `initdb` run among many tests: the first test creates a data directory, and the
//! others get copies. All copies have the same system identifier, so a test that needs a distinct
//! cluster must create its own. [`Leftovers`] cleans up after servers that a test killed outside a
//! lab (a managed test cluster).

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use crate::segments::Segments;

/// A stored set of files.
pub struct Template<'a> {
    /// Where templates are kept, such as `CARGO_TARGET_TMPDIR`.
    pub store: &'a Path,
    /// The name of this kind of template.
    pub name: &'a str,
    /// The program whose code makes the files. After a new build of it, the template is made again.
    pub maker: &'a Path,
    /// The directory of PostgreSQL's programs. Each has its own template.
    pub postgres: &'a Path,
}

impl Template<'_> {
    /// Copies the template to `targets`, which must not exist. Without a template, `make` makes the
    /// targets, and they become the template. Tests in other processes wait for that.
    ///
    /// # Errors
    /// The system's.
    pub async fn copy_or(&self, targets: &[PathBuf], make: impl AsyncFnOnce()) -> io::Result<()> {
        let mut hash = DefaultHasher::new();
        // The files belong to the user that ran the tests, or to `postgres` for root.
        (self.postgres, fs::metadata("/proc/self")?.uid()).hash(&mut hash);
        let dir = self.store.join(format!("template-{}-{:x}", self.name, hash.finish()));
        fs::create_dir_all(self.store)?;
        let lock = File::create(dir.with_extension("lock"))?;
        lock.lock()?;

        let built = |program: &Path| fs::metadata(program)?.modified();
        let stamp = format!("{:?}", [built(self.maker)?, built(&self.postgres.join("postgres"))?]);
        let pairs =
            targets.iter().enumerate().map(|(at, target)| (dir.join(at.to_string()), target));
        if fs::read_to_string(dir.join("stamp")).is_ok_and(|found| found == stamp) {
            return pairs.into_iter().try_for_each(|(stored, target)| copy(&stored, target));
        }
        make().await;
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir(&dir)?;
        pairs.into_iter().try_for_each(|(stored, target)| copy(target, &stored))?;
        fs::write(dir.join("stamp"), stamp)
    }
}

/// The shared memory of a test's servers. Dropping it removes what they have left.
#[derive(Default)]
pub struct Leftovers(Mutex<Vec<Segments>>);

impl Leftovers {
    /// Notes the shared memory of a postmaster that runs.
    pub fn note(&self, postmaster: u32) {
        self.0
            .lock()
            .expect("nothing panics under this lock")
            .extend(Segments::of_postmaster(postmaster));
    }
}

impl Drop for Leftovers {
    fn drop(&mut self) {
        self.0.get_mut().into_iter().flatten().for_each(|segments| segments.free());
    }
}

/// Keeps owners and modes, which PostgreSQL checks.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let out = Command::new("cp")
        .args(["--archive", "--no-target-directory"])
        .args([from, to])
        .output()?;
    match out.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(String::from_utf8_lossy(&out.stderr).into_owned())),
    }
}
