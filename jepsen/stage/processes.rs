//! Finds, starts and stops the processes of a simulated machine.

use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use regent_lab::databases::{owned, start_agent};
use regent_lab::process::{Process, ProcessSignal as Signal};

use super::{HOLDERS, Stage, soon};
use crate::error::{Result, fail};
use crate::plan::Part;

/// A killed process is gone by then, unless it waits for a stalled disk.
const GONE: Duration = Duration::from_secs(15);
/// The agent's record of its slowest fence.
const SLOWEST: &str = "fencer/slowest-fences-ms";

/// While it exists, only its owner starts the machine.
pub struct Reserved<'s> {
    stage: &'s Stage,
    machine: String,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        self.stage.reserved.lock().remove(&self.machine);
    }
}

fn words(process: &Process) -> String {
    let line = fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
    String::from_utf8_lossy(&line).replace('\0', " ")
}

impl Stage {
    /// The names of all nodes, instances and holders.
    pub fn machines(&self) -> Vec<String> {
        self.network.machines.iter().map(|machine| machine.name.clone()).collect()
    }

    /// The node, the agent or the holder of a machine, if it lives.
    pub fn first_process(&self, machine: &str) -> Option<Process> {
        let of_lab = self
            .node(machine)
            .map(|it| it.process)
            .or_else(|| Some(self.instance(machine)?.process));
        of_lab.unwrap_or_else(|| self.others.lock().get(machine).cloned()).filter(Process::is_alive)
    }

    /// The processes of a part that live. An agent comes first, so that it does not see the others end.
    pub fn processes(&self, machine: &str, part: Part) -> Vec<Process> {
        let first = self.first_process(machine);
        let Some(instance) = self.instance(machine).filter(|_| part != Part::Agent) else {
            return Vec::from_iter(first);
        };
        let mut others = owned::instance_processes(&self.lab(), &instance);
        others.retain(|process| {
            let words = words(process);
            let is_postmaster = words.contains("postgres -D") && !words.contains(" -C ")
                || owned::is_driver_server(&instance, process.pid);
            match part {
                Part::Machine | Part::Agent => Some(process) != first.as_ref(),
                Part::Fencer => words.contains("fencer init"),
                Part::Postmaster => is_postmaster,
                Part::Postgres => is_postmaster || words.starts_with("postgres: "),
                Part::Backend => words.starts_with("postgres: app "),
            }
        });
        others.truncate(if part == Part::Backend { 1 } else { usize::MAX });
        first.filter(|_| part == Part::Machine).into_iter().chain(others).collect()
    }

    /// Kills all processes of a machine, also those that begin meanwhile. Returns how many there were
    /// at first.
    pub fn kill_all(&self, machine: &str) -> Result<usize> {
        let mut count = None;
        let are_gone = soon(GONE, || {
            let all = self.processes(machine, Part::Machine);
            all.iter().for_each(|process| drop(process.signal(Signal::Kill)));
            count.get_or_insert(all.len());
            all.is_empty()
        });
        if are_gone {
            Ok(count.unwrap_or(0))
        } else {
            fail(format!("processes of {machine} survive SIGKILL"))
        }
    }

    /// Keeps other faults from starting the machine.
    pub fn reserve(&self, machine: &str) -> Result<Reserved<'_>> {
        if !self.reserved.lock().insert(machine.to_owned()) {
            return fail(format!("another fault has {machine}"));
        }
        Ok(Reserved { stage: self, machine: machine.to_owned() })
    }

    /// Starts the node, agent or holder of a machine, as its unit would. It does nothing if that lives, or if
    /// the machine is reserved.
    pub fn start(&self, machine: &str) {
        let reserved = self.reserved.lock();
        if !reserved.contains(machine) {
            self.must(self.start_anyway(machine));
        }
    }

    /// The same for the fault that has reserved the machine.
    pub fn start_anyway(&self, machine: &str) -> Result {
        if self.first_process(machine).is_some() {
            return Ok(());
        }
        if let Some(node) = self.node(machine) {
            return self.change_lab(|lab| Ok(regent_lab::restart_coordinator(lab, node.id)?));
        }
        if let Some(at) = self.databases().instances.iter().position(|one| one.id == machine) {
            // A freeze beyond a deadline makes an instance weak for good. Its operator knows the cause, and
            // does this (docs/postgres.md). Mostly there is no such file, and a disk may be failing.
            drop(std::fs::remove_file(self.databases().instances[at].state_dir().join(SLOWEST)));
            return self.change_lab(|lab| Ok(start_agent(lab, at)?));
        }
        if HOLDERS.contains(&machine) && self.base.join(super::load::GUARD).exists() {
            let process = self.lab().spawn_on_machine(
                machine,
                &std::env::current_exe()?,
                &self.holder(machine),
                &self.log(machine),
            )?;
            self.keep(machine, process)?;
        }
        Ok(())
    }

    /// Ends the node or agent of a machine with this signal, and starts it again.
    pub fn restart(&self, machine: &str, signal: Signal) -> Result {
        self.stop(machine, signal)?;
        self.start(machine);
        Ok(())
    }

    /// Sends this signal to the first process of a machine, and waits until it has ended.
    pub fn stop(&self, machine: &str, signal: Signal) -> Result {
        if let Some(process) = self.first_process(machine) {
            process.signal(signal)?;
            if !soon(GONE, || !process.is_alive()) {
                return fail(format!("the process of {machine} does not end"));
            }
        }
        Ok(())
    }

    /// Notes a process that the end of the stage must end.
    pub(super) fn keep(&self, name: &str, process: Process) -> Result {
        let mut others = self.others.lock();
        others.insert(name.to_owned(), process);
        Ok(regent_report::records::write(&self.base.join(super::end::OTHERS), &*others)?)
    }

    fn holder(&self, machine: &str) -> Vec<OsString> {
        let holders = self.plan.holders;
        let mut words: Vec<OsString> =
            vec!["holder".into(), machine.into(), self.base.clone().into()];
        words.extend([self.run.clone().into(), self.clock.origin_ns.to_string().into()]);
        words.push(format!("--ttl-ms={}", holders.ttl_ms).into());
        words.push(format!("--budget-ms={}", holders.budget_ms).into());
        words.push(format!("--tenure-ms={}", holders.tenure_ms).into());
        words
    }
}
