//! Simulates operators, who request role changes, pause services, answer approval requests and
//! handle quarantined instances. Role change requests enter the Raft log as they do in
//! `src/node/rpc/operation.rs`.

use regent_core::command::{Expect, RoleCommand, ServiceSpecCommand, StateCommand};
use regent_core::id::InstanceName;
use regent_core::role::{DesiredRole, FenceKind};
use regent_core::spec::ReplicationMode;
use regent_core::state::role::announcement;
use regent_core::state::version::PREPARED_SWITCHOVER_LEVEL;

use super::net::End;
use super::plan::{HARD_RPO_MS, index_of, instance_name, service_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND, Time};

impl World {
    /// A switchover: announced, where the cluster has the level for that.
    pub(super) fn switch_over(&mut self, to: Option<InstanceName>) {
        let Some(role) = self.coord.role() else { return };
        let (seen, reason, service) = (role.epoch, "because".into(), service_name());
        let command = match self.coord.state.cluster_row().feature_level < PREPARED_SWITCHOVER_LEVEL
        {
            false => StateCommand::Role(service, RoleCommand::PlanSwitchover { to, seen, reason }),
            true => {
                let kind = FenceKind::Switchover { to };
                StateCommand::Role(service, RoleCommand::OpenFence { kind, seen, reason })
            }
        };
        self.person(&command);
    }

    /// A failover: it takes over a switchover whose fence is open.
    pub(super) fn fail_over(&mut self, to: Option<InstanceName>) {
        let Some(role) = self.coord.role() else { return };
        let (reason, service) = ("because".into(), service_name());
        let verdict = "operator".into();
        let open = role.fence.as_ref().filter(|fence| fence.kind.is_switchover());
        let command = match open {
            Some(open) => {
                // A takeover cannot name another candidate than the switchover does.
                if to.is_some() && open.kind.requested_candidate() != to.as_ref() {
                    return;
                }
                StateCommand::Role(
                    service,
                    RoleCommand::TakeOverFence { fence: open.fence, verdict, reason },
                )
            }
            None => announcement::failover_command(
                &self.coord.state,
                service,
                (verdict, to),
                role.epoch,
                reason,
            ),
        };
        self.person(&command);
    }

    /// What is under way is given up, announced or fenced.
    pub(super) fn abort(&mut self) {
        let service = service_name();
        let Some(role) = self.coord.role() else { return };
        let open = role.fence.as_ref().map(|open| open.fence);
        let announced = || announcement::announced_operation_id(&self.coord.state, &service, role);
        let Some(fence) = open.or_else(announced) else { return };
        let reason = "because".into();
        self.person(&StateCommand::Role(service, RoleCommand::CloseFence { fence, reason }));
    }

    /// D: at most one role change is open. A request for another one in the middle of it is
    /// refused, or takes it over. Whatever comes of that, the role change comes to an end.
    pub(super) fn meddle(&mut self, more: u64) {
        let i = self.random.index(self.plan.instances);
        let to = self.random.chance(600).then(|| instance_name(i));
        match self.random.below(9) {
            0..3 => self.switch_over(to),
            3..6 => self.fail_over(to),
            6 => self.abort(),
            7 => {
                let lasts = self.random.between(10 * MS, 2 * SECOND);
                self.set_pause(true);
                self.later(lasts, Place::World, |world| world.set_pause(false));
            }
            _ => self.change_policy(),
        }
        let most = if self.random.chance(700) { 300 * MS } else { 2 * SECOND };
        let wait = self.random.between(MS, most);
        if more > 0 {
            self.later(wait, Place::World, move |world| world.meddle(more - 1));
        }
    }

