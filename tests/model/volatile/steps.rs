//! The transitions of agents, fencers and servers in the volatile data model.

use super::state::{Data, Event, Fence, History, INITIAL, Image, Resignation, Run, Stage, State};
use super::{Rule, Volatile};

/// A step. The numbers are instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A primary acknowledges a write.
    Write(usize),
    /// A standby connects to a primary that has all its data, and takes the name of that history.
    Resume(usize, u8),
    /// A standby begins a full sync from a primary, and drops its own data.
    Wipe(usize, u8),
    /// A standby receives one write, or the rest of a full sync.
    Receive(usize),
    /// A server writes a snapshot.
    Save(usize),
    /// A server dies.
    Crash(usize),
    /// The agent starts its server.
    Start(usize, Image),
    /// The agent kills a standby that does not answer.
    KillSlow(usize),
    /// The agent detaches its server, and the log takes the receipt with its position.
    Promise(usize),
    /// A renewal carries a watermark.
    Renew,
    /// The holder confirms its grant, and notes it.
    Note,
    /// The holder arms the deadline, and calls `promote`.
    Call,
    /// That call takes effect.
    Promote,
    /// A call takes effect after its fence.
    PromoteLate(usize),
    /// The log records the promotion.
    Record,
    /// A primary opens.
    Admit(usize),
    /// The leader opens an unplanned fence.
    OpenFailover,
    /// The leader opens a planned fence.
    OpenSwitchover,
    /// A failover takes the switchover over.
    TakeOver,
    /// The leader aborts the role change.
    Abort,
    /// The deadline fires, and the lease lapses.
    Lapse,
    /// The holder obeys the fence, and gives a receipt without a position.
    Stop,
    /// The primary of a switchover ends its client sessions.
    Close,
    /// Its agent reads the position.
    ReadEnd,
    /// A standby confirms that position.
    Sync,
    /// The fencer kills the primary, and the log takes the resignation.
    Resign,
    /// The log grants the role without an approval.
    Grant(usize),
    /// The log grants the role to an empty instance, by an approval.
    Approve(usize),
}

impl Volatile {
    pub(super) fn holder_actions(self, state: &State, actions: &mut Vec<Action>) {
        if state.fence.is_some_and(|it| it.is_out) {
            return;
        }
        let server = &state.servers[state.holder];
        let is_primary = matches!(server.run, Run::Closed | Run::Open);
        let position = self.position(state, server);
        if state.fence.is_none()
            && state.epoch <= self.bounds.grants
            && position.epoch == state.epoch
            && position >= state.mark.0
            && (is_primary || !self.has(Rule::MarksOfPrimary))
        {
            actions.push(Action::Renew);
        }
        let checks = self.has(Rule::AtLeast) && self.has(Rule::AtLeastDespiteWithdrawal);
        if server.run == Run::Standby
            && (!state.grant.is_spent || !self.has(Rule::PromotesOnce))
            && (position >= state.grant.at_least || !checks)
        {
            actions.push(match state.grant.stage {
                Stage::Granted => Action::Note,
                Stage::Noted => Action::Call,
                Stage::Called => Action::Promote,
            });
        }
        if !is_primary || !state.fence.is_some_and(|it| it.is_planned) {
            return;
        }
        let Resignation { is_closed, end, is_synced, .. } = state.resignation;
        actions.push(Action::Close);
        if end.is_none() && (is_closed || !self.has(Rule::ClosesFirst)) {
            actions.push(Action::ReadEnd);
        }
        let mut streams = state.servers.iter().filter(|it| it.source.is_some());
        let has_arrived = streams.any(|it| it.data == server.data) || !self.has(Rule::Syncs);
        if is_synced {
            actions.push(Action::Resign);
        } else if is_closed && end.is_some() && has_arrived {
            actions.push(Action::Sync);
        }
    }

