//! Models the inherited fencer lock rule (F7), by which a container's fencer proves that earlier
//! fencers on the same state directory have ended.
//!
//! - A fencer may die between two writes, and its processes may outlive it indefinitely.
//! - The directory may reappear as a different file or in a different boot, as with a snapshot or a
//!   volume detached from its worker. The earlier fencers then continue with the original.
//! - The model assumes that no two boots write to one volume, and that the state machine lets an
//!   instance start a program only when it needs no further fencing proof (D2) about earlier
//!   programs.
//! - A snapshot proves nothing about a fencer that started after it was taken. The start counter
//!   rule (B3) quarantines such an image.

use stateright::{Model, Property};

/// The invariant.
pub const ENDED: &str = "F7 a fencer shows a proof only when the earlier programs have ended";

/// Any number of fencers may follow each other, and so many may have processes at a time.
const MAX_FENCERS: usize = 3;
const PLACES: [Lock; 3] =
    [Lock { boot: 0, file: 0 }, Lock { boot: 0, file: 1 }, Lock { boot: 1, file: 0 }];

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A fencer waits for the lock.
    LockAwaited,
    /// The program's processes inherit the lock.
    LockInherited,
    /// The lock counts only in the same boot.
    SameBoot,
    /// The lock counts only if it is the same file.
    SameFile,
    /// The lock proves nothing about a fencer that an agent has launched.
    LaunchedDoubted,
    /// A restart does not turn a doubt into a proof.
    DoubtPassesOn,
    /// A doubt replaces the last receipt, because a program may have started after that.
    ReceiptCorrected,
    /// The receipt is on disk before the record of the new run.
    ReceiptFirst,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Self; 8] = [
        Self::LockAwaited,
        Self::LockInherited,
        Self::SameBoot,
        Self::SameFile,
        Self::LaunchedDoubted,
        Self::DoubtPassesOn,
        Self::ReceiptCorrected,
        Self::ReceiptFirst,
    ];
}

/// The lock file, as a kernel knows it. `file` is its device and inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lock {
    boot: u8,
    file: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Receipt {
    Proof { boot: u8 },
    Doubt,
}

/// A write of a fencer that starts in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Write {
    Receipt(Receipt),
    Record,
    ForgetLaunched,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Fencer {
    lock: Lock,
    is_launched: bool,
    lives: bool,
    /// What it has to write before it listens, the last first.
    writes: Vec<Write>,
    /// It still writes to the directory that the model follows.
    has_directory: bool,
    has_processes: bool,
    /// The directory has named it, and no later fencer has started a program. Only the invariant reads this.
    is_in_question: bool,
}

/// Everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    fencers: Vec<Fencer>,
    /// Where the directory is now. The next three fields are its files.
    lock: Lock,
    receipt: Option<Receipt>,
    record: Option<Lock>,
    names_launched: bool,
}

/// A step. A number is the place of a fencer among those that are left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A container's fencer takes the lock, and reads the directory.
    Begin,
    /// An agent launches a fencer, as on a host.
    Launch,
    /// The fencer does its next write.
    Write(usize),
    /// It starts a program.
    Start(usize),
    /// Its last process ends. If it lives, it writes a receipt.
    End(usize),
    /// It dies.
    Die(usize),
    /// The directory, or a snapshot of it, is mounted here.
    Mount(Lock),
}

/// The model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Succession {
    /// The rule that is left out.
    pub off: Option<Rule>,
}

impl State {
    /// Whether a container's fencer runs no program, and has a receipt that its agent takes for a proof.
    fn shows_proof(&self) -> bool {
        let is_idle = |it: &Fencer| it.lives && it.writes.is_empty() && !it.has_processes;
        self.receipt == Some(Receipt::Proof { boot: self.lock.boot })
            && self.fencers.iter().any(|it| is_idle(it) && it.has_directory && !it.is_launched)
    }
}

impl Succession {
    fn has(self, rule: Rule) -> bool {
        self.off != Some(rule)
    }

    fn is_held(self, state: &State, lock: Lock) -> bool {
        let inherits = |it: &Fencer| !it.is_launched && self.has(Rule::LockInherited);
        state
            .fencers
            .iter()
            .any(|it| it.lock == lock && (it.lives || it.has_processes && inherits(it)))
    }

