//! Tests the fencer when it runs as process 1 of a container (ADR 0039).

use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use regent_fencer::receipt::{ProgramExit, TerminationProof, TerminationReason};
use regent_fencer::wire::{FencerEvent, FencerPhase, InitialLeaseDeadline, StopMode};
use regent_fencer::{FencerClient, FencerClientError, ProcessContainment, clock};

use crate::pod::{Pod, attach, copy};
use crate::rig::{LONG, RUNAWAY_COUNT, RUNAWAYS, Rig, arm, in_ms, signal, wait};

const POLITE: &str = "trap 'echo stopped; exit 0' INT; touch ready; while :; do sleep 0.05; done";

pub fn start(rig: &Rig, fencer: &mut FencerClient, script: &str) -> i32 {
    let mut command = rig.script(script, InitialLeaseDeadline::Unbound);
    command.acknowledges = rig.last_receipt().map_or(0, |it| it.sequence);
    fencer.start_program(&command).unwrap().running.unwrap().pid
}

pub fn start_runaways(rig: &Rig, fencer: &mut FencerClient) {
    start(rig, fencer, RUNAWAYS);
    rig.wait_left(|count| count >= RUNAWAY_COUNT);
}

fn pod(name: &str) -> (Rig, Pod, FencerClient) {
    let rig = Rig::new(name);
    let pod = Pod::start(&rig);
    let fencer = attach(&rig, 1);
    (rig, pod, fencer)
}

pub fn is_end_proven(fencer: &mut FencerClient) -> bool {
    let status = fencer.status().unwrap();
    status.receipt.unwrap().proves_termination(&status.boot_id)
}

#[test]
fn fences_are_proven_and_neither_they_nor_a_quit_end_the_container() {
    let (rig, pod, mut fencer) = pod("pod-fences");
    // A traced loop would stay stopped after these.
    signal("STOP", pod.init());
    signal("CONT", pod.init());
    for round in 1..=4 {
        start_runaways(&rig, &mut fencer);
        match round % 2 {
            0 => fencer.request_stop(StopMode::Kill, Duration::ZERO).unwrap(),
            _ => fencer.arm_lease_deadline(&arm(5, round, in_ms(100))).unwrap(),
        };
        assert_eq!(
            (rig.wait_receipt(round).proof, rig.left()),
            (TerminationProof::Namespace, vec![])
        );
        fencer.quit().unwrap();
    }
    let facts = fencer.status().unwrap().to_fencer_facts();
    assert_eq!((facts.is_armed, facts.guard.has_kernel_deadline), (true, Some(true)));
}

#[test]
fn the_kernel_ends_a_frozen_container_at_the_deadline_and_the_next_fencer_proves_it() {
    for (init, supervisor) in [(true, true), (true, false), (false, true)] {
        let (rig, mut pod, mut fencer) = pod("pod-kernel");
        fencer.set_fence_budget(Duration::from_millis(250));
        start_runaways(&rig, &mut fencer);
        let until = in_ms(2_000);
        fencer.arm_lease_deadline(&arm(5, 1, until)).unwrap();
        wait(|| !fencer.status().unwrap().kernel.unwrap().is_late);
        let frozen = [init.then(|| pod.init()), supervisor.then(|| pod.supervisor())];
        frozen.into_iter().flatten().for_each(|pid| signal("STOP", pid));
        rig.wait_left(|count| count == 0);
        let late_ms = clock::now().since(until).0 / 1_000;
        // A fencer whose keeper does not kill gives up only after 2 s.
        assert!((120..1_900).contains(&late_ms), "{late_ms} ms");
        assert!(!pod.ends_well() && fencer.has_exited() && rig.last_receipt().is_none());
        let _next = Pod::start(&rig);
        assert!(is_end_proven(&mut attach(&rig, 2)));
    }
}

#[test]
fn a_kill_with_a_frozen_supervisor_writes_no_stop_record_and_ends_the_container() {
    let (rig, mut pod, mut fencer) = pod("pod-keeper");
    start_runaways(&rig, &mut fencer);
    signal("STOP", pod.supervisor());
    fencer.request_stop(StopMode::Kill, Duration::ZERO).unwrap();
    assert!(!pod.ends_well());
    assert_eq!((rig.last_receipt(), rig.left()), (None, vec![]));
}

#[test]
fn an_agent_ends_a_silent_fencer_and_cannot_touch_the_next_one() {
    let (rig, pod, mut fencer) = pod("pod-silent");
    start_runaways(&rig, &mut fencer);
    signal("STOP", pod.init());
    let mut old = attach(&rig, 2);
    old.kill(LONG).unwrap();
    assert!(rig.left().is_empty());
    let mut next = Pod::start(&rig);
    next.says("armed");
    let started = old.start_program(&rig.script(RUNAWAYS, InitialLeaseDeadline::Unbound));
    assert!(matches!(started, Err(FencerClientError::Lost(_))), "{started:?}");
    old.kill(LONG).unwrap();
    assert_eq!(attach(&rig, 3).status().unwrap().phase, FencerPhase::Idle);
}

#[test]
fn the_agent_sees_and_kills_a_process_by_its_pid_in_the_container() {
    let (rig, _pod, mut fencer) = pod("pod-proc");
    let pid = start(&rig, &mut fencer, "exec sleep 1000");
    let container = fencer.container().unwrap();
    let proc = container.open_proc_dir().unwrap();
    let file = |name: &str| format!("/proc/self/fd/{}/{pid}/{name}", proc.as_raw_fd());
    wait(|| std::fs::read_to_string(file("comm")).unwrap() == "sleep\n");
    assert_eq!(std::fs::read_link(file("cwd")).unwrap(), rig.dir.join("work"));
    let mut open = std::fs::read_dir(file("fdinfo")).unwrap().flatten();
    let holds_lock =
        open.any(|it| std::fs::read_to_string(it.path()).is_ok_and(|it| it.contains("FLOCK")));
    assert!(holds_lock, "F7 rests on the inherited lock");
    assert!(container.kill(0).is_err() && container.kill(-1).is_err());
    container.kill(pid).unwrap();
    assert_eq!(rig.wait_receipt(1).exit, Some(ProgramExit::Signal(9)));
}

