//! Simulates the verified fence hook (D14) as a power switch that the Raft leader calls, mirroring
//! `src/node/leader/hooks.rs`. Some calls fail, either before or after the host is powered off. The
//! switch must never report a running host as off, because the protocol trusts that report.

use regent_core::authz::Principal;
use regent_core::command::{RoleCommand, StateCommand};
use regent_core::id::Revision;
use regent_core::reply::Reply;

use super::coordinators::OnReply;
use super::plan::{index_of, service_name};
use super::world::{Place, World};
use crate::agents::machine::{MS, SECOND};

/// The node proposes the result of a call this often.
const RECORD_TRIES: u32 = 8;

impl World {
    /// What the leader does when its proposal is committed: it runs the hook for a call that it has begun.
    pub(super) fn after_proposal(&self, command: &StateCommand) -> OnReply {
        let node = self.coord.leader;
        let place = Place::Node(node, self.coord.nodes[node].boot);
        let StateCommand::Role(_, RoleCommand::BeginHook { timeout_ms, .. }) = *command else {
            return Box::new(|_, _| {});
        };
        Box::new(move |world, reply| {
            let Reply::Done { revision: call } = *reply else { return };
            let most = if world.random.chance(200) { timeout_ms } else { 200 };
            let wait = world.random.between(MS, most * MS);
            world.later(wait, place, move |world| world.switch_off(node, call));
        })
    }

    fn switch_off(&mut self, node: usize, id: Revision) {
        let call = self.coord.state.outs().get(&service_name()).and_then(|row| row.call.as_ref());
        let Some(i) = call.filter(|call| call.id == id).map(|call| index_of(&call.instance)) else {
            return;
        };
        let (switches, is_off) = match self.random.below(100) {
            0..4 => (false, false),
            4..5 => (true, false),
            _ => (true, true),
        };
        self.say(|| format!("-- the fence hook for {i}: switched {switches}, verified {is_off}"));
        if switches && self.hosts[i].up {
            self.power_off(i);
            let off = self.random.between(20 * MS, SECOND);
            self.later(off, Place::World, move |world| world.power_on(i, 0));
        }
        let (service, detail) = (service_name(), String::new());
        self.record_end(
            node,
            StateCommand::Role(service, RoleCommand::EndHook { call: id, is_off, detail }),
            RECORD_TRIES,
        );
    }

    /// The log takes the first of these proposals that it gets, and the others change nothing.
    fn record_end(&mut self, node: usize, end: StateCommand, tries: u32) {
        self.propose(node, Principal::cluster_identity(), &end, Box::new(|_, _| {}));
        if tries > 1 {
            let place = Place::Node(node, self.coord.nodes[node].boot);
            self.later(250 * MS, place, move |world| world.record_end(node, end, tries - 1));
        }
    }
}
