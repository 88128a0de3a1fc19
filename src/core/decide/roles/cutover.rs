//! What the leader does about a cutover: it gives one up whose agent is lost, and it grants the role when
//! not all instances come back from their swap.

use super::{Action, Look};
use crate::command::{ApprovalCommand, Command};
use crate::cutover::Stage;
use crate::id::InstanceName;
use crate::reason;
use crate::state::cutover::CutoverChange;
use crate::state::cutover::row::Cutover;
use crate::time::Micros;

/// Clients wait for an agent that is silent, so the leader does not wait long for it.
const PATIENCE_WITHOUT_WRITES: Micros = Micros::from_ms(5_000);
/// Before the stop, hours of copying are at stake, and no client waits.
const PATIENCE: Micros = Micros::from_ms(30_000);

impl Look<'_> {
    /// `None`: the leader treats the service as always.
    pub(super) fn cutover(&mut self) -> Option<Action> {
        let row = self.view.state.cutovers().get(self.name).filter(|row| row.is_open())?;
        let now = self.view.now;
        let seen = self.memory.cutover.filter(|(of, _)| *of == (row.id, row.stage));
        let lasted =
            now.since(self.memory.cutover.insert(seen.unwrap_or(((row.id, row.stage), now))).1);
        let patience = if row.stops_writes() { PATIENCE_WITHOUT_WRITES } else { PATIENCE };
        let due: Vec<_> = row.due.iter().map(InstanceName::as_str).collect();
        let waits = format!("cutover {} ({}) is waiting for {}", row.id, row.stage, due.join(", "));
        if row.stage == Stage::Swap {
            let heir = self.heir(row).filter(|_| lasted >= patience || row.due.is_empty());
            return Some(heir.map_or(Action::Wait(waits), |candidate| {
                let text = format!(
                    "cutover {} (a restore, upgrade or rollback): making {candidate} primary; the \
                     other instances follow later",
                    row.id
                );
                self.change(CutoverChange::Grant { id: row.id, candidate }, text)
            }));
        }
        let is_silent = |name: &&InstanceName| {
            let fact = self.view.facts.of(self.name, name);
            lasted >= patience && fact.is_none_or(|fact| fact.age(now) >= patience)
        };
        let silent = row.due.iter().chain([&row.builder]).find(is_silent);
        let silent = silent.map(|name| reason!(agent_not_heard, instance = name));
        let is_deaf = |name: &&InstanceName| {
            row.stage == Stage::Check && lasted >= patience && !row.progress.contains_key(*name)
        };
        let deaf = row.due.iter().find(is_deaf).map(|name| reason!(agent_too_old, instance = name));
        if let Some(reason) = row.broken_by(self.role).or(silent).or(deaf) {
            let text = format!("{reason}; aborting cutover {}", row.id);
            return Some(self.change(CutoverChange::GiveUp { id: row.id, reason }, text));
        }
        if let Some(asked) = row.binding_approval()
            && let Some(why) = asked.why_stale(&self.spec.policy.approvals, self.view.wall)
            && self.role.fence.is_none()
        {
            let text = format!(
                "cutover {} (a restore, upgrade or rollback): approval request {} is no longer \
                 valid ({why}); requesting approval again",
                row.id, asked.id
            );
            let again = ApprovalCommand::AskAgain { approval: asked.id };
            return Some(Action::Do(Command::Approval(self.name.clone(), again), text));
        }
        if !row.stops_writes() {
            return None;
        }
        // The stop is planned. If the cutover is given up, the primary gets the whole time of a restart.
        (self.memory.stopped, self.memory.between) = (None, None);
        self.memory.absent.clear();
        Some(Action::Wait(waits))
    }

    fn heir(&self, row: &Cutover) -> Option<InstanceName> {
        let able = self.spec.instances.iter().filter(|one| {
            let fact = self.view.facts.of(self.name, &one.name);
            row.can_lead(self.spec, self.role, &one.name)
                && fact.is_some_and(|fact| super::verdict::is_fresh(fact, self.view.now))
        });
        able.max_by_key(|one| (one.name == row.builder, one.priority)).map(|one| one.name.clone())
    }

    fn change(&self, change: CutoverChange, text: String) -> Action {
        let (service, change) = (self.name.clone(), Box::new(change));
        Action::Do(Command::Cutover(service, change), text)
    }
}
