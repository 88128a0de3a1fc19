//! Tests the case in which neither the agent nor the fencer can run at the deadline. The kernel
//! must then kill all fenced processes, through a timer held by the supervisor (the fencer's parent
//! process).

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::ptrace;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use regent_core::time::{ClockReading, Micros};
use regent_fencer::client::{FencerClientError, await_fencer_exit};
use regent_fencer::receipt::{TerminationProof, TerminationReason};
use regent_fencer::wire::{FencerRefusal, InitialLeaseDeadline};
use regent_fencer::{FencerClient, clock};

use crate::rig::{
    LONG, RUNAWAY_COUNT, RUNAWAYS, Rig, arm, exists, in_ms, signal, supervisor, wait,
};

/// The kernel's deadline lies in the middle of it.
const BUDGET: Duration = Duration::from_millis(400);
/// Far above what is measured; the machine of the tests is shared.
const LATE_MS: u64 = 1_000;

/// A fencer with a keeper, under which nothing runs yet.
struct Kept {
    rig: Rig,
    fencer: FencerClient,
    supervisor: i32,
}

impl Kept {
    fn new(name: &str) -> Option<Self> {
        let rig = Rig::new(name);
        let mut fencer = rig.launch();
        fencer.set_fence_budget(BUDGET);
        if fencer.status().unwrap().kernel.is_none() {
            eprintln!("SKIPPED: without a namespace there is no keeper");
            return None;
        }
        let supervisor = supervisor(&fencer);
        Some(Self { rig, fencer, supervisor })
    }

    /// Programs that run away, until `ms` from now.
    fn run(&mut self, ms: u64) -> ClockReading {
        let until = in_ms(ms);
        let command = self.rig.script(RUNAWAYS, InitialLeaseDeadline::Until(arm(5, 1, until)));
        let kernel = self.fencer.start_program(&command).unwrap().kernel.unwrap();
        // Before anything was started.
        assert_eq!((kernel.until_us, kernel.is_late), (Some(last(until)), false));
        self.rig.wait_left(|count| count >= RUNAWAY_COUNT);
        until
    }

    /// All ends at the kernel's deadline behind `until`, which is proven then.
    fn ends(&self, until: ClockReading) {
        self.rig.wait_left(|count| count == 0);
        let late_us = clock::now().boottime_us.checked_sub(last(until)).expect("it ended early");
        eprintln!("all gone {:.1} ms after the kernel's deadline", late_us as f64 / 1000.0);
        assert!(late_us < LATE_MS * 1_000, "{late_us} us");
        let gone = await_fencer_exit(&self.rig.options.state_dir, LONG).unwrap();
        let receipt = gone.receipt.unwrap();
        assert_eq!(
            (gone.proof, receipt.proof),
            (TerminationProof::Namespace, TerminationProof::Namespace)
        );
        assert_eq!(receipt.reason, TerminationReason::NamespaceKilled);
        assert!(self.fencer.has_exited());
        wait(|| !exists(self.supervisor));
        self.rig.launch();
    }
}

fn last(until: ClockReading) -> u64 {
    until.plus(Micros::from_ms(200)).boottime_us
}

#[test]
fn with_supervisor_and_init_frozen_every_process_ends_at_the_deadline() {
    let Some(mut kept) = Kept::new("kernel-both") else { return };
    let until = kept.run(700);
    signal("STOP", kept.supervisor);
    signal("STOP", kept.fencer.pid());
    kept.ends(until);
}

#[test]
fn with_the_init_alone_frozen_everything_ends_at_the_deadline() {
    let Some(mut kept) = Kept::new("kernel-init") else { return };
    let until = kept.run(700);
    signal("STOP", kept.fencer.pid());
    kept.ends(until);
}

#[test]
fn every_process_ends_when_the_supervisor_dies() {
    let Some(mut kept) = Kept::new("kernel-killed") else { return };
    kept.run(600_000);
    for name in ["TERM", "INT", "HUP", "QUIT", "USR1", "PIPE", "ALRM"] {
        signal(name, kept.supervisor);
    }
    // Time for a signal that would end it.
    std::thread::sleep(Duration::from_millis(50));
    kept.fencer.status().unwrap();
    signal("KILL", kept.supervisor);
    let gone = await_fencer_exit(&kept.rig.options.state_dir, LONG).unwrap();
    assert_eq!(gone.proof, TerminationProof::Namespace);
    assert_eq!(kept.rig.left(), Vec::<i32>::new());
}