    fn settle(self, state: &State) -> Vec<Write> {
        let own = state.lock;
        let before =
            state.record.filter(|_| !state.names_launched || !self.has(Rule::LaunchedDoubted));
        let is_same_lock = before.is_some_and(|it| {
            (it.boot == own.boot || !self.has(Rule::SameBoot))
                && (it.file == own.file || !self.has(Rule::SameFile))
        });
        let has_doubt = state.receipt == Some(Receipt::Doubt) && self.has(Rule::DoubtPassesOn);
        let receipt = match is_same_lock && !has_doubt {
            true => Receipt::Proof { boot: own.boot },
            false => Receipt::Doubt,
        };
        let has_predecessor = state.names_launched || before.is_some() || state.receipt.is_some();
        let mut writes = vec![Write::ForgetLaunched, Write::Record];
        if has_predecessor && (state.receipt.is_none() || self.has(Rule::ReceiptCorrected)) {
            writes
                .insert(if self.has(Rule::ReceiptFirst) { 2 } else { 1 }, Write::Receipt(receipt));
        }
        writes
    }
}

impl Model for Succession {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let is_free = !self.is_held(state, state.lock) || !self.has(Rule::LockAwaited);
        if is_free && state.fencers.len() < MAX_FENCERS {
            actions.extend([Action::Begin, Action::Launch]);
        }
        for (at, it) in state.fencers.iter().enumerate() {
            actions.extend(it.lives.then_some(Action::Die(at)));
            if it.has_processes {
                actions.push(Action::End(at));
            } else if it.lives {
                actions.push(if it.writes.is_empty() {
                    Action::Start(at)
                } else {
                    Action::Write(at)
                });
            }
        }
        // The kernel gives the numbers of an open file to no other one, and may use those of a closed one
        // again.
        actions
            .extend(PLACES.into_iter().filter(|it| !self.is_held(state, *it)).map(Action::Mount));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let lock = state.lock;
        let new = Fencer { lock, lives: true, has_directory: true, ..Fencer::default() };
        match action {
            Action::Begin => next.fencers.push(Fencer { writes: self.settle(state), ..new }),
            Action::Launch => {
                next.fencers.push(Fencer { is_launched: true, is_in_question: true, ..new });
                next.names_launched = true;
            }
            Action::Write(at) => match next.fencers[at].writes.pop()? {
                Write::Receipt(receipt) => next.receipt = Some(receipt),
                Write::Record => {
                    (next.record, next.fencers[at].is_in_question) = (Some(lock), true)
                }
                Write::ForgetLaunched => next.names_launched = false,
            },
            Action::Start(at) => {
                next.fencers[at].has_processes = true;
                if state.fencers[at].has_directory {
                    next.fencers[..at].iter_mut().for_each(|it| it.is_in_question = false);
                }
            }
            Action::End(at) => {
                next.fencers[at].has_processes = false;
                if state.fencers[at].has_directory {
                    next.receipt = Some(Receipt::Proof { boot: lock.boot });
                }
            }
            Action::Die(at) => {
                let it = &mut next.fencers[at];
                (it.lives, it.has_directory, it.writes) = (false, false, Vec::new());
            }
            Action::Mount(lock) => {
                next.lock = lock;
                for it in &mut next.fencers {
                    (it.has_directory, it.writes) = (false, Vec::new());
                }
            }
        }
        next.fencers.retain(|it| it.lives || it.has_processes);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ENDED, |_, state: &State| {
                !state.shows_proof()
                    || !state.fencers.iter().any(|it| it.is_in_question && it.has_processes)
            }),
            Property::sometimes("a restart proves an end", |model, state: &State| {
                let proof = Write::Receipt(Receipt::Proof { boot: state.lock.boot });
                state.receipt.is_none() && model.settle(state).contains(&proof)
            }),
            Property::sometimes("a fencer proves its own end after a doubt", |_, state: &State| {
                state.shows_proof() && state.fencers.iter().any(|it| it.has_processes)
            }),
        ]
    }
}
