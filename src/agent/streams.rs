//! The streams of WAL that this server sends (D18): the agent follows changes of their names, and ends
//! foreign ones. [`regent_core::agent::streams`] judges them.

use regent_core::agent::Step;
use regent_core::agent::streams::{Owner, Stream, StreamNames};
use regent_core::id::InstanceName;
use regent_core::role::Order;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::{Run, Sender};
use regent_core::spec::{InstanceSpec, Mode};
use regent_core::time::Reading;
use regent_engine::Postmaster;

use crate::run::Agent;

/// The streams of one look.
#[derive(Default)]
pub(crate) struct Streams {
    /// Those of instances.
    pub own: Vec<Sender>,
    /// Those that use the name or the slot of an instance, with that instance.
    pub foreign: Vec<(Stream, InstanceName)>,
}

/// Tells the streams of instances from the others.
pub(crate) fn sort(
    senders: &[regent_engine::Sender],
    names: &StreamNames,
    declared: &[InstanceSpec],
) -> Streams {
    let known = declared.iter().map(|one| &one.name).chain(names.instances());
    let instances: Vec<InstanceName> = known.cloned().collect();
    let mut streams = Streams::default();
    // A session acknowledges nothing before its stream has begun, and holds no slot until then.
    for sender in senders.iter().filter(|it| !matches!(it.state.as_str(), "startup" | "backup")) {
        // Before its first instruction the agent may know an instance only by the name of its stream.
        let mut candidates = instances.iter().cloned().chain(sender.name.parse().ok());
        let address = sender.address.as_deref().unwrap_or("the socket");
        let stream = Stream {
            pid: sender.pid,
            name: sender.name.clone(),
            has_own_role: sender.has_role_of_instances(),
            slot_of: candidates.find(|it| sender.uses_slot_of(it.as_str())),
            origin: format!("role {} from {address}", sender.user),
        };
        match names.owner(&stream, &instances) {
            Owner::Instance(to) => streams.own.push(Sender {
                to,
                streams: sender.state == "streaming",
                is_sync: matches!(sender.sync_state.as_str(), "sync" | "quorum"),
                flushed: sender.flushed.unwrap_or_default(),
            }),
            Owner::Foreign(of) if instances.contains(&of) => streams.foreign.push((stream, of)),
            Owner::Foreign(_) | Owner::Other => {}
        }
    }
    streams
}

impl Agent {
    /// Gives the steps the names of the notebook. A step that runs keeps the names that it began with, so the
    /// change waits for its end. A step that waits for standbys under their former names is aborted.
    pub(crate) fn rename_streams(&mut self) {
        let (was, now) = (&self.tools.stream_names, &self.notes.book.stream_names);
        if was == now {
            return;
        }
        let differs = |instance: &InstanceName| was.of(instance) != now.of(instance);
        let order = self.notes.book.directive.as_ref().map(|it| &it.order);
        let is_member =
            matches!(order, Some(Order::Lead { set }) if set.members.iter().any(differs));
        let (is_own_name, now) = (differs(&self.tools.me), now.clone());
        let waits = matches!(self.work.busy, Some((Step::SetNames(_) | Step::WriteEpoch(_), _)));
        if is_member && waits {
            self.interrupt();
        }
        if self.work.busy.is_none() {
            self.local.renamed(is_own_name, is_member);
            self.tools.stream_names = now;
        }
    }

    /// Ends the foreign streams of a primary, and reports them.
    pub(crate) fn end_foreign_streams(&mut self, foreign: &[(Stream, InstanceName)], now: Reading) {
        let foreign = if self.local.run() == Run::Primary { foreign } else { &[] };
        let is_quorum = self.policy().is_some_and(|policy| policy.mode == Mode::Quorum);
        for pid in self.foreign_streams.look(foreign, &self.notes.book.stream_names, is_quorum, now)
        {
            let guard = self.guard.clone();
            tokio::spawn(async move {
                if let Err(error) = guard.terminate(pid).await {
                    tracing::warn!(%error, pid, "cannot end a foreign stream of WAL; trying again");
                }
            });
        }
        let detail = self.foreign_streams.condition(now).map(str::to_owned);
        self.condition(ConditionKind::ForeignStream, detail, now);
    }
}
