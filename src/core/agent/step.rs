//! The next step of an instance (protocol.md D, E): one function, one `match` per order.

use super::notebook::{Notebook, Pledge};
use super::world::{Aim, Data, Halt, Lag, OnDisk, World};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::lineage::HistoryName;
use crate::role::observe::Run;
use crate::role::{Order, Position, Proof, SyncSet};

/// What to do next. Each is idempotent, and ends with a look at the world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing: wait for news.
    Rest,
    /// Nothing, because of this.
    Stuck(&'static str),
    /// End every process of the data directory, at once.
    Kill,
    /// Checkpoint, then stop in order.
    ShutDown,
    /// End a primary that is shut to clients for long, so that its address refuses connections: a client with
    /// a list of hosts goes on to the next one only then.
    Withdraw,
    /// Make the disk come up as a standby without an upstream, however it is started (E3); fsynced.
    CloseOnDisk,
    /// Find out where the WAL of a database that is down ends.
    FindEnd,
    /// Write the promise down, then send it.
    Pledge(Pledge),
    /// Send what is pledged: the log does not have it.
    SendReceipt,
    /// Erase the upstream on disk and end the walreceiver.
    Detach,
    /// Replay to the end of the WAL.
    Replay,
    /// Start as a standby of this instance, or without an upstream.
    StartStandby(Option<InstanceName>),
    /// Stop a standby of this instance, when no other one is being restarted: it needs a new start, or a new
    /// copy.
    Restart(InstanceName),
    /// Stop a primary that starts again at once, with its new settings.
    RestartPrimary,
    /// Stream from another instance, without a restart, if that has all WAL of this one (D16).
    Follow(InstanceName),
    /// Stream from this standby, under a name that acknowledges nothing (D20).
    Relay(InstanceName),
    /// Find out whether the upstream is a primary that could serve a stream.
    AskUpstream(InstanceName),
    /// Find out whether the WAL left the upstream's history.
    Compare(InstanceName),
    /// Keep aside what the upstream does not have, then rewind.
    Rewind(InstanceName),
    /// Clone anew.
    Clone(InstanceName),
    /// Write down that this instance leads `epoch` from here on.
    NoteLead(Epoch),
    /// Have a slot for each other instance, so that WAL waits for them.
    EnsureSlots,
    /// Put the names of a set on disk and load them.
    SetNames(SyncSet),
    /// Make each commit wait, until names are set again (H7).
    Block,
    /// Start as a primary, closed to clients (E4).
    StartPrimary,
    /// End recovery, and begin this timeline or a later one.
    Promote(u32),
    /// The first transaction of the epoch.
    WriteEpoch(Epoch),
    /// See that the names are in force, by a transaction begun after that.
    ConfirmSet(Revision),
    /// Say that the set is covered.
    ReportCovered(Revision),
    /// Name the history that the promotion has begun (N6).
    ReportHistory(Epoch, HistoryName),
    /// Say that the promotion is verified.
    ReportPromoted(Epoch),
    /// Set the gates of the partitions as the log has them.
    SetGates(Epoch),
    /// Let clients in.
    Open,
    /// Standby that must not be read: let clients log in all the same, since a client with a list of hosts
    /// goes on to the next one only after a login.
    Greet,
    /// Shut clients out, end their sessions.
    Close,
    /// Refuse the roles and databases whose commits would wait for less than the set, and end the
    /// sessions whose commits do.
    ShutOut,
    /// Standby: the same before a promotion; where readers do not go in time, end everything, and it
    /// comes up closed.
    ShutReaders,
}

/// What comes next in this world.
pub fn next(notebook: &Notebook, world: &World) -> Step {
    if !world.accepted && !world.is_running() {
        // B: nothing of an instance starts before its counter was judged in this boot.
        return Step::Rest;
    }
    if matches!(world.run, Run::Rebuilding) {
        return Step::Rest;
    }
    if let Some(step) = halt(world) {
        return step;
    }
    let Some(directive) = &notebook.directive else { return Step::Rest };
    match &directive.order {
        Order::Wait if world.aim != Aim::None => copy(world),
        // The first grant compares all copies: one that is down says how far it reaches, too.
        Order::Wait => match (&world.data, world.run) {
            (Data::Present(_), Run::Down) if world.position.is_none() => Step::FindEnd,
            _ => Step::Rest,
        },
        Order::Lead { set } => lead(notebook, world, directive.epoch, set),
        Order::Follow { upstream } => follow(world, directive.epoch, upstream),
        Order::Detach { fence } => detach(notebook, world, *fence),
        Order::Fetch { fence, from, upto } => fetch(notebook, world, *fence, from, upto),
        Order::Stop { fence } => stop(notebook, world, *fence, false),
        Order::Resign { fence } => stop(notebook, world, *fence, true),
        Order::Quarantined if world.is_running() => Step::Kill,
        Order::Quarantined => Step::Stuck(
            "quarantined: Regent no longer trusts the data of this \
            instance; see docs/runbooks.md before you clone it again",
        ),
    }
}