    /// C7: a policy changes under a holder.
    pub(super) fn change_policy(&mut self) {
        self.plan.ttl_ms = [2_500, 3_000, 4_500][self.random.index(3)];
        if self.plan.mode == ReplicationMode::Quorum && self.plan.instances > 3 {
            self.plan.two_needed = self.random.chance(400);
        }
        if self.plan.mode == ReplicationMode::Quorum
            && self.options.profile == super::Profile::Regions
        {
            self.plan.hold_limit_ms = [0, 5_000, 9_000, 14_000][self.random.index(4)];
        }
        // A hunt for a rule needs the policy that its seed has drawn.
        if self.options.mutant.is_none() {
            self.toggle_policies();
        }
        let spec = Box::new(self.plan.spec());
        self.person(&StateCommand::Spec(ServiceSpecCommand::Put {
            spec,
            expect: Expect::Any,
            settings: None,
        }));
    }

    /// Turns the hold, the hard RPO and relays off and on. The draws are from a copy of the generator, so
    /// that a run without these policies stays the same.
    fn toggle_policies(&mut self) {
        let (plan, mut random) = (&mut self.plan, self.random.clone());
        let before = plan.spec();
        plan.holds = plan.may_hold && random.chance(600);
        plan.hard_rpo_ms = if plan.may_block && random.chance(600) { HARD_RPO_MS } else { 0 };
        plan.relays = random.chance(600);
        self.check.stats.toggled += u64::from(plan.spec() != before);
    }

    /// People keep Regent's hands off for a while; some do so because something is about to break.
    pub(super) fn pause_for(&mut self, i: usize, lasts: Time) {
        self.set_pause(true);
        self.later(lasts, Place::World, |world| world.set_pause(false));
        if self.random.chance(600) {
            let wait = self.random.between(10 * MS, lasts + 500 * MS);
            let me = End::Instance(i);
            let cuts: Vec<_> = self.nodes().flat_map(|it| [(me, it), (it, me)]).collect();
            self.later(wait, Place::World, move |world| world.cut(cuts));
        }
    }

    pub(super) fn set_pause(&mut self, paused: bool) {
        let (service, reason) = (service_name(), "because".into());
        self.person(&StateCommand::Role(service, RoleCommand::SetPause { paused, reason }));
    }

    /// People look after what is quarantined, and answer what they are asked.
    pub fn operators(&mut self) {
        let wait = if self.plan.aim.is_some() { 300 * MS } else { 2 * SECOND };
        self.later(wait, Place::World, Self::operators);
        let Some(role) = self.coord.role() else { return };
        let is_out = |row: &regent_core::state::role::row::InstanceRow| {
            row.quarantined.is_some() && matches!(row.directive.order, DesiredRole::Quarantined)
        };
        let out = role.instances.iter().filter(|(name, row)| {
            let may_go = !role.is_sync_member(name) || self.replaced.contains(&index_of(name));
            is_out(row) && role.holder.as_ref() != Some(name) && may_go
        });
        let out: Vec<usize> = out.map(|(name, _)| index_of(name)).collect();
        let asked = role.operation.and_then(|id| {
            let row = self.coord.state.operations().get(&(service_name(), id))?;
            row.approval.as_ref().filter(|asked| asked.answer.is_none()).map(|asked| asked.id)
        });
        for i in out {
            if self.hosts[i].up && self.hosts[i].book.is_some() && self.random.chance(300) {
                self.power_off(i);
                self.wipe(i);
                self.later(SECOND, Place::World, move |world| world.power_on(i, 0));
            }
        }
        if let Some(approval) = asked.filter(|_| self.random.chance(self.plan.answers)) {
            let (service, reason) = (service_name(), "because".into());
            self.person(&StateCommand::Role(
                service,
                RoleCommand::AnswerApproval { approval, granted: true, reason },
            ));
        }
    }

    /// People resume what they paused, however often they must try.
    pub(super) fn resume(&mut self) {
        if self.coord.role().is_some_and(|role| role.paused.is_some()) {
            self.set_pause(false);
        }
        self.later(2 * SECOND, Place::World, Self::resume);
    }
}
