//! The state machine's part of the volatile data model: positions, loss figures, grants and
//! recorded histories. None of its decisions may read which writes a server really has.

use super::state::{Fence, Grant, Position, Resignation, Server, State};
use super::{Action, Rule, Volatile};

impl Volatile {
    /// N7: the agent translates the driver's history and end by the log's records.
    pub(super) fn position(self, state: &State, server: &Server) -> Position {
        if let Some(stale) = server.stale {
            return stale;
        }
        let end = server.data.end();
        if let Some(epoch) = server.noted.filter(|_| end > 0) {
            return Position { epoch, end };
        }
        let guesses = !self.has(Rule::UnknownRanksLast) && server.data.history == 0 && end > 0;
        let known = (state.histories.iter())
            .rposition(|it| it.is_some_and(|it| guesses || it.name == server.data.history));
        let mut epoch = known.unwrap_or(0) as u8;
        while let Some(history) = state.histories[usize::from(epoch)] {
            if end >= history.fork.end || !self.has(Rule::BelowFork) {
                return Position { epoch, end };
            }
            epoch = history.fork.epoch;
        }
        if end == 0 { Position::EMPTY } else { Position::UNKNOWN }
    }

    pub(super) fn log_actions(self, state: &State, actions: &mut Vec<Action>) {
        let Some(fence) = &state.fence else {
            if state.is_promoted() {
                actions.push(Action::Record);
            }
            if state.epoch <= self.bounds.grants {
                actions.push(Action::OpenFailover);
                actions.extend(state.is_recorded().then_some(Action::OpenSwitchover));
            }
            return;
        };
        if fence.is_planned {
            actions.push(Action::TakeOver);
        }
        if !fence.is_out {
            return actions.extend([Action::Abort, Action::Lapse, Action::Stop]);
        }
        let receipts = &fence.receipts[..self.bounds.instances];
        let are_all_empty = receipts.iter().all(|it| *it == Some(Position::EMPTY));
        let asks = self.has(Rule::EmptyAsks) && (self.has(Rule::AllEmptyAsks) || !are_all_empty);
        for (at, held) in receipts.iter().enumerate() {
            let Some(held) = *held else { continue };
            let is_complete = self.behind_end(state, fence, held) == Some(0);
            if is_complete || !fence.is_planned || !self.has(Rule::HoldsResignation) {
                let is_asked = asks && held == Position::EMPTY;
                actions.push(if is_asked { Action::Approve(at) } else { Action::Grant(at) });
            }
        }
    }

    /// The distance from `held` to the end of the holder's writes, if a receipt names that end.
    fn behind_end(self, state: &State, fence: &Fence, held: Position) -> Option<u8> {
        let counts = fence.is_resigned || !self.has(Rule::EndByResignation);
        let end = fence.receipts[state.holder].filter(|it| counts && it.epoch == state.epoch)?;
        (end.epoch == held.epoch).then(|| end.end.saturating_sub(held.end))
    }

    /// The lesser of the figures in time and in bytes, because each must be true.
    fn loss(self, state: &State, fence: &Fence, at: usize, held: Position) -> Option<u8> {
        let is_former = at == 0 && state.holder != 0 && state.epoch == 2 && !state.grant.is_spent;
        if at == state.holder && !self.has(Rule::HolderCompetes)
            || is_former && !self.has(Rule::FormerHolderCompetes)
        {
            return Some(0);
        }
        let (mark, sampled) = state.mark;
        let by_time = (held >= mark).then(|| state.out_by.saturating_sub(sampled));
        by_time.into_iter().chain(self.behind_end(state, fence, held)).min()
    }

    pub(super) fn grant(self, state: &mut State, at: usize) {
        let fence = state.fence.take().expect("a grant needs a fence");
        let at_least = fence.receipts[at].expect("a candidate has a receipt");
        let shown = self.loss(state, &fence, at, at_least);
        state.grant = Grant { at_least, shown, is_planned: fence.is_planned, ..Grant::default() };
        (state.holder, state.epoch) = (at, state.epoch + 1);
    }
}

impl State {
    /// The record makes the loss final. Until then the watermarks of the former primary count (N6).
    pub(super) fn record(&mut self) {
        let history = self.grant.report.expect("a record needs a report");
        let at = Position { epoch: self.epoch, end: history.fork.end };
        self.histories[usize::from(self.epoch)].get_or_insert(history);
        (self.kept, self.mark, self.out_by) = (history.began_with, (at, self.clock), self.clock);
        self.grant = Grant { at_least: at, shown: Some(0), is_spent: true, ..Grant::default() };
    }

    /// OUT is in the log, with the end of a resignation if there is one.
    pub(super) fn prove_out(&mut self, end: Option<Position>) {
        let fence = self.fence.as_mut().expect("a proof needs a fence");
        (fence.is_out, fence.is_resigned) = (true, end.is_some());
        fence.receipts[self.holder] = end;
        self.resignation = Resignation::default();
        self.grant = Grant { is_spent: self.grant.is_spent, ..Grant::default() };
    }

    /// A failover keeps only the resignation of the switchover that it takes over.
    pub(super) fn take_over(&mut self) {
        let fence = self.fence.as_mut().expect("a takeover needs a fence");
        let end = fence.receipts[self.holder];
        (fence.is_planned, fence.receipts) = (false, [None; 3]);
        fence.receipts[self.holder] = end;
        self.resignation = Resignation::default();
    }
}