/// R2. A primary stays one on disk, so that it starts again as after a restart if the cutover is given up.
pub(super) fn halt(world: &World) -> Option<Step> {
    Some(match (world.halt, world.run) {
        (Halt::No, _) => return None,
        (_, Run::Down | Run::Stopping) => Step::Rest,
        (Halt::Unknown, _) => return None,
        (Halt::Clients, Run::Primary) if world.open || !world.shut => Step::Close,
        (Halt::Clients, _) => Step::Rest,
        (Halt::Server, Run::Primary) if world.answers => Step::RestartPrimary,
        (Halt::Server, _) => Step::Kill,
    })
}

/// D, candidate; E4.
fn lead(notebook: &Notebook, world: &World, epoch: Epoch, set: &SyncSet) -> Step {
    let leads = notebook.led == epoch;
    match (&world.data, world.run) {
        (Data::Empty, _) => Step::Stuck("cannot become primary: there is no database"),
        (Data::Broken, _) => Step::Stuck("cannot become primary: the database is broken"),
        (_, Run::Starting | Run::Stopping | Run::Rebuilding) => Step::Rest,
        (_, Run::Primary) if !leads => match world.holds_lease {
            true => Step::NoteLead(epoch),
            false => Step::Kill,
        },
        (_, Run::Primary) => serve(world, epoch, set),
        (_, Run::Standby) if !world.answers => Step::Rest,
        // The grant may come during a fetch.
        (Data::Present(OnDisk::Standby(Some(_))), Run::Standby) => Step::Detach,
        // A session that reads would write once recovery is over, before the epoch does. Neither this
        // nor the names need the lease: they go on while its confirmation is on its way.
        (_, Run::Standby) if !world.shut => Step::ShutReaders,
        (_, Run::Standby)
            if lacks_names(world, set) && !leaves_out(Mutant::NamesBeforePromotion) =>
        {
            Step::SetNames(set.clone())
        }
        // C8: nothing before the renewal of this very grant was acknowledged.
        _ if !world.holds_lease => Step::Stuck("the coordinators have not confirmed the lease yet"),
        _ if !leads => Step::NoteLead(epoch),
        (Data::Present(OnDisk::Primary), Run::Down) if lacks_names(world, set) => {
            Step::SetNames(set.clone())
        }
        (Data::Present(OnDisk::Primary), Run::Down) => Step::StartPrimary,
        (Data::Present(OnDisk::Standby(_)), Run::Down) => Step::StartStandby(None),
        (_, Run::Standby) if world.timeline == 0 => Step::Stuck(
            "cannot promote yet: the coordinators have not assigned the new timeline \
                ID",
        ),
        (_, Run::Standby) => Step::Promote(world.timeline),
    }
}

/// The names of the set are not in place yet: before anything is acknowledged under them they are.
fn lacks_names(world: &World, set: &SyncSet) -> bool {
    world.names != Some(set.revision)
}

