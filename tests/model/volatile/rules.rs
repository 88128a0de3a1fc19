//! The rules of the volatile data model. The second sentence of each rule's comment describes what
//! the model does when that rule is disabled.

use super::{BOUND, LAST_COPY, LOSSLESS, NO_WIPE, ONE_WRITER, RANKED};

/// A rule that can be left out, to show that it is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// N1: each start is a closed standby. The holder's server starts as an open primary.
    StartsClosed,
    /// N2: a grant allows one promotion. The primary restarts in place, as PostgreSQL does (E4).
    PromotesOnce,
    /// N3: a promotion needs the position that the grant has judged. The receipt is trusted.
    AtLeast,
    /// N3: nothing replaces that check. A crash withdraws the receipt instead, without any delay.
    AtLeastDespiteWithdrawal,
    /// N4: the holder competes by its position. It counts as complete, as on a durable disk (D3).
    HolderCompetes,
    /// N4: so does the primary before a holder that never acted. It counts as complete.
    FormerHolderCompetes,
    /// N5: only a resignation names the end of the writes. Each receipt of the holder does.
    EndByResignation,
    /// N5: only the promoted process gives watermarks. The restarted server gives them too.
    MarksOfPrimary,
    /// N6: each promotion begins a new history. The history keeps its name.
    NewHistory,
    /// N6: the log records the history before the server opens. Clients do not wait.
    RecordedFirst,
    /// N7: the data's history gives the epoch. The agent notes the epoch of each completed connection.
    EpochByHistory,
    /// N7: an unknown history has no epoch. It passes for the newest one.
    UnknownRanksLast,
    /// N7: an end below the fork belongs to the parent history. The name alone decides.
    BelowFork,
    /// N7: a position names only data that is there. A wiped standby keeps its position.
    WipedIsEmpty,
    /// N8: an empty candidate needs an approval. A policy that accepts any loss is enough.
    EmptyAsks,
    /// N8: there is no exception. Empty receipts of all instances are enough.
    AllEmptyAsks,
    /// N9: a slow standby only gives no receipt. The agent kills it.
    SparesStandby,
    /// N9: a fence spares a holder that has not called `promote`. It kills each holder.
    SparesCandidate,
    /// N9: only the call counts. A fence kills each holder that has noted its grant.
    SparesNoted,
    /// N9: a fence kills a holder that has called `promote`. It spares one that still looks like a standby.
    KillsCalled,
    /// N10: the deadline also kills the last copy. It spares a primary whose data no other server has.
    LastCopyDies,
    /// N10: the deadline is armed before `promote`. A lapse kills nothing.
    Armed,
    /// N10: only the fencer proves a stop. The driver closes the server, and a late call opens it.
    FencerProves,
    /// N11: a resignation reads its end after the close. It reads the end at any time.
    ClosesFirst,
    /// N11: the kill waits until a standby has that end. It does not wait.
    Syncs,
    /// N12: the candidate of a switchover has that end. The loss bound is enough.
    HoldsResignation,
}

impl Rule {
    /// Every rule, with the invariant that breaks without it.
    pub const ALL: [(Self, &'static str); 26] = [
        (Self::StartsClosed, NO_WIPE),
        (Self::PromotesOnce, BOUND),
        (Self::AtLeast, NO_WIPE),
        (Self::AtLeastDespiteWithdrawal, BOUND),
        (Self::HolderCompetes, BOUND),
        (Self::FormerHolderCompetes, BOUND),
        (Self::EndByResignation, BOUND),
        (Self::MarksOfPrimary, BOUND),
        (Self::NewHistory, BOUND),
        (Self::RecordedFirst, BOUND),
        (Self::EpochByHistory, BOUND),
        (Self::UnknownRanksLast, BOUND),
        (Self::BelowFork, RANKED),
        (Self::WipedIsEmpty, NO_WIPE),
        (Self::EmptyAsks, NO_WIPE),
        (Self::AllEmptyAsks, NO_WIPE),
        (Self::SparesStandby, LAST_COPY),
        (Self::SparesCandidate, LAST_COPY),
        (Self::SparesNoted, LAST_COPY),
        (Self::KillsCalled, ONE_WRITER),
        (Self::LastCopyDies, ONE_WRITER),
        (Self::Armed, ONE_WRITER),
        (Self::FencerProves, ONE_WRITER),
        (Self::ClosesFirst, LOSSLESS),
        (Self::Syncs, LAST_COPY),
        (Self::HoldsResignation, LOSSLESS),
    ];
}
