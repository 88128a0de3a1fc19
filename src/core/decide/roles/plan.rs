//! A switchover that is announced: when its fence is opened, and when it is given up.

use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::decide::health::Health;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::role::{Armed, Phase};
use crate::spec::Engine;
use crate::state::role::judge::electable;
use crate::state::role::plan;
use crate::state::role::row::Operation;
use crate::time::Micros;

/// A checkpoint may write out all memory to a slow disk, and a standby may have to receive a lot. The primary
/// serves meanwhile; what takes longer than this is looked at by people first.
const PREPARE_WITHIN: Micros = Micros::from_ms(300_000);
/// A closed primary has this long to open and begin its checkpoint, before the switchover does without it.
const OPENS_WITHIN: Micros = Micros::from_ms(1_000);
/// What closed routes may last beyond the wait for routers, before they are opened again.
const DRAIN_MORE_MS: u64 = 2_000;

impl Look<'_> {
    fn announced(&self) -> Option<(Revision, Operation)> {
        let (id, row) = plan::of(self.view.state, self.name, self.role)?;
        Some((id, row.clone()))
    }

    /// Gives up what cannot be any more, whatever is the matter with the primary.
    pub(super) fn plan_is_over(&mut self) -> Option<Action> {
        let Some((id, _)) = self.announced() else {
            self.memory.plan = None;
            self.memory.chases.clear();
            self.memory.unheard = None;
            return None;
        };
        let since = match self.memory.plan {
            Some((of, since)) if of == id => since,
            _ => {
                self.memory.plan = Some((id, self.view.now));
                self.view.now
            }
        };
        let (id, row) = self.announced()?;
        let waited = self.view.now.since(since);
        let drained = self.drained_for(id, &row);
        let longest = Micros::from_ms(self.spec.policy.await_routers.within_ms + DRAIN_MORE_MS);
        let reason = if row.from != self.role.holder {
            reason!(primary_changed)
        } else if row.phase == Phase::Prepare && self.is_full() {
            reason!(disk_full_for_checkpoint)
        } else if row.phase == Phase::Prepare && self.cannot_prove_stop() {
            reason!(switchover_unprovable)
        } else if drained.is_some_and(|drained| drained >= longest) {
            // Closed routes are an outage to new clients: it has its own, shorter end.
            reason!(cannot_fence_in_order)
        } else if row.phase == Phase::Prepare && waited >= PREPARE_WITHIN {
            let within = waited.as_ms() / 1_000;
            reason!(preparation_late, seconds = within)
        } else {
            let to = row.kind.wanted()?;
            electable(self.spec, self.role, to).err()?
        };
        let text = format!("{reason}; aborting the switchover");
        let command =
            Command::Role(self.name.clone(), RoleCommand::CloseFence { fence: id, reason });
        Some(Action::Do(command, text))
    }

    /// Only PostgreSQL resigns without the fencer's namespace. Another server would stop, and its successor
    /// would wait for an approval. A fencer that is only slow still has its kernel deadline.
    pub(super) fn cannot_prove_stop(&self) -> bool {
        let Some(holder) = &self.role.holder else { return false };
        let fact = self.view.facts.of(self.name, holder);
        self.engine() != Engine::Postgres
            && self.role.instances.get(holder).is_some_and(|row| row.fencer == Armed::Weak)
            && fact.is_some_and(|it| it.observation.guard.kernel_deadline != Some(true))
    }

    /// An agent runs the checkpoint only while its primary serves, so a primary that cannot open would wait
    /// forever. None of its commits can return, so a longer shutdown costs no writes (D10).
    fn skips_checkpoint(&self) -> bool {
        let waited = self.memory.plan.map(|(_, since)| self.view.now.since(since));
        waited >= Some(OPENS_WITHIN)
            && Health::of(self.view, self.name).is_ok_and(|health| health.cannot_open())
    }

    /// Its fence, once the primary has written out what a stop would have to.
    pub(super) fn plan(&mut self) -> Option<Action> {
        let (id, row) = self.announced()?;
        let holder = self.role.holder.as_ref()?;
        let fact = self.view.facts.of(self.name, holder)?;
        let has_checkpointed = fact.observation.prepared == Some(id);
        if row.phase == Phase::Prepare && !has_checkpointed && !self.skips_checkpoint() {
            let text = "a switchover is announced; waiting for the primary's checkpoint";
            return Some(Action::Wait(text.to_owned()));
        }
        let far = match (row.phase, row.kind.wanted()) {
            (Phase::Prepare, Some(to)) if !leaves_out(Mutant::CatchUpFirst) => {
                self.far_behind(&to.clone())
            }
            _ => Vec::new(),
        };
        let wanted = row.kind.wanted();
        let lacks_stream = row.phase == Phase::Prepare && !self.has_heir(&fact.observation, wanted);
        let lacks_stream = lacks_stream.then(|| match wanted {
            Some(instance) => reason!(heir_without_stream, instance),
            None => reason!(no_heir_streams),
        });
        if let Some(reason) = self.waits_in_vain(&far, lacks_stream.as_ref()) {
            let text = format!("{reason}; aborting the switchover");
            let command =
                Command::Role(self.name.clone(), RoleCommand::CloseFence { fence: id, reason });
            return Some(Action::Do(command, text));
        }
        if !far.is_empty() {
            let names: Vec<_> = far.iter().map(InstanceName::as_str).collect();
            let text =
                format!("a switchover is announced; waiting for {} to catch up", names.join(", "));
            return Some(Action::Wait(text));
        }
        if let Some(why) = lacks_stream {
            return Some(Action::Wait(format!("a switchover is announced; {why}")));
        }
        // A primary that is in no route has none to be taken out of.
        let awaits = self.spec.policy.await_routers.percent > 0
            && self.role.routes_open
            && !leaves_out(Mutant::RoutesFirst);
        let ready = match has_checkpointed || row.phase != Phase::Prepare {
            true => "the primary has finished its checkpoint",
            false => "the primary is not open for clients, and needs no checkpoint",
        };
        if row.phase == Phase::Prepare && awaits {
            let (service, operation) = (self.name.clone(), id);
            let text = format!("{ready}; closing the routes to the primary");
            return Some(Action::Do(
                Command::Role(service, RoleCommand::CloseRoutes { operation }),
                text,
            ));
        }
        if row.phase == Phase::Drain
            && let Some(waits) = self.routers_to_leave(id, &row)
        {
            return Some(Action::Wait(waits));
        }
        let command = Command::Role(
            self.name.clone(),
            RoleCommand::OpenFence {
                kind: row.kind.clone(),
                seen: self.role.epoch,
                reason: row.reason.clone(),
            },
        );
        Some(Action::Do(command, format!("{ready}; shutting the primary down")))
    }
}