/// A primary under its epoch.
fn serve(world: &World, epoch: Epoch, set: &SyncSet) -> Step {
    if world.open && (!world.may_serve || world.strange) {
        return Step::Close;
    }
    if !world.may_serve && world.shut_long {
        return Step::Withdraw;
    }
    // Opening needs no session of the agent's, which the server may refuse. Without this epoch in the
    // WAL, new clients could be acknowledged under the names of an earlier set.
    if world.open && world.ajar && world.written >= epoch {
        return Step::Open;
    }
    if !world.answers {
        // The restart may be the cure.
        return if world.restarts && world.holds_lease { Step::RestartPrimary } else { Step::Rest };
    }
    let is_exposed = world.was_open && world.written >= epoch;
    let must_block = world.lag == Lag::Over || world.lag == Lag::Near && world.names.is_none();
    if is_exposed && !world.blocked && must_block {
        return Step::Block;
    }
    // A standby that finds no slot does not stream, and then nothing is acknowledged.
    if !world.has_slots {
        return Step::EnsureSlots;
    }
    if let Some(step) = confirm(world, epoch, set, is_exposed) {
        return step;
    }
    // P3: the disk may say that this site owns what the other one owns by now.
    if !world.open && world.gated.is_some_and(|gated| gated < epoch) {
        return Step::SetGates(epoch);
    }
    // The epoch is written and a commit has returned under the set: clients need not wait for the log
    // to hear of it.
    if !world.open && world.may_serve && !world.strange {
        return if world.lag == Lag::Within || world.blocked { Step::Open } else { Step::Block };
    }
    if world.open && world.lowered {
        return Step::ShutOut;
    }
    if world.promoted < epoch || world.unrouted {
        return Step::ReportPromoted(epoch);
    }
    let is_in_force = world.in_force == Some(set.revision);
    if is_in_force && world.covered != Some(set.revision) && !set.is_degraded() {
        return Step::ReportCovered(set.revision);
    }
    if world.restarts && world.holds_lease { Step::RestartPrimary } else { Step::Rest }
}

/// The next step until the epoch is written, and a commit has returned under the set. New names end a block.
fn confirm(world: &World, epoch: Epoch, set: &SyncSet, is_exposed: bool) -> Option<Step> {
    if world.blocked && world.lag != Lag::Within && !leaves_out(Mutant::BlockLasts) {
        (world.written < epoch)
            .then_some(Step::Stuck("commits are waiting for a standby in another region"))
    } else if lacks_names(world, set) && is_exposed && world.halt == Halt::Unknown {
        // An earlier start of the agent may have left a block, and no node has named the policy yet.
        Some(Step::Rest)
    } else if lacks_names(world, set) {
        Some(Step::SetNames(set.clone()))
    } else if world.written < epoch {
        Some(Step::WriteEpoch(epoch))
    } else {
        (world.in_force != Some(set.revision)).then_some(Step::ConfirmSet(set.revision))
    }
}

fn follow(world: &World, epoch: Epoch, upstream: &InstanceName) -> Step {
    if *upstream == world.me {
        return Step::Stuck("cannot replicate: the upstream is this instance itself");
    }
    match (&world.data, world.run) {
        (_, Run::Primary) => Step::Kill,
        // A standby that starts without an upstream may wait for WAL that only an upstream has.
        (Data::Present(OnDisk::Standby(None)), Run::Starting) => Step::Kill,
        (_, Run::Starting) if world.renews => Step::Kill,
        (_, Run::Starting | Run::Stopping | Run::Rebuilding) => Step::Rest,
        (Data::Present(_), Run::Down) if world.renews => Step::Clone(upstream.clone()),
        (_, Run::Standby) if world.renews && !world.answers => Step::Kill,
        (_, Run::Standby) if world.renews => Step::Restart(upstream.clone()),
        (Data::Empty | Data::Broken, Run::Standby) => Step::Kill,
        (Data::Empty | Data::Broken, Run::Down) => Step::Clone(upstream.clone()),
        (Data::Present(OnDisk::Primary), Run::Down) => Step::CloseOnDisk,
        (Data::Present(_), Run::Down) => match world.diverged {
            None => Step::Compare(upstream.clone()),
            Some(true) => Step::Rewind(upstream.clone()),
            Some(false) => Step::StartStandby(Some(upstream.clone())),
        },
        (Data::Present(_), Run::Standby) => {
            if world.diverged == Some(true) {
                return Step::Kill;
            }
            // The restart may be the cure of each step below that fails.
            if world.restarts && !world.expected {
                return Step::Restart(upstream.clone());
            }
            if !world.answers {
                return Step::Rest;
            }
            if world.is_cut {
                return match world.upstream() {
                    Some(None) => Step::Stuck("a drill has interrupted replication"),
                    _ => Step::Detach,
                };
            }
            let set = world.upstream().is_some_and(|on_disk| on_disk.as_ref() == Some(upstream));
            // The comparison needs an upstream that answers, and clients do not wait for that.
            let keeps_out = world.streamless && !world.open && !world.greets;
            if !(set || world.relay.goes_on() && world.open) {
                return if keeps_out { Step::Greet } else { Step::Follow(upstream.clone()) };
            }
            if !world.has_slots {
                return Step::EnsureSlots;
            }
            // Its history may be another one, which can only be told when it is down.
            if world.starved && world.diverged.is_none() {
                return Step::Kill;
            }
            let idle = match world.asks_upstream && world.diverged.is_none() {
                true => Step::AskUpstream(upstream.clone()),
                false => Step::Rest,
            };
            // A switchover that waits for its primary to stop: what comes before a promotion is done.
            if world.expected {
                return if world.shut { Step::Rest } else { Step::ShutReaders };
            }
            // Its data ages, and it could not be promoted as it is. It acknowledges commits meanwhile.
            if world.low {
                return Step::Restart(upstream.clone());
            }
            // The primary's slot has a position only after a stream from there.
            let may_relay = world.open && (world.streams || world.relay.goes_on());
            if let Some(relay) = world.relay.wanted.as_ref().filter(|_| may_relay)
                && world.relay.in_use.as_ref() != Some(relay)
            {
                return Step::Relay(relay.clone());
            }
            // Readers. They stay until it is to be promoted, also while it has no upstream. They come
            // in when it streams from a primary: before that its WAL may reach further than the epoch's.
            let reads = world.streams && world.promoted >= epoch;
            match world.open {
                true if world.ajar => Step::Open,
                false if reads => Step::Open,
                false if keeps_out => Step::Greet,
                _ => idle,
            }
        }
    }
}

