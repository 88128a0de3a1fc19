//! A test container that has PID and mount namespaces from `unshare`, and no capabilities. The test
//! acts as the agent, outside the container.
//!
//! If `REGENT_TEST_RUNTIME` is set, that program creates the container instead. `make cgroup-v2`
//! uses this to run the same tests under runc.

use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::unistd::geteuid;
use regent_fencer::FencerClient;

use crate::rig::{LONG, Rig, signal, wait};

pub struct Pod {
    pub runtime: Child,
}

impl Pod {
    pub fn start(rig: &Rig) -> Self {
        Self::with(rig, &[], &[])
    }

    /// With more options for `unshare`, and a command that becomes the fencer.
    pub fn with(rig: &Rig, namespaces: &[&str], before: &[&str]) -> Self {
        if geteuid().is_root() {
            let chown = Command::new("chown").args(["-R", "65534"]).arg(&rig.dir).status();
            assert!(chown.unwrap().success());
        }
        let mut command = runtime(namespaces);
        command.args(before).arg(&rig.program).args(["fencer", "container", "--state-dir"]);
        command.arg(&rig.options.state_dir).arg("--log").arg(rig.dir.join("work/log"));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { runtime: command.spawn().unwrap() }
    }

    /// Process 1, as the test sees it.
    pub fn init(&self) -> i32 {
        first_child(self.runtime.id().cast_signed()).unwrap()
    }

    pub fn supervisor(&self) -> i32 {
        first_child(self.init()).unwrap()
    }

    /// Waits for the end of the container; `true` if its exit code is 0.
    pub fn ends_well(&mut self) -> bool {
        wait(|| self.runtime.try_wait().unwrap().is_some());
        self.runtime.wait().unwrap().success()
    }

    /// Waits for these words on standard error.
    pub fn says(&mut self, words: &str) {
        let (errors, mut said) = (self.runtime.stderr.as_mut().unwrap(), Vec::new());
        rustix::io::ioctl_fionbio(&*errors, true).unwrap();
        wait(|| {
            let _ = errors.read_to_end(&mut said);
            String::from_utf8_lossy(&said).contains(words)
        });
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        while matches!(self.runtime.try_wait(), Ok(None)) {
            first_child(self.runtime.id().cast_signed()).inspect(|init| signal("KILL", *init));
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Returns a command that runs its further arguments as process 1 of a container.
fn runtime(namespaces: &[&str]) -> Command {
    if let Some(program) = std::env::var_os("REGENT_TEST_RUNTIME") {
        let mut command = Command::new(program);
        command.args(namespaces);
        return command;
    }
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--fork"]).args(namespaces);
    if geteuid().is_root() {
        command.args(["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]);
        // `setpriv` itself still has capabilities at its exec.
        command.args(["--no-new-privs", "--bounding-set=-all", "env"]);
    } else {
        command.arg("--map-current-user");
    }
    command
}

/// Searches all threads, because any thread of runc can be the parent of the container.
fn first_child(pid: i32) -> Option<i32> {
    std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().find_map(|thread| {
        let list = std::fs::read_to_string(thread.path().join("children")).ok()?;
        list.split_whitespace().next()?.parse().ok()
    })
}

/// Attaches as soon as the container's fencer listens.
pub fn attach(rig: &Rig, boot_count: u64) -> FencerClient {
    let mut found = None;
    wait(|| {
        found = FencerClient::attach_container(&rig.options.state_dir, Rig::agent(boot_count)).ok();
        found.is_some()
    });
    let mut fencer = found.unwrap();
    fencer.set_reply_timeout(LONG);
    fencer.set_fence_budget(LONG);
    fencer
}

/// By another process: a file that this one has open for writing cannot be executed.
pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}
