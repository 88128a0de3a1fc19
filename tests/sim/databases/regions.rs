//! Simulates events that affect a whole region: a network partition, an evacuation, and the move
//! back.

use regent_core::command::{PrimaryMoveCommand, StateCommand};
use regent_core::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion};

use super::net::End;
use super::plan::index_of;
use super::world::{Place, World};
use crate::agents::machine::SECOND;

impl World {
    /// The primary and its standbys certify each other, for less than the hold limit or for much more.
    pub(super) fn cut_region(&mut self) {
        let Some(holder) = self.coord.role().and_then(|role| role.holder.as_ref()).map(index_of)
        else {
            return;
        };
        let cuts = self.border_of(holder);
        for (from, to) in &cuts {
            self.net.cut(*from, *to);
        }
        let lasts = self.random.between(2 * SECOND, 25 * SECOND);
        self.later(lasts, Place::World, move |world| world.net.heal(&cuts));
    }

    /// The links between the region of an instance and all other ends.
    pub(super) fn border_of(&self, of: usize) -> Vec<(End, End)> {
        let is_inside = |i: &usize| self.plan.region(*i) == self.plan.region(of);
        let (inside, outside): (Vec<_>, Vec<_>) = (0..self.plan.instances).partition(is_inside);
        let outside = outside.into_iter().map(End::Instance).chain(self.nodes());
        let both = |far| {
            inside
                .iter()
                .map(|i| End::Instance(*i))
                .flat_map(move |near| [(near, far), (far, near)])
        };
        outside.flat_map(both).collect()
    }

    pub(super) fn begin_move(&mut self) {
        let kind = [MoveKind::Planned, MoveKind::Forced, MoveKind::Failback][self.random.index(3)];
        let area = ZoneOrRegion { region: self.plan.region(0).to_owned(), zone: String::new() };
        let wish = PrimaryMoveRequest {
            kind,
            area,
            to_region: String::new(),
            parallel: 1,
            reason: "because".into(),
        };
        self.person(&StateCommand::Move(PrimaryMoveCommand::Begin { wish: Box::new(wish) }));
    }
}
