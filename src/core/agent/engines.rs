//! The next step of an instance that is not PostgreSQL (protocol.md N).
//!
//! A server behind a driver may keep its data only in memory. So it starts only as a standby, and no slow
//! standby is killed. A program without data runs only under its grant.

use super::step::halt;
use super::{Local, Notebook, Pledge, Step, World};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::observe::Run;
use crate::role::{Order, Position, Proof};
use crate::spec::Engine;
use crate::time::Micros;

/// A primary that has resigned stays down for so long. Its next receipt replaces the resignation, by which a
/// standby proves that it lacks nothing.
const RESIGNED_FOR: Micros = Micros::from_ms(5_000);
const UNCONFIRMED: Step = Step::Stuck("the coordinators have not confirmed the lease yet");

/// The inputs of one choice.
pub(super) struct Choice<'a> {
    pub book: &'a Notebook,
    pub local: &'a Local,
    pub world: &'a World,
    /// The age of the directive.
    pub directed: Micros,
    pub promotions: PromoteCalls,
}

/// N9: the calls of `promote` that this start of the agent may have sent under the grant that it has noted.
/// An agent that restarts forgets them, and then assumes that one was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PromoteCalls {
    noted: Epoch,
    count: u32,
}

impl PromoteCalls {
    /// The agent notes `epoch` in its notebook, which it does before the first call.
    pub fn none_in(epoch: Epoch) -> Self {
        Self { noted: epoch, count: 0 }
    }

    /// A promotion begins. It counts as sent until its step says otherwise.
    pub fn begun(&mut self) {
        self.count += 1;
    }

    pub fn not_sent(&mut self) {
        self.count = self.count.saturating_sub(1);
    }
}

