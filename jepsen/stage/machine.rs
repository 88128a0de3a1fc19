//! Gives each simulated machine its own boot id, clocks, DNS resolver and Regent binary. With a
//! shared clock, code that wrongly compares the clocks of two hosts would appear to work. Each
//! machine therefore has a time namespace whose clocks are hours or days ahead, by a different
//! offset at each boot.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use regent_core::time::ClockReading;
use regent_faults::InjectedClock;
use regent_rpc::clock::{Clock as _, SystemClock};

use crate::error::{Doing as _, Result};

const AHEAD: &str = "ahead_s";
const BINARY: &str = "binary";
/// The files of a machine, and the files of the system that they hide.
const HIDING: [(&str, &str); 3] = [
    ("boot_id", "/proc/sys/kernel/random/boot_id"),
    ("resolv.conf", "/etc/resolv.conf"),
    ("nsswitch.conf", "/etc/nsswitch.conf"),
];
const NEW_TIME: CloneFlags = CloneFlags::from_bits_retain(0x80);

/// The files that describe one machine.
#[derive(Clone, Debug)]
pub struct Machine {
    pub dir: PathBuf,
}

impl Machine {
    /// Makes a machine. Its processes leave out the rule `mutant`, if that is not empty.
    pub fn make(dir: PathBuf, mutant: &str) -> Result<Self> {
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(regent_faults::DISABLED_SAFETY_RULE_FILE), mutant)?;
        let machine = Self { dir };
        machine.boot()?;
        Ok(machine)
    }

    /// Gives it a new boot id and new clocks. None of its processes may run.
    pub fn boot(&self) -> Result {
        fs::write(self.dir.join(HIDING[0].0), fs::read("/proc/sys/kernel/random/uuid")?)?;
        fs::write(self.dir.join(AHEAD), rand::random_range(10_000..1_000_000).to_string())?;
        Ok(fs::write(self.dir.join(regent_faults::CLOCK_FILE), InjectedClock::default().encode())?)
    }

    /// Its next processes ask this resolver.
    pub fn use_resolver(&self, address: std::net::Ipv4Addr) -> Result {
        let text = format!("nameserver {address}\noptions timeout:1 attempts:1\n");
        fs::write(self.dir.join(HIDING[1].0), text)?;
        Ok(fs::write(self.dir.join(HIDING[2].0), "passwd: files\ngroup: files\nhosts: dns\n")?)
    }

    /// The binary that it runs in place of the lab's.
    pub fn binary(&self) -> Option<PathBuf> {
        fs::read_link(self.dir.join(BINARY)).ok()
    }

    /// Its next processes run this binary; `None`: the lab's.
    pub fn install(&self, binary: Option<&Path>) -> Result {
        let link = self.dir.join(BINARY);
        if link.is_symlink() {
            fs::remove_file(&link)?;
        }
        Ok(binary.map_or(Ok(()), |binary| std::os::unix::fs::symlink(binary, link))?)
    }

    /// How many seconds its clocks are ahead of the suite's.
    pub fn ahead_s(&self) -> Result<u64> {
        Ok(fs::read_to_string(self.dir.join(AHEAD))?.parse()?)
    }

    /// Changes the clock that a test build shows. `change` also gets the present reading of the
    /// machine's kernel.
    pub fn change_clock(
        &self,
        change: impl FnOnce(InjectedClock, ClockReading) -> InjectedClock,
    ) -> Result {
        let file = File::options()
            .read(true)
            .write(true)
            .open(self.dir.join(regent_faults::CLOCK_FILE))?;
        let mut bytes = [0; InjectedClock::ENCODED_BYTES];
        file.read_exact_at(&mut bytes, 0)?;
        let before = InjectedClock::decode(bytes).doing("read a machine's clock")?;
        let kernel = SystemClock.now().plus(regent_core::time::Micros(self.ahead_s()? * 1_000_000));
        Ok(file.write_all_at(&change(before, kernel).encode(), 0)?)
    }

    /// Moves this process onto the machine, and replaces it with `program`. The process must have one thread.
    pub fn enter(&self, program: &Path, words: &[OsString]) -> Result {
        unshare(NEW_TIME | CloneFlags::CLONE_NEWNS).doing("make a time namespace")?;
        let ahead_s = self.ahead_s()?;
        fs::write(
            "/proc/self/timens_offsets",
            format!("monotonic {ahead_s} 0\nboottime {ahead_s} 0\n"),
        )?;
        setns(File::open("/proc/self/ns/time_for_children")?, NEW_TIME)
            .doing("enter the time namespace")?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        for (own, hidden) in HIDING.into_iter().filter(|(own, _)| self.dir.join(own).exists()) {
            let own = self.dir.join(own);
            mount(Some(&own), hidden, none, MsFlags::MS_BIND, none)
                .doing(format!("hide {hidden}"))?;
        }
        self.forget_other_disks()?;
        let program = self.binary().unwrap_or_else(|| program.to_owned());
        let error = Command::new(&program)
            .args(words)
            .env(regent_faults::CONTROL_DIR_ENV_VAR, &self.dir)
            .exec();
        Err(error).doing(format!("start {}", program.display()))
    }

    /// A copy of another machine's mount would keep that disk in use after its power is cut.
    fn forget_other_disks(&self) -> Result {
        let name = self.dir.file_name().unwrap_or_default();
        for line in fs::read_to_string("/proc/self/mounts")?.lines() {
            let mut fields = line.split(' ');
            let (source, point) =
                (fields.next().unwrap_or_default(), Path::new(fields.next().unwrap_or("/")));
            if source.starts_with(regent_forgetful::SOURCE)
                && !point.iter().any(|part| part == name)
            {
                // The suite may have removed it meanwhile.
                let _ = umount2(point, MntFlags::MNT_DETACH);
            }
        }
        Ok(())
    }
}