/// What the keeper does not confirm has not moved.
#[test]
fn with_only_the_supervisor_frozen_the_earlier_deadline_applies() {
    let Some(mut kept) = Kept::new("kernel-unconfirmed") else { return };
    let until = kept.run(900);
    signal("STOP", kept.supervisor);
    let renewed = kept.fencer.arm_lease_deadline(&arm(5, 2, in_ms(600_000))).unwrap();
    assert!(renewed.lease.until.unwrap().boottime_us > last(until));
    let kernel = renewed.kernel.unwrap();
    assert_eq!((kernel.until_us, kernel.is_late), (Some(last(until)), false));
    kept.ends(until);
}

/// The kernel must hold a first deadline before anything rests on it.
#[test]
fn nothing_with_a_deadline_is_started_while_the_supervisor_is_frozen() {
    let Some(mut kept) = Kept::new("kernel-first") else { return };
    signal("STOP", kept.supervisor);
    let command =
        kept.rig.script("sleep 1000", InitialLeaseDeadline::Until(arm(5, 1, in_ms(600_000))));
    let refused = kept.fencer.start_program(&command);
    let Err(FencerClientError::Refused(FencerRefusal::CannotStart(why))) = refused else {
        panic!("{refused:?}")
    };
    assert!(why.contains("the helper process that enforces"), "{why}");
    // A standby needs none; its promotion does.
    kept.fencer
        .start_program(&kept.rig.script("sleep 1000", InitialLeaseDeadline::Unbound))
        .unwrap();
    let promoted = kept.fencer.arm_lease_deadline(&arm(5, 1, in_ms(600_000))).unwrap();
    assert!(promoted.kernel.unwrap().is_late);
    signal("CONT", kept.supervisor);
    wait(|| !kept.fencer.status().unwrap().kernel.unwrap().is_late);
}

/// A renewal lies unread while the deadline passes, and the fencer is thawed about when the kernel
/// strikes. Whichever of the two comes first, nothing is revived.
#[test]
fn a_renewal_that_races_the_kernel_revives_nothing() {
    for offset_ms in [-30, -5, -2, -1, 0, 1, 2, 5] {
        let Some(mut kept) = Kept::new("kernel-race") else { return };
        let until = in_ms(400);
        let command = kept.rig.script("sleep 1000", InitialLeaseDeadline::Until(arm(5, 1, until)));
        kept.fencer.start_program(&command).unwrap();
        signal("STOP", kept.fencer.pid());
        kept.fencer.set_reply_timeout(Duration::from_millis(20));
        let unread = kept.fencer.arm_lease_deadline(&arm(5, 2, in_ms(600_000)));
        assert!(matches!(unread, Err(FencerClientError::Silent(_))), "{unread:?}");
        let thaw_us = last(until).saturating_add_signed(offset_ms * 1_000);
        while clock::now().boottime_us < thaw_us {
            std::thread::sleep(Duration::from_micros(100));
        }
        signal("CONT", kept.fencer.pid());
        kept.rig.wait_left(|count| count == 0);
        let late_us = clock::now().boottime_us.saturating_sub(last(until));
        assert!(late_us < LATE_MS * 1_000, "{late_us} us");
        wait(|| kept.fencer.has_exited() || kept.rig.last_receipt().is_some());
        if let Some(receipt) = kept.rig.last_receipt() {
            assert_eq!(
                (receipt.reason, receipt.number.0),
                (TerminationReason::Deadline, 1),
                "{offset_ms}"
            );
        }
    }
}

/// Deadlines that are moved all the time, each shortly before it is reached.
#[test]
fn renewals_in_time_keep_everything_alive_and_the_last_one_counts() {
    let Some(mut kept) = Kept::new("kernel-renewed") else { return };
    let mut until = kept.run(1_500);
    let begun = clock::now().boottime_us;
    let mut number = 1;
    while clock::now().boottime_us < begun + 2_500_000 {
        number += 1;
        until = in_ms(1_000);
        kept.fencer.arm_lease_deadline(&arm(5, number, until)).unwrap();
        std::thread::sleep(Duration::from_millis(10));
    }
    wait(|| kept.fencer.status().unwrap().kernel.unwrap().until_us == Some(last(until)));
    signal("STOP", kept.supervisor);
    signal("STOP", kept.fencer.pid());
    kept.ends(until);
}

/// What is ended in order leaves no timer behind that would end the next program.
#[test]
fn after_an_end_the_kernel_holds_no_deadline() {
    let Some(mut kept) = Kept::new("kernel-over") else { return };
    let until = in_ms(400);
    let command = kept.rig.script("sleep 1000", InitialLeaseDeadline::Until(arm(5, 1, until)));
    kept.fencer.start_program(&command).unwrap();
    assert_eq!(kept.rig.wait_receipt(1).reason, TerminationReason::Deadline);
    wait(|| kept.fencer.status().unwrap().kernel.unwrap().until_us.is_none());
    let mut standby = kept.rig.script("sleep 1000", InitialLeaseDeadline::Unbound);
    standby.acknowledges = 1;
    kept.fencer.start_program(&standby).unwrap();
    wait(|| clock::now().boottime_us > last(until) + 100_000);
    assert!(kept.fencer.status().unwrap().running.is_some());
}