impl Choice<'_> {
    pub fn next(&self) -> Step {
        let world = self.world;
        if self.local.engine == Engine::Postgres {
            return super::next(self.book, world);
        }
        // B4.
        let may_act = (world.accepted || world.is_running()) && world.run != Run::Stopping;
        let Some(directive) = self.book.directive.as_ref().filter(|_| may_act) else {
            return Step::Rest;
        };
        halt(world).unwrap_or_else(|| match &directive.order {
            Order::Quarantined if world.is_running() => Step::Kill,
            Order::Quarantined => Step::Stuck(
                "this instance is quarantined: stop the agent, empty its state_dir, and start the \
                 agent again",
            ),
            Order::Stop { fence } => self.stop(*fence, false),
            Order::Resign { fence } => self.stop(*fence, true),
            order if self.local.engine == Engine::Exec => self.of_program(order, directive.epoch),
            Order::Lead { .. } => self.lead(directive.epoch),
            _ if world.run == Run::Primary => Step::Kill,
            Order::Detach { fence } | Order::Fetch { fence, .. } => self.recruit(*fence, None),
            _ if world.run == Run::Down => Step::StartStandby(None),
            Order::Wait => Step::Rest,
            Order::Follow { upstream } => self.follow(upstream, directive.epoch),
        })
    }

    /// N13.
    fn of_program(&self, order: &Order, epoch: Epoch) -> Step {
        let world = self.world;
        let (is_granted, leads) = (matches!(order, Order::Lead { .. }), self.book.led == epoch);
        match (world.run, order.fence()) {
            (Run::Down, Some(fence)) => {
                let (proof, position) = (Proof::Recruited, Some(Position::default()));
                self.say(Pledge { fence, proof, position, is_proven: true }).unwrap_or(Step::Rest)
            }
            (Run::Down, _) if !is_granted => Step::Rest,
            (Run::Down, _) if !world.holds_lease && !leaves_out(Mutant::ProgramConfirmed) => {
                UNCONFIRMED
            }
            (Run::Down, _) if !leads => Step::NoteLead(epoch),
            (Run::Down, _) => Step::StartPrimary,
            _ if !is_granted || !leads || self.local.is_unhealthy => Step::Kill,
            _ if world.restarts && world.holds_lease => Step::RestartPrimary,
            (Run::Primary, _) => self.serve(epoch),
            _ => Step::Rest,
        }
    }

    /// N2, N3, N6.
    fn lead(&self, epoch: Epoch) -> Step {
        let (world, leads) = (self.world, self.book.led == epoch);
        let Some(branch) = self.book.lineage.of(epoch) else { return Step::Rest };
        let has_base = world.received.is_some_and(|own| own.covers(&branch.base));
        match (world.run, branch.name, self.local.history) {
            (Run::Down, ..) => Step::Stuck("the server has stopped, and needs a failover"),
            (Run::Primary, ..) if !leads => Step::Kill,
            (Run::Primary, Some(recorded), Some(own))
                if recorded != own && !leaves_out(Mutant::HistoryKept) =>
            {
                Step::Kill
            }
            (Run::Primary, Some(_), Some(_)) => self.serve(epoch),
            (Run::Primary, None, Some(own)) => Step::ReportHistory(epoch, own),
            _ if world.run != Run::Standby || !world.answers => Step::Rest,
            // A command from outside has demoted the server.
            (_, Some(_), _) => Step::Kill,
            _ if world.upstream() != Some(&None) => Step::Detach,
            _ if !has_base && !leaves_out(Mutant::PromotesAtLeast) => Step::Kill,
            _ if !world.shut => Step::ShutReaders,
            _ if !world.holds_lease => UNCONFIRMED,
            _ if !leads => Step::NoteLead(epoch),
            _ => Step::Promote(0),
        }
    }

    fn serve(&self, epoch: Epoch) -> Step {
        let world = self.world;
        match (world.open, world.may_serve) {
            (true, false) => Step::Close,
            (false, true) if world.answers => Step::Open,
            (true, true) if world.promoted < epoch || world.unrouted => Step::ReportPromoted(epoch),
            _ => Step::Rest,
        }
    }

    /// A standby keeps its data until the new primary is in the log.
    fn follow(&self, upstream: &InstanceName, epoch: Epoch) -> Step {
        let world = self.world;
        match world.upstream() {
            _ if world.restarts && !world.expected => Step::Restart(upstream.clone()),
            Some(Some(set)) if world.run == Run::Starting && set != upstream => Step::Detach,
            _ if world.run != Run::Standby || !world.answers || world.promoted < epoch => {
                Step::Rest
            }
            Some(None) if world.is_cut => Step::Stuck("a drill has interrupted replication"),
            _ if world.is_cut => Step::Detach,
            Some(Some(set)) if set == upstream && world.streams && !world.open => Step::Open,
            Some(Some(set)) if set == upstream => Step::Rest,
            _ => Step::Follow(upstream.clone()),
        }
    }

    /// The receipt follows the data, and no slow server is killed (N9).
    /// `stopped` is the pledge of a former primary.
    fn recruit(&self, fence: Revision, stopped: Option<&Pledge>) -> Step {
        let world = self.world;
        let is_detached = world.run == Run::Standby && world.upstream() == Some(&None);
        let position = world.position.filter(|_| is_detached);
        let proof = match (stopped, position) {
            (Some(_), _) => Proof::Stopped,
            (None, Some(_)) => Proof::Recruited,
            (None, None) => Proof::Detached,
        };
        let is_proven = stopped.is_none_or(|it| it.is_proven);
        let receipt = self.say(Pledge { fence, proof, position, is_proven });
        match world.run {
            Run::Down => receipt.unwrap_or(Step::StartStandby(None)),
            Run::Standby if position.is_some() => receipt.unwrap_or(Step::Rest),
            Run::Standby if world.answers => Step::Detach,
            // It may wait for a copy from an upstream that is gone.
            Run::Starting if world.upstream() != Some(&None) => Step::Detach,
            _ => Step::Rest,
        }
    }

    fn stop(&self, fence: Revision, in_order: bool) -> Step {
        let (world, has_data) = (self.world, self.local.engine == Engine::Driver);
        match (self.book.pledge.as_ref().filter(|it| it.fence == fence), world.run) {
            (None, Run::Down) => {
                // Only the kernel knows that an arbitrary program has left no process.
                let resigns = in_order && world.shut_down && world.proven;
                let proof = if resigns { Proof::Resigned } else { Proof::Stopped };
                let position = world.position.filter(|_| resigns || !has_data);
                Step::Pledge(Pledge { fence, proof, position, is_proven: world.proven })
            }
            // N9. A new agent has not seen the server yet, and gives its receipt after the first look.
            (None, Run::Starting) if has_data && self.was_never_told() => Step::Rest,
            (None, Run::Standby) if has_data && self.was_never_told() => Step::Pledge(Pledge {
                fence,
                proof: Proof::Stopped,
                position: None,
                is_proven: true,
            }),
            (None, Run::Primary) if in_order => Step::ShutDown,
            (None, _) | (_, Run::Primary) => Step::Kill,
            (Some(it), _)
                if !has_data || it.proof == Proof::Resigned && self.directed < RESIGNED_FOR =>
            {
                self.say(it.clone()).unwrap_or(Step::Rest)
            }
            // N4.
            (stopped, _) => self.recruit(fence, stopped),
        }
    }

    /// N9: whether the server was never told to promote under the present grant. A call that was sent can
    /// take effect at any later time, even if it has failed, so only a kill proves the end of that server.
    fn was_never_told(&self) -> bool {
        let (epoch, calls) = (self.book.seen().epoch, self.promotions);
        let is_unsent = calls.noted == epoch
            && (calls.count == 0 || leaves_out(Mutant::KillsTold))
            && !leaves_out(Mutant::SparesUntold);
        (self.book.led < epoch || is_unsent) && !leaves_out(Mutant::SparesCandidate)
    }

    /// The next step until the log has this receipt.
    fn say(&self, pledge: Pledge) -> Option<Step> {
        if self.book.pledge.as_ref() != Some(&pledge) {
            return Some(Step::Pledge(pledge));
        }
        let is_in_log = self.world.committed == Some((pledge.fence, pledge.proof, pledge.position));
        (!is_in_log).then_some(Step::SendReceipt)
    }
}
