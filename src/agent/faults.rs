//! The faults that a drill orders. The agent causes each one at most once, and confirms it when it has hit.
//!
//! The agent must learn of a killed postmaster as of any other crash, or the drill would rehearse nothing.

use std::time::Duration;

use regent_core::drill::Fault;
use regent_core::id::Revision;
use regent_core::time::{Micros, Reading};
use regent_rpc::client::AgentSender;
use regent_rpc::convert::agent::Instruction;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::guard::Guard;

/// What the agent knows of faults.
pub(crate) struct Faults {
    /// The newest one that it was told of, with the life of the cluster; `None` before its first instruction.
    told: Option<(u64, Revision)>,
    /// A kill whose end it has not seen yet.
    killing: Option<Revision>,
    /// The newest one that has hit.
    pub struck: Revision,
    /// It renews nothing until then.
    pub cut_until: Reading,
    /// The link stays down until then.
    cut: watch::Sender<Instant>,
}

impl Faults {
    pub fn new(cut: watch::Sender<Instant>) -> Self {
        Self { told: None, killing: None, struck: Revision(0), cut_until: Reading::default(), cut }
    }

    /// No process of the server is left.
    pub fn server_ended(&mut self) {
        self.struck = self.killing.take().unwrap_or(self.struck);
    }

    /// A fault in the first instruction is not caused: an earlier start of the agent may have done that.
    pub fn take(&mut self, told: &Instruction, guard: &Guard, sender: &mut Option<AgentSender>) {
        let life = told.at.0.counter;
        let before = *self.told.get_or_insert((life, told.at.1));
        let Some((id, fault)) = told.fault.filter(|(id, _)| (life, *id) > before) else { return };
        self.told = Some((life, id));
        tracing::warn!(?fault, "a drill orders a fault");
        match fault {
            Fault::Kill => {
                self.killing = Some(id);
                let guard = guard.clone();
                tokio::spawn(async move {
                    let pid = guard.postmaster_pid().await.and_then(Pid::from_raw);
                    if pid.is_none_or(|pid| kill_process(pid, Signal::KILL).is_err()) {
                        tracing::warn!("the postmaster cannot be killed for the drill");
                    }
                });
            }
            Fault::Cut { seconds } => {
                let ms = u64::from(seconds) * 1_000;
                self.cut_until = regent_fencer::clock::now().plus(Micros::from_ms(ms));
                self.cut.send_replace(Instant::now() + Duration::from_millis(ms));
                // The first report after the cut confirms it.
                (self.struck, *sender) = (id, None);
            }
        }
    }
}