#[test]
fn a_second_pod_on_the_volume_waits_and_its_agent_does_not_find_the_first() {
    let rig = Rig::new("pod-second");
    let mut first = Pod::with(&rig, &["--net"], &[]);
    first.says("armed");
    let mut second = Pod::start(&rig);
    second.says("waiting");
    let found = FencerClient::attach_container(&rig.options.state_dir, Rig::agent(1));
    assert!(matches!(found, Err(FencerClientError::Absent { .. })));
    drop(first);
    assert!(is_end_proven(&mut attach(&rig, 1)));
}

#[test]
fn a_snapshot_proves_no_end_by_an_old_receipt_or_by_a_restart() {
    let (rig, _pod, mut fencer) = pod("pod-original");
    start(&rig, &mut fencer, "true");
    assert_eq!(rig.wait_receipt(1).proof, TerminationProof::Namespace);
    start_runaways(&rig, &mut fencer);
    let snapshot = Rig::new("pod-snapshot");
    copy(&rig.options.state_dir, &snapshot.options.state_dir);
    for _ in 0..2 {
        let _pod = Pod::start(&snapshot);
        assert!(!is_end_proven(&mut attach(&snapshot, 2)));
    }
}

#[test]
fn a_container_that_stops_tells_each_agent_and_waits_for_it() {
    let (rig, mut pod, mut fencer) = pod("pod-term");
    start(&rig, &mut fencer, POLITE);
    wait(|| rig.dir.join("work/ready").exists());
    let mut events = fencer.watch_events().unwrap();
    signal("TERM", pod.init());
    assert_eq!(events.next_event(LONG).unwrap(), Some(FencerEvent::ContainerStops));
    assert_eq!(events.next_event(Duration::from_millis(2_500)).unwrap(), None);
    let mut next = attach(&rig, 2);
    assert_eq!(
        next.watch_events().unwrap().next_event(LONG).unwrap(),
        Some(FencerEvent::ContainerStops)
    );
    assert_eq!(next.stop_program(StopMode::Fast, LONG).unwrap().exit, Some(ProgramExit::Code(0)));
    next.quit().unwrap();
    assert!(pod.ends_well());
}

#[test]
fn without_an_agent_a_container_stops_its_program_in_order() {
    let (rig, mut pod, mut fencer) = pod("pod-alone");
    start(&rig, &mut fencer, POLITE);
    wait(|| rig.dir.join("work/ready").exists());
    drop(fencer);
    signal("INT", pod.init());
    assert!(pod.ends_well());
    assert_eq!(rig.last_receipt().unwrap().exit, Some(ProgramExit::Code(0)));
}

#[test]
fn a_full_standard_output_holds_up_neither_program_nor_fence_and_loses_nothing() {
    let (rig, mut pod, mut fencer) = pod("pod-log");
    start(&rig, &mut fencer, "seq 100000; touch ready; exec sleep 1000");
    wait(|| rig.dir.join("work/ready").exists());
    fencer.arm_lease_deadline(&arm(5, 1, in_ms(500))).unwrap();
    assert_eq!(rig.wait_receipt(1).reason, TerminationReason::Deadline);
    let log = std::fs::read(rig.dir.join("work/log")).unwrap();
    let (out, mut copied) = (pod.runtime.stdout.as_mut().unwrap(), Vec::new());
    rustix::io::ioctl_fionbio(&*out, true).unwrap();
    wait(|| out.read_to_end(&mut copied).is_err() && copied == log);
}

#[test]
fn where_the_kernel_refuses_the_trace_the_fencer_is_weak_and_says_why() {
    let mut rig = Rig::new("pod-refused");
    // The kernel refuses to trace a program that its user cannot read.
    let hidden = rig.dir.join("hidden");
    copy(&rig.program, &hidden);
    std::fs::set_permissions(&hidden, std::fs::Permissions::from_mode(0o111)).unwrap();
    rig.program = hidden;
    let mut pod = Pod::start(&rig);
    let mut fencer = attach(&rig, 1);
    start_runaways(&rig, &mut fencer);
    let status = fencer.arm_lease_deadline(&arm(5, 1, in_ms(100))).unwrap();
    let ProcessContainment::Weak { reason } = status.protection else { panic!("it is armed") };
    assert!(reason.contains("refuses to trace") && status.kernel.is_none(), "{reason}");
    assert_eq!((rig.wait_receipt(1).proof, rig.left()), (TerminationProof::Namespace, vec![]));
    signal("KILL", pod.supervisor());
    assert!(!pod.ends_well());
}

#[test]
fn the_fencer_refuses_a_container_that_is_not_its_own() {
    for (script, why) in [
        (r#""$@"; exit $?"#, "not process 1"),
        (r#"sleep 1000 & exec "$@""#, "other processes"),
        (r#"sleep 1000 & "$1" fencer trace --state-dir "$5"; exit $?"#, "only child"),
    ] {
        let rig = Rig::new("pod-shared");
        let mut pod = Pod::with(&rig, &[], &["sh", "-c", script, "sh"]);
        pod.says(why);
        assert!(!pod.ends_well() && !rig.options.state_dir.exists());
    }
}
