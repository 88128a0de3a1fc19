//! Stops the databases of a lab: first the proxies and agents, then the database servers, and
//! finally any remaining processes.

use std::time::{Duration, Instant};

use super::{DatabaseError, LabInstance, owned, proxy, system_error};
use crate::layout::Lab;
use crate::process::{Process, ProcessSignal};

/// Time that an agent gets to exit after it is asked to stop.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a server gets for an immediate shutdown.
const IMMEDIATE_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time that killed processes get to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops the proxies and all processes of all instances, and frees their shared memory. Removes
/// none of the lab's files. Returns the number of agents and proxies that were running.
///
/// # Errors
/// A process could not be stopped.
pub async fn stop_all(lab: &Lab) -> Result<usize, DatabaseError> {
    let Some(databases) = &lab.databases else { return Ok(0) };
    let agents = databases.instances.iter().map(stop_agent);
    // Stop the proxies first. Otherwise they would log the loss of each database.
    let mut count = proxy::stop_all(databases).await?;
    for ended in futures::future::join_all(agents).await {
        count += usize::from(ended?);
    }
    futures::future::join_all(databases.instances.iter().map(|it| shut_down_servers(lab, it)))
        .await;
    for instance in &databases.instances {
        kill_remaining_processes(lab, instance).await?;
    }
    owned::remove_orphaned_shared_memory(lab);
    Ok(count)
}

/// Requests an immediate shutdown of an instance's servers, and waits for them. A server that does
/// not exit in time is killed later.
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

/// Kills the processes that an exiting agent deliberately leaves running: its fencer and
/// PostgreSQL. Repeats until no process is left, because without a PID namespace, killing the
/// fencer does not kill its children.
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