    pub(super) fn server_actions(self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let server = &state.servers[at];
        match server.run {
            Run::Down => {
                let images = [Image::Empty, Image::Snapshot, Image::Unnamed];
                return actions.extend(images.map(|image| Action::Start(at, image)));
            }
            Run::Standby => self.standby_actions(state, at, actions),
            Run::Closed => {
                let may_open = state.is_recorded() || !self.has(Rule::RecordedFirst);
                actions.extend(
                    (may_open && !state.resignation.is_closed).then_some(Action::Admit(at)),
                );
            }
            Run::Open if state.clock < self.bounds.writes => actions.push(Action::Write(at)),
            Run::Open => {}
        }
        if server.has_late_call {
            actions.push(Action::PromoteLate(at));
        }
        if state.crashes < self.bounds.crashes {
            actions.push(Action::Crash(at));
        }
        if state.snapshots < self.bounds.snapshots && server.snapshot != server.data {
            actions.push(Action::Save(at));
        }
    }

    fn standby_actions(self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let server = &state.servers[at];
        if let Some(fence) = &state.fence {
            if fence.receipts[at].is_some() {
                return;
            }
            let is_cut = !fence.is_planned || fence.is_resigned;
            if is_cut && (at != state.holder || fence.is_out) {
                actions.push(Action::Promise(at));
                actions.extend((!self.has(Rule::SparesStandby)).then_some(Action::KillSlow(at)));
            }
        }
        if server.source.is_some() {
            actions.push(Action::Receive(at));
        }
        for (from, source) in (0..).zip(&state.servers).filter(|(_, it)| it.run == Run::Open) {
            actions.push(Action::Wipe(at, from));
            if server.data.history != 0 && server.data.writes & !source.data.writes == 0 {
                actions.push(Action::Resume(at, from));
            }
        }
    }

    pub(super) fn apply(self, state: &mut State, action: Action) {
        let holder = state.holder;
        let position = |state: &State, at: usize| self.position(state, &state.servers[at]);
        match action {
            Action::Write(at) => write(state, at),
            Action::Resume(at, from) => self.stream(state, at, from),
            Action::Wipe(at, from) => self.wipe(state, at, from),
            Action::Receive(at) => self.receive(state, at),
            Action::Save(at) => {
                state.servers[at].snapshot = state.servers[at].data;
                state.snapshots += 1;
            }
            Action::Crash(at) => self.crash(state, at),
            Action::Start(at, image) => self.start(state, at, image),
            Action::KillSlow(at) => state.kill(at),
            Action::Promise(at) => {
                let held = position(state, at);
                state.servers[at].source = None;
                state.fence.as_mut().expect("a pledge needs a fence").receipts[at] = Some(held);
            }
            Action::Renew => state.mark = (position(state, holder), state.clock),
            Action::Note => state.grant.stage = Stage::Noted,
            Action::Call => state.grant.stage = Stage::Called,
            Action::Promote => self.promote(state),
            Action::PromoteLate(at) => {
                (state.servers[at].run, state.servers[at].has_late_call) = (Run::Closed, false)
            }
            Action::Record => state.record(),
            Action::Admit(at) => state.servers[at].run = Run::Open,
            Action::OpenFailover => state.fence = Some(Fence::default()),
            Action::OpenSwitchover => {
                state.fence = Some(Fence { is_planned: true, ..Fence::default() })
            }
            Action::TakeOver => state.take_over(),
            Action::Abort => (state.fence, state.resignation) = (None, Resignation::default()),
            Action::Lapse | Action::Stop => self.fence_holder(state, action),
            Action::Close => {
                (state.servers[holder].run, state.resignation.is_closed) = (Run::Closed, true)
            }
            Action::ReadEnd => state.resignation.end = Some(position(state, holder)),
            Action::Sync => state.resignation.is_synced = true,
            Action::Resign => {
                match state.resignation.is_overtaken {
                    true => state.end(holder),
                    false => state.kill(holder),
                }
                state.prove_out(state.resignation.end);
            }
            Action::Grant(at) => self.grant(state, at),
            Action::Approve(at) => {
                state.is_empty_approved = true;
                self.grant(state, at);
            }
        }
    }

    fn stream(self, state: &mut State, at: usize, from: u8) {
        let history = state.servers[usize::from(from)].data.history;
        let server = &mut state.servers[at];
        (server.source, server.data.history, server.stale) = (Some(from), history, None);
        server.noted = (!self.has(Rule::EpochByHistory)).then_some(state.epoch);
    }