/// O: a copy of an outside primary. Readers stay while the source is away.
fn copy(world: &World) -> Step {
    match (&world.aim, &world.data, world.run) {
        (Aim::Follow(host), ..) => match follow(world, Epoch::NONE, host) {
            // A rewind would need more rights at the source, and a checkpoint there.
            Step::Rewind(host) => Step::Clone(host),
            step => step,
        },
        (Aim::None | Aim::Unknown, ..) => Step::Rest,
        (_, _, Run::Primary) => Step::Kill,
        (_, Data::Empty | Data::Broken, _) => Step::Stuck(
            "cannot clone: the agent has found no usable primary among the external \
                hosts in follow.hosts",
        ),
        (_, Data::Present(OnDisk::Primary), Run::Down) => Step::CloseOnDisk,
        (_, _, Run::Down) => Step::StartStandby(None),
        (Aim::Leave, Data::Present(OnDisk::Standby(Some(_))), Run::Starting) => Step::Kill,
        (_, _, Run::Starting | Run::Stopping | Run::Rebuilding) => Step::Rest,
        _ if !world.answers => Step::Rest,
        (Aim::Leave | Aim::End, ..) if world.has_receiver || world.upstream() != Some(&None) => {
            Step::Detach
        }
        (Aim::End, ..) if !world.replayed => Step::Replay,
        _ if !world.open || world.ajar => Step::Open,
        _ => Step::Rest,
    }
}

/// D, detach: first the receipt that it acknowledges nothing any more, then how far it got.
fn detach(notebook: &Notebook, world: &World, fence: Revision) -> Step {
    let pledged = notebook.pledge.as_ref().filter(|pledge| pledge.fence == fence);
    if world.run == Run::Primary {
        return Step::Kill;
    }
    let detached = !world.has_receiver
        && match &world.data {
            Data::Present(on_disk) => *on_disk == OnDisk::Standby(None),
            // What is not a database acknowledges nothing.
            Data::Empty | Data::Broken => !world.is_running(),
        };
    if !detached {
        return match world.run {
            Run::Down => Step::CloseOnDisk,
            Run::Standby if world.answers => Step::Detach,
            // It answers no query, so it cannot be asked: what does not run has no walreceiver.
            Run::Standby | Run::Starting => Step::Kill,
            Run::Primary | Run::Stopping | Run::Rebuilding => Step::Rest,
        };
    }
    match pledged {
        None => {
            // It has replayed everything by now: one receipt says both.
            let is_recruit = world.run == Run::Standby && world.answers && world.replayed;
            let (proof, position) = match world.position.filter(|_| is_recruit) {
                Some(end) => (Proof::Recruited, Some(end)),
                None => (Proof::Detached, None),
            };
            Step::Pledge(Pledge { fence, proof, position, is_proven: true })
        }
        Some(pledge) if pledge.proof == Proof::Detached => match world.run {
            Run::Down if matches!(world.data, Data::Present(_)) => Step::StartStandby(None),
            Run::Standby if world.answers && world.replayed => {
                let (proof, position) = (Proof::Recruited, world.position);
                Step::Pledge(Pledge { fence, proof, position, is_proven: true })
            }
            Run::Standby if world.answers => Step::Replay,
            _ => send_if_missing(world, pledge, Step::Rest),
        },
        Some(pledge) => match world.run {
            Run::Down => send_if_missing(world, pledge, Step::StartStandby(None)),
            // It was sent when it was written; what comes before a promotion does not wait for its answer.
            Run::Standby if world.answers && world.expected && !world.shut => Step::ShutReaders,
            _ => send_if_missing(world, pledge, Step::Rest),
        },
    }
}

