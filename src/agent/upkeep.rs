//! What the agent's loop passes on to the tasks beside it: the slots that this server needs, the settings
//! that are declared for it, and the work that operators asked for.

use regent_core::id::{InstanceName, Revision};
use regent_core::role::WorkKind;
use regent_core::role::observe::Run;
use regent_engine::{DeclaredSettings, Postmaster};
use regent_rpc::convert::agent::Instruction;

use crate::report::Report;
use crate::roster;
use crate::run::Agent;
use crate::slots::Wanted;

impl Agent {
    /// Says what is to be looked after now.
    pub(crate) fn look_after(&mut self) {
        self.tools.declared.iter().for_each(|one| regent_names::learn(&one.address));
        let run = self.local.run();
        let upstream = self.cluster.instruction.as_ref().and_then(|told| told.upstream());
        let upstream = upstream.filter(|_| run == Run::Standby).map(|one| one.name.clone());
        let wanted = matches!(run, Run::Standby | Run::Primary).then(|| Wanted {
            me: self.tools.me.clone(),
            others: roster::others(&self.tools.declared, &self.tools.me),
            upstream: upstream.and_then(|name| self.tools.source(&name).ok()),
            streams: self.local.streams(),
        });
        self.tasks.slots.send_if_modified(|now| {
            let differs = *now != wanted;
            *now = wanted;
            differs
        });
        let health = matches!(run, Run::Standby | Run::Primary).then(|| crate::health::Wanted {
            is_primary: run == Run::Primary,
            check: self.policy().and_then(|policy| policy.check.clone()),
            open_at: self.local.open.then(|| self.tools.source(&self.tools.me).ok()).flatten(),
        });
        self.tasks.health.send_if_modified(|now| std::mem::replace(now, health.clone()) != health);
    }

    /// Takes what an instruction says of settings and work.
    pub(crate) fn take_upkeep(&mut self, told: &Instruction) {
        self.cluster.view.work = told.work;
        self.tools.discard = matches!(told.work, Some((_, WorkKind::Reinit { discard: true })));
        let settings = told.settings.clone().unwrap_or_default();
        // A copy of a standby may lack commits that were acknowledged by this instance alone.
        let counts = told.set.as_ref().is_some_and(|set| set.members.contains(&self.tools.me));
        self.tools.clone_sources = match told.covered && !counts {
            true => settings.clone_sources,
            false => Vec::<InstanceName>::new(),
        };
        let declared =
            DeclaredSettings { parameters: settings.parameters, access: settings.access };
        self.tasks.settings.send_if_modified(|now| {
            let is_new = now.as_ref() != Some(&declared);
            *now = Some(declared);
            is_new
        });
    }

    /// Reloads the server's configuration if operators asked for that.
    pub(crate) fn reload(&mut self) {
        let due = self.cluster.view.work.filter(|(id, _)| *id > self.local.worked);
        let Some((id, WorkKind::Reload)) = due else { return };
        self.local.worked = id;
        if !self.local.running {
            // A start reads the files.
            return;
        }
        let (guard, reports) = (self.guard.clone(), self.tasks.reports.clone());
        tokio::spawn(async move {
            if let Err(error) = Postmaster::reload(&guard).await {
                tracing::warn!(%error, "the server cannot be told to reload: it is tried again");
                let _ = reports.send(Report::NotReloaded(id));
            }
        });
    }

    /// The server was not told after all.
    pub(crate) fn not_reloaded(&mut self, id: Revision) {
        if self.local.worked == id {
            self.local.worked = Revision(id.0 - 1);
        }
    }
}
