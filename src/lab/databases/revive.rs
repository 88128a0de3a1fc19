//! Resumes frozen processes and restarts dead agents when a lab is healed.

use std::time::{Duration, Instant};

use serde::Serialize;

use super::{DatabaseError, owned, start_agent, system_error};
use crate::layout::Lab;
use crate::process::{ProcessSignal, ProcessState};

/// Time to wait for a killed process to exit. A process that takes longer is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The agents, instances and proxies that were restarted or resumed to heal a lab.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RevivedProcesses {
    /// Instances whose dead agents were restarted.
    pub started_agents: Vec<String>,
    /// Instances whose frozen processes were resumed.
    pub thawed_instances: Vec<String>,
    /// Dead proxies that were restarted.
    pub started_proxies: Vec<String>,
}

/// Resumes frozen processes and restarts dead agents, which then start PostgreSQL themselves. Does
/// not wait for the instances to become healthy.
///
/// # Errors
/// A process could not be signalled or started.
pub fn revive_instances(lab: &mut Lab) -> Result<RevivedProcesses, DatabaseError> {
    let mut revived = RevivedProcesses::default();
    let instances = lab.databases.as_ref().map(|all| all.instances.clone()).unwrap_or_default();
    for (at, instance) in instances.iter().enumerate() {
        let mut agent = instance.process.clone();
        let all = owned::instance_processes(lab, instance);
        let is_alone = all.iter().all(|process| Some(process) == agent.as_ref());
        let frozen: Vec<_> = all
            .into_iter()
            .chain(agent.clone())
            .filter(|process| process.state() == ProcessState::Frozen)
            .collect();
        for process in &frozen {
            let what = || format!("resume a suspended process of {}", instance.id);
            process.signal(ProcessSignal::Thaw).map_err(system_error(what()))?;
        }
        if !frozen.is_empty() {
            revived.thawed_instances.push(instance.id.clone());
        }
        // If a host was frozen for longer than its lease, the kernel has killed everything except
        // the agent. That agent would exit as soon as it noticed, so kill it now and start a new
        // one.
        if let Some(left) = agent.take_if(|agent| is_alone && frozen.contains(agent)) {
            let what = || format!("stop the agent of {}", instance.id);
            left.signal(ProcessSignal::Kill).map_err(system_error(what()))?;
            let soon = Instant::now() + KILL_TIMEOUT;
            while left.is_alive() && Instant::now() < soon {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        if !agent.is_some_and(|process| process.is_alive()) {
            start_agent(lab, at)?;
            revived.started_agents.push(instance.id.clone());
        }
    }
    Ok(revived)
}
