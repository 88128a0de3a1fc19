//! Mutation tests that disable one safety rule of the container fencer at a time (ADR 0028). Each
//! test looks for a false fence acknowledgement, which claims that the program has stopped while
//! its processes still run. The switches that disable the rules need a test build, which
//! `--workspace` produces.

use regent_core::mutant::Mutant;
use regent_fencer::receipt::TerminationProof;
use regent_fencer::wire::StopMode;

use crate::container::{is_end_proven, start, start_runaways};
use crate::pod::{Pod, attach, copy};
use crate::rig::{Rig, signal, wait};

/// A container that leaves out the rule with this name; none if the name is empty.
fn pod_without(rig: &Rig, rule: &str) -> Pod {
    std::fs::write(rig.dir.join(regent_faults::DISABLED_SAFETY_RULE_FILE), rule).unwrap();
    Pod::with(
        rig,
        &[],
        &["env", &format!("{}={}", regent_faults::CONTROL_DIR_ENV_VAR, rig.dir.display())],
    )
}

fn records_a_false_stop_while_the_supervisor_is_frozen(rule: &str) -> bool {
    let rig = Rig::new("mutant-keeper");
    let pod = pod_without(&rig, rule);
    let mut fencer = attach(&rig, 1);
    start_runaways(&rig, &mut fencer);
    signal("STOP", pod.supervisor());
    fencer.request_stop(StopMode::Kill, std::time::Duration::ZERO).unwrap();
    wait(|| rig.last_receipt().is_some() || fencer.has_exited());
    rig.last_receipt().is_some_and(|it| it.proof == TerminationProof::Namespace)
        && !rig.left().is_empty()
}

/// Starts the container of a snapshot so many times, while the original runs on.
fn lies_on_a_snapshot(rule: &str, starts: usize) -> bool {
    let (original, snapshot) = (Rig::new("mutant-original"), Rig::new("mutant-snapshot"));
    let _pod = Pod::start(&original);
    let mut fencer = attach(&original, 1);
    start(&original, &mut fencer, "true");
    original.wait_receipt(1);
    start_runaways(&original, &mut fencer);
    copy(&original.options.state_dir, &snapshot.options.state_dir);
    (0..starts).any(|_| {
        let _pod = pod_without(&snapshot, rule);
        is_end_proven(&mut attach(&snapshot, 2)) && !original.left().is_empty()
    })
}

#[test]
fn a_receipt_is_false_without_each_rule_of_the_container_and_true_with_it() {
    for (mutant, name) in Mutant::CONTAINER_MUTANTS {
        let lies = |rule| match mutant {
            Mutant::SupervisorFindsNone => {
                records_a_false_stop_while_the_supervisor_is_frozen(rule)
            }
            Mutant::SameLock => lies_on_a_snapshot(rule, 1),
            Mutant::DoubtPassesOn => lies_on_a_snapshot(rule, 2),
            _ => panic!("{name} has no trial"),
        };
        assert!(lies(name), "no receipt is false without {name}; is this a test build?");
        assert!(!lies(""), "a receipt is false with {name}");
    }
}