/// The cgroup of the fencer in the second version's hierarchy; `None` if it has none of its own.
fn own_group(pid: i32) -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"))?;
    let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let own = group.contains("regent-fencer-") && group.ends_with("/fencer");
    own.then(|| Path::new(mount.split(' ').nth(1).unwrap()).join(group))
}

#[test]
fn in_a_frozen_cgroup_everything_ends_at_the_deadline() {
    let Some(mut kept) = Kept::new("kernel-cgroup") else { return };
    let Some(group) = own_group(kept.fencer.pid()) else {
        eprintln!("NOT RUN: the fencer has no cgroup of its own here");
        return;
    };
    let until = kept.run(900);
    std::fs::write(group.join("cgroup.freeze"), "1").unwrap();
    wait(|| std::fs::read_to_string(group.join("cgroup.events")).unwrap().contains("frozen 1"));
    assert!(!kept.rig.left().is_empty(), "what it guards runs on");
    kept.ends(until);
}

/// A debugger holds both.
#[test]
fn traced_and_stopped_everything_ends_at_the_deadline() {
    let Some(mut kept) = Kept::new("kernel-traced") else { return };
    let until = kept.run(900);
    for pid in [kept.supervisor, kept.fencer.pid()].map(Pid::from_raw) {
        if let Err(error) = ptrace::attach(pid) {
            eprintln!("NOT RUN: {error}");
            return;
        }
        waitpid(pid, None).unwrap();
    }
    kept.rig.wait_left(|count| count == 0);
    // A tracer has to take note of the end of what it traces.
    for pid in [kept.supervisor, kept.fencer.pid()].map(Pid::from_raw) {
        waitpid(pid, None).unwrap();
    }
    kept.ends(until);
}

/// A cgroup that gets 10 ms of CPU time per second, which something else in it uses up.
///
/// The quota is no shorter than a scheduler tick. The kernel notices an overrun only at the next
/// tick, so a smaller quota would be overdrawn for several periods.
struct Starved {
    dir: PathBuf,
    hog: Child,
}

impl Starved {
    fn make() -> Option<Self> {
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let (mut first, mut second) = (None, None);
        for line in fields {
            match line[2] {
                "cgroup" if line[3].split(',').any(|it| it == "cpu") => first = Some(line[1]),
                "cgroup2" => second = Some(line[1]),
                _ => {}
            }
        }
        let name = format!("regent-starved-{}", std::process::id());
        let dir = Path::new(first.or(second)?).join(name);
        std::fs::create_dir(&dir).ok()?;
        let hog = Command::new("/bin/sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        let made = Self { dir, hog };
        let quota = match first {
            Some(_) => std::fs::write(made.dir.join("cpu.cfs_period_us"), "1000000")
                .and_then(|()| std::fs::write(made.dir.join("cpu.cfs_quota_us"), "10000")),
            None => std::fs::write(made.dir.join("cpu.max"), "10000 1000000"),
        };
        quota.ok()?;
        made.take(made.hog.id().cast_signed());
        Some(made)
    }

    fn take(&self, pid: i32) {
        std::fs::write(self.dir.join("cgroup.procs"), pid.to_string()).unwrap();
    }
}

impl Drop for Starved {
    fn drop(&mut self) {
        let _ = self.hog.kill();
        let _ = self.hog.wait();
        let _ = std::fs::remove_dir(&self.dir);
    }
}

/// Whether the little time that they get is enough for the fencer, or the kernel has to step in.
#[test]
fn starved_of_processor_time_they_end_everything_all_the_same() {
    let Some(starved) = Starved::make() else {
        eprintln!("NOT RUN: no cgroup with a quota can be made here");
        return;
    };
    let Some(mut kept) = Kept::new("kernel-starved") else { return };
    let until = kept.run(900);
    starved.take(kept.supervisor);
    starved.take(kept.fencer.pid());
    kept.rig.wait_left(|count| count == 0);
    let late_us = clock::now().boottime_us.saturating_sub(until.boottime_us);
    eprintln!("starved: all gone {:.1} ms after the deadline", late_us as f64 / 1000.0);
    // Each of the two has to run once to end, and may get to it with the next second's quota only.
    assert!(late_us < 3_000 * 1_000, "{late_us} us");
}