    fn wipe(self, state: &mut State, at: usize, from: u8) {
        let lost = state.servers[at].data.writes & !state.servers[usize::from(from)].data.writes;
        if lost & INITIAL != 0 && !state.is_empty_approved {
            state.event = Some(Event::Wiped);
        }
        let stale =
            (!self.has(Rule::WipedIsEmpty)).then(|| self.position(state, &state.servers[at]));
        let server = &mut state.servers[at];
        (server.source, server.data, server.stale) = (Some(from), Data::default(), stale);
    }

    fn receive(self, state: &mut State, at: usize) {
        let from = state.servers[at].source.expect("a stream has a source");
        let source = state.servers[usize::from(from)].data;
        let own = &mut state.servers[at].data;
        let missing = source.writes & !own.writes;
        if own.history == 0 {
            *own = source;
            self.stream(state, at, from);
        } else if missing != 0 {
            own.writes |= 1 << missing.trailing_zeros();
        }
    }

    fn crash(self, state: &mut State, at: usize) {
        state.end(at);
        state.crashes += 1;
        state.resignation.is_overtaken = state.resignation.is_synced;
        if let Some(fence) =
            state.fence.as_mut().filter(|_| !self.has(Rule::AtLeastDespiteWithdrawal))
        {
            fence.receipts[at] = None;
        }
    }

    fn start(self, state: &mut State, at: usize, image: Image) {
        let opens = at == state.holder && state.fence.is_none() && !self.has(Rule::StartsClosed);
        let server = &mut state.servers[at];
        server.run = if opens { Run::Open } else { Run::Standby };
        server.data = match image {
            Image::Empty => Data::default(),
            Image::Snapshot => server.snapshot,
            Image::Unnamed => Data { history: 0, ..server.snapshot },
        };
    }

    fn promote(self, state: &mut State) {
        let mut fork = self.position(state, &state.servers[state.holder]);
        let server = &mut state.servers[state.holder];
        fork.end = server.data.end();
        (server.run, server.stale, server.noted) = (Run::Closed, None, None);
        if self.has(Rule::NewHistory) || server.data.history == 0 {
            server.data.history = state.epoch;
        }
        let Data { history: name, writes: began_with } = server.data;
        (state.grant.is_spent, state.grant.stage) = (true, Stage::Granted);
        state.grant.report = Some(History { name, fork, began_with });
        let lost = (state.kept & !began_with).count_ones() as u8;
        if state.grant.is_planned && lost > 0 {
            state.event = Some(Event::SwitchoverLost);
        } else if state.grant.shown.is_some_and(|shown| lost > shown) {
            state.event = Some(Event::BoundExceeded);
        }
    }

    /// The deadline guards only the process that was told to promote. Any other one is a closed standby (N1).
    fn fence_holder(self, state: &mut State, by: Action) {
        let (at, stage) = (state.holder, state.grant.stage);
        match (state.servers[at].run, by) {
            (Run::Standby, _) if stage == Stage::Called => match self.has(Rule::KillsCalled) {
                true => state.end(at),
                false => state.servers[at].has_late_call = true,
            },
            (Run::Standby, _) if stage == Stage::Noted && !self.has(Rule::SparesNoted) => {
                state.kill(at)
            }
            (Run::Standby, _) if !self.has(Rule::SparesCandidate) => state.kill(at),
            (Run::Standby | Run::Down, _) => {}
            (_, Action::Lapse) if !self.has(Rule::Armed) => {}
            (_, Action::Lapse) if !self.has(Rule::LastCopyDies) && state.has_last_copy(at) => {}
            (_, Action::Stop) if !self.has(Rule::FencerProves) => {
                state.servers[at].run = Run::Closed
            }
            _ => state.end(at),
        }
        state.prove_out(None);
    }
}

fn write(state: &mut State, at: usize) {
    state.clock += 1;
    state.servers[at].data.writes |= 1 << state.clock;
    state.kept |= 1 << state.clock;
    if state.is_recorded() {
        state.out_by = state.clock;
    }
}
