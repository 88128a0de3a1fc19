//! Ending the databases: agents, then fencers, then whatever is left of PostgreSQL.

use std::time::{Duration, Instant};

use super::{DatabaseError, LabInstance, owned, proxy, system_error};
use crate::layout::Lab;
use crate::process::{Process, ProcessSignal};

/// How long an agent may take to end once it is told.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an immediate shutdown may take.
const IMMEDIATE_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long killed processes may take to be gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Ends proxies and everything of all instances; says how many agents and proxies there were.
/// It frees their shared memory, and removes no file of the lab.
///
/// # Errors
/// A process could not be ended.
pub async fn stop_all(lab: &Lab) -> Result<usize, DatabaseError> {
    let Some(databases) = &lab.databases else { return Ok(0) };
    let agents = databases.instances.iter().map(stop_agent);
    // The proxies end before the databases, because they would log the end of each one.
    let mut count = proxy::stop_all(databases).await?;
    for ended in futures::future::join_all(agents).await {
        count += usize::from(ended?);
    }
    futures::future::join_all(databases.instances.iter().map(|it| shut_down_servers(lab, it)))
        .await;
    for instance in &databases.instances {
        kill_remaining_processes(lab, instance).await?;
    }
    owned::free_memory(lab);
    Ok(count)
}

/// Tells the servers of an instance to quit, and waits for them. A server that does not end in time
/// is killed later.
async fn shut_down_servers(lab: &Lab, instance: &LabInstance) {
    let servers = owned::quit_postmasters(lab, instance);
    let deadline = Instant::now() + IMMEDIATE_SHUTDOWN_TIMEOUT;
    while servers.iter().any(Process::is_alive) && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn stop_agent(instance: &LabInstance) -> Result<bool, DatabaseError> {
    let Some(agent) = instance.process.as_ref().filter(|agent| agent.is_alive()) else {
        return Ok(false);
    };
    let what = format!("stop the agent of {}", instance.id);
    agent.terminate(AGENT_STOP_TIMEOUT).await.map_err(system_error(what))?;
    Ok(true)
}

/// Kills what an agent leaves behind on purpose: its fencer, and with it PostgreSQL. It repeats
/// until no process is left, because without a PID namespace the end of the fencer does not end
/// what it started.
async fn kill_remaining_processes(lab: &Lab, instance: &LabInstance) -> Result<(), DatabaseError> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let left: Vec<Process> = owned::instance_processes(lab, instance);
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let (instance, count) = (instance.id.clone(), left.len());
            return Err(DatabaseError::Survived { instance, count });
        }
        for process in left {
            let what = || format!("kill process {} of {}", process.pid, instance.id);
            process.signal(ProcessSignal::Kill).map_err(system_error(what()))?;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