/// D, fetch: stream from a recruit that is ahead, then detach once more and say how far it reaches; a
/// receipt may only rise.
fn fetch(
    notebook: &Notebook,
    world: &World,
    fence: Revision,
    from: &InstanceName,
    upto: &Position,
) -> Step {
    let Some(pledge) = notebook.pledge.as_ref().filter(|pledge| pledge.fence == fence) else {
        return Step::Stuck(
            "cannot fetch WAL: this standby has not detached from the old primary for this \
             failover",
        );
    };
    if pledge.position.is_some_and(|own| own.covers(upto)) {
        return send_if_missing(world, pledge, Step::Rest);
    }
    let is_here = world.received.is_some_and(|at| at.covers(upto));
    match (world.run, world.upstream()) {
        (Run::Standby, _) if !world.answers => Step::Rest,
        (Run::Standby, Some(Some(at))) if at == from && is_here => Step::Detach,
        (Run::Standby, Some(Some(at))) if at == from => Step::Rest,
        (Run::Standby, Some(None)) if world.replayed && world.position > pledge.position => {
            let (proof, position) = (Proof::Recruited, world.position);
            Step::Pledge(Pledge { fence, proof, position, is_proven: true })
        }
        (Run::Standby, Some(None)) if is_here && !world.replayed => Step::Replay,
        (Run::Standby, _) if world.diverged == Some(true) => Step::Stuck(
            "cannot fetch WAL: this standby has WAL that the source standby does not have",
        ),
        (Run::Standby, _) => Step::Follow(from.clone()),
        // D16: only `Follow` compares.
        (Run::Down, _) => Step::StartStandby(None),
        (Run::Primary, _) => Step::Kill,
        (Run::Starting | Run::Stopping | Run::Rebuilding, _) => Step::Rest,
    }
}

/// D, stop and resign: no process, closed on disk, then the receipt.
fn stop(notebook: &Notebook, world: &World, fence: Revision, in_order: bool) -> Step {
    let pledged = notebook.pledge.as_ref().filter(|pledge| pledge.fence == fence);
    match world.run {
        Run::Down => {}
        Run::Stopping if in_order => return Step::Rest,
        Run::Primary if in_order && world.answers => return Step::ShutDown,
        _ => return Step::Kill,
    }
    let closed = match &world.data {
        Data::Present(on_disk) => *on_disk == OnDisk::Standby(None),
        Data::Empty | Data::Broken => true,
    };
    if !closed {
        return Step::CloseOnDisk;
    }
    match pledged {
        // Where its WAL ends is found out later: the old primary's end must not wait for that.
        Some(pledge) if world.position > pledge.position && pledge.proof == Proof::Stopped => {
            let (proof, position) = (Proof::Stopped, world.position);
            Step::Pledge(Pledge { fence, proof, position, is_proven: pledge.is_proven })
        }
        Some(pledge) => {
            let unknown = world.position.is_none() && matches!(world.data, Data::Present(_));
            let then = if unknown { Step::FindEnd } else { Step::Rest };
            send_if_missing(world, pledge, then)
        }
        None => {
            let resigns = in_order && world.shut_down && world.position.is_some();
            let proof = if resigns { Proof::Resigned } else { Proof::Stopped };
            let position = world.position;
            Step::Pledge(Pledge { fence, proof, position, is_proven: world.proven })
        }
    }
}

/// The receipt again, while the log does not have it.
fn send_if_missing(world: &World, pledge: &Pledge, otherwise: Step) -> Step {
    let has = world.committed.is_some_and(|(fence, proof, position)| {
        fence == pledge.fence && (proof, position) >= (pledge.proof, pledge.position)
    });
    if has { otherwise } else { Step::SendReceipt }
}
