//! Faults that switch machines between the previous Regent release and the current one. The
//! executable of the new process shows whether the switch took effect.

use std::sync::atomic::Ordering;
use std::time::Duration;

use regent_core::spec::Policy;
use regent_lab::process::ProcessSignal as Signal;

use super::Strike;
use crate::error::{Doing as _, Result, fail};
use crate::stage::retry;

const START: Duration = Duration::from_secs(10);
const RAISE: Duration = Duration::from_secs(30);

pub fn change(strike: &Strike, for_good: bool) -> Result<String> {
    let stage = strike.stage;
    if !stage.plan.previous {
        return fail("the plan does not begin on the previous release");
    }
    let is_new = |machine: &String| stage.machine(machine).binary().is_some();
    let mut evidence = Vec::new();
    for machine in &strike.on {
        let goes_back = is_new(machine) && !for_good && stage.is_level_held.load(Ordering::SeqCst);
        if is_new(machine) && !goes_back {
            continue;
        }
        let binary = if goes_back { stage.lab().binary } else { stage.binary.clone() };
        stage.machine(machine).install((!goes_back).then_some(binary.as_path()))?;
        strike.begin();
        stage.restart(machine, Signal::Terminate)?;
        retry(START, || {
            let process = stage.first_process(machine).doing("find the new process")?;
            let program = std::fs::read_link(format!("/proc/{}/exe", process.pid))?;
            (program == binary).then_some(()).doing("find the new program")
        })?;
        evidence.push(format!(
            "{machine} runs {}",
            if goes_back { "the previous release" } else { "this release" }
        ));
        if stage.node(machine).is_some() {
            drop(retry(START, || stage.leader()));
        }
    }
    if for_good {
        stage.is_level_held.store(false, Ordering::SeqCst);
        retry(RAISE, || stage.verb(&["members", "feature-level", "--raise"]))?;
        // New installations get this setting, but the previous release could not store it.
        let declare = |policy: &mut Policy| policy.approvals.explicit_fence_waiver = Some(true);
        retry(RAISE, || stage.change_policy(declare))?;
        evidence.push("the feature level is raised".to_owned());
    }
    if evidence.is_empty() {
        fail("no machine could change its release")
    } else {
        Ok(evidence.join(", "))
    }
}
