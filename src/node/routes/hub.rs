//! The tables of the services that are followed on this node.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::decide::facts::Fact;
use regent_core::effect::{Applied, Change};
use regent_core::id::{InstanceName, ServiceName};
use regent_core::role::Lsn;
use regent_core::route::fitness::Judge;
use regent_core::route::table::{Closed, Routes, Write};
use regent_core::state::State;
use regent_core::state::service::Service;
use regent_core::time::Reading;
use regent_rpc::convert::status::{quota, rule, unavailable};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::Status;

use super::encoded::Audiences;
use super::fits::{Early, Fits, Row};
use super::followed::Followed;
use crate::watch::Believes;

/// How often belief is looked at. A table may name a primary this much longer than belief lasts.
const SWEEP_EVERY: Duration = Duration::from_millis(20);
/// How long it may take until this node first believes a lease live: two renewal intervals at most.
pub const LOOK_FIRST: Duration = Duration::from_secs(1);
/// Followers of all services on one node at most.
pub(super) const MAX_FOLLOWERS: usize = 65_536;

/// The newest table; `None`: there is no such service.
pub type NewestTable = Option<Arc<Routes>>;

/// Tables of followed services.
pub struct RouteHub {
    believes: Arc<dyn Believes>,
    /// The followers, grouped by what they are told.
    pub audiences: Audiences,
    pub(super) look_first: Duration,
    inner: Mutex<Inner>,
    /// Notified when a follower joins.
    followed: Notify,
    /// Number of the newest change of what the leader says.
    said: watch::Sender<u64>,
    /// Told whenever the set of declared services may have changed.
    declared: watch::Sender<()>,
}

#[derive(Default)]
struct Inner {
    followed: HashMap<ServiceName, Followed>,
    /// The followed names that can be those of partitions.
    partitions: BTreeSet<ServiceName>,
    fits: Fits,
    early: Early,
    /// While this node leads.
    judges: HashMap<ServiceName, HashMap<InstanceName, Judge>>,
    closed: bool,
    /// Followers of all services: counted by each look at belief, and upwards in between.
    followers: usize,
}

/// How many followed services have which write route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writable {
    /// An instance takes writes.
    pub open: u64,
    /// No instance takes writes.
    pub closed: u64,
    /// This node cannot say, and does not take back what it said before.
    pub held: u64,
}

/// The service whose routes a change may change.
fn of_routes(change: &Change) -> Option<&ServiceName> {
    match change {
        Change::Service(name, _) | Change::Role(name, _) | Change::Operation(name, _, _) => {
            Some(name)
        }
        _ => None,
    }
}

impl RouteHub {
    /// A hub without followers.
    pub fn new(believes: Arc<dyn Believes>) -> Self {
        let (inner, followed) = (Mutex::default(), Notify::new());
        let said = watch::Sender::new(0);
        let declared = watch::Sender::new(());
        let (audiences, look_first) = (Audiences::default(), LOOK_FIRST);
        Self { believes, audiences, look_first, inner, followed, said, declared }
    }

    /// Follows the routes of `service`, from those of `state` on.
    ///
    /// # Errors
    /// UNAVAILABLE while the node stops, RESOURCE_EXHAUSTED for too many followers.
    pub fn follow(
        &self,
        state: &State,
        service: &ServiceName,
    ) -> Result<watch::Receiver<NewestTable>, Status> {
        let mut inner = self.inner.lock();
        if inner.closed {
            let why = "this coordinator is stopping";
            return Err(unavailable(rule::NOT_READY, why, crate::error_status::RETRY_AFTER));
        }
        if inner.followers >= MAX_FOLLOWERS {
            let text =
                format!("this coordinator has reached its limit of {MAX_FOLLOWERS} route watchers");
            return Err(quota("max_followers", text));
        }
        inner.followers += 1;
        if service.as_str().contains('/') {
            inner.partitions.insert(service.clone());
        }
        let Inner { followed, fits, .. } = &mut *inner;
        // A table that is here is as new as the state, even if its last follower has gone.
        let it = followed.entry(service.clone()).or_insert_with(|| {
            let mut it = Followed::of(state, service);
            it.looks_until = Some(Instant::now() + self.look_first);
            it.make(service, fits, self.believes.as_ref());
            it
        });
        let receiver = it.sender.subscribe();
        drop(inner);
        self.followed.notify_one();
        Ok(receiver)
    }

    /// The routes of `service` as of `state`.
    pub fn resolve(&self, state: &State, service: &ServiceName) -> NewestTable {
        let inner = self.inner.lock();
        let mut it = Followed::of(state, service);
        it.make(service, &inner.fits, self.believes.as_ref());
        it.sender.borrow().clone()
    }

    /// The table of a followed service, with what is believed at this very moment. It is for
    /// callers that ask again and again and do not wait for changes. `None`: the service is not
    /// followed, or the node stops.
    pub fn current(&self, service: &ServiceName) -> Option<NewestTable> {
        let mut inner = self.inner.lock();
        let Inner { followed, fits, .. } = &mut *inner;
        let it = followed.get_mut(service)?;
        it.look(service, fits, self.believes.as_ref());
        Some(it.sender.borrow().clone())
    }

    /// Told whenever the set of declared services may have changed.
    pub fn declared(&self) -> watch::Receiver<()> {
        self.declared.subscribe()
    }

    /// An entry was applied; `state` is the state after it, and the clocks have heard of it.
    pub fn applied(&self, state: &State, applied: &Applied) {
        if applied.changes.contains(&Change::Incarnation) {
            return self.installed(state);
        }
        let mut inner = self.inner.lock();
        for change in &applied.changes {
            if let Change::Service(name, row) = change {
                inner.declared(name, row.as_deref());
                self.declared.send_replace(());
            }
        }
        // Each table is made once, when the whole entry is in: no follower must see half of it.
        let mut names: BTreeSet<_> =
            applied.changes.iter().filter_map(of_routes).cloned().collect();
        let Inner { followed, fits, partitions, .. } = &mut *inner;
        if !state.pairs_touched(&applied.changes).is_empty() {
            // A name may be followed before its partition is declared, and after that is gone.
            names.extend(partitions.iter().cloned());
        }
        for name in &names {
            if let Some(it) = followed.get_mut(name) {
                it.apply(state, name, &applied.changes);
                it.make(name, fits, self.believes.as_ref());
            }
        }
    }

    /// The whole state was replaced.
    pub fn installed(&self, state: &State) {
        self.declared.send_replace(());
        let mut inner = self.inner.lock();
        for name in inner.fits.services().into_iter().chain(inner.early.services()) {
            inner.declared(&name, state.services().get(&name).map(AsRef::as_ref));
        }
        let Inner { followed, fits, .. } = &mut *inner;
        for (name, it) in followed {
            it.take(state, name);
            it.make(name, fits, self.believes.as_ref());
        }
    }

    /// Judges what an agent's report means for routes, on the leader. `head`: where the WAL of the
    /// primary ended at the primary's last report.
    pub fn judge(
        &self,
        (service, instance): (&ServiceName, &InstanceName),
        fact: Option<&Fact>,
        head: Option<Lsn>,
        now: Reading,
    ) {
        let mut inner = self.inner.lock();
        inner.fits.listens();
        let Inner { fits, judges, .. } = &mut *inner;
        let judges = judges.entry(service.clone()).or_default();
        let known = || fits.one(service, instance).cloned();
        let judge = judges.entry(instance.clone()).or_insert_with(|| Judge::resume(known()));
        if let (true, Some(fitness)) = (judge.look(fact, head, now), judge.fitness().cloned())
            && inner.fits.set((service.clone(), instance.clone(), fitness))
        {
            self.make_said(&mut inner, [service]);
        }
    }

    /// This node leads, or hears the leader: from now on silence means something.
    pub fn listens(&self) {
        self.inner.lock().fits.listens();
    }

    /// Takes what the leader, another node, says of instances.
    pub fn told(&self, state: &State, rows: Vec<Row>) {
        let mut inner = self.inner.lock();
        inner.fits.listens();
        inner.judges.clear();
        let mut changed = BTreeSet::new();
        for row in rows {
            let service = row.0.clone();
            if !is_declared(state.services().get(&service).map(AsRef::as_ref), &row.1) {
                // This node may only be late.
                inner.early.keep(row);
            } else if inner.fits.set(row) {
                changed.insert(service);
            }
        }
        // The tables are made when all rows are in: no follower must see only some of the standbys.
        if !changed.is_empty() {
            self.make_said(&mut inner, &changed);
        }
    }

    /// What is said of instances of these services has changed: makes their tables anew.
    fn make_said<'a>(
        &self,
        inner: &mut Inner,
        services: impl IntoIterator<Item = &'a ServiceName>,
    ) {
        self.said.send_replace(inner.fits.last());
        let Inner { followed, fits, partitions, .. } = inner;
        for service in services {
            if let Some(it) = followed.get_mut(service) {
                it.make(service, fits, self.believes.as_ref());
            }
            for name in partitions.iter() {
                if let Some(it) = followed.get_mut(name).filter(|it| it.has_site(service)) {
                    it.make(name, fits, self.believes.as_ref());
                }
            }
        }
    }

    #[cfg(test)]
    pub(super) fn early(&self) -> usize {
        self.inner.lock().early.count()
    }

    #[cfg(test)]
    pub(super) fn settle_after(&self, settle: Duration) {
        self.inner.lock().fits.settle = settle;
    }

    /// Up to `most` rows of what was said after change `after`, and the number to go on from.
    pub fn since(&self, after: u64, most: usize) -> (Vec<Row>, u64) {
        self.inner.lock().fits.since(after, most)
    }

    /// Number of the newest change of what is said.
    pub fn said(&self) -> watch::Receiver<u64> {
        self.said.subscribe()
    }

    /// Looks at belief for as long as the node runs, because belief begins and ends by the clock
    /// alone.
    pub async fn sweep_forever(self: Arc<Self>) {
        loop {
            if self.sweep() {
                tokio::time::sleep(SWEEP_EVERY).await;
            } else {
                self.followed.notified().await;
            }
        }
    }

    /// Looks at belief once. Returns whether any service is followed.
    pub(super) fn sweep(&self) -> bool {
        let mut inner = self.inner.lock();
        let settles = inner.fits.settles();
        let Inner { followed, fits, followers, partitions, .. } = &mut *inner;
        followed.retain(|_, it| it.sender.receiver_count() > 0);
        partitions.retain(|name| followed.contains_key(name));
        *followers = followed.values().map(|it| it.sender.receiver_count()).sum();
        for (name, it) in followed.iter_mut() {
            if settles {
                it.make(name, fits, self.believes.as_ref());
            }
            it.look(name, fits, self.believes.as_ref());
        }
        !followed.is_empty()
    }

    /// How long ago the table of a followed service last changed.
    pub fn changed_ago(&self, service: &ServiceName) -> Option<Duration> {
        Some(self.inner.lock().followed.get(service)?.changed.elapsed())
    }

    /// How many followed services take writes.
    pub fn writable(&self) -> Writable {
        let mut count = Writable::default();
        for it in self.inner.lock().followed.values() {
            match it.sender.borrow().as_deref().map(|table| &table.write) {
                Some(Write::To(_)) => count.open += 1,
                Some(Write::Nobody(Closed::Unproven { holds: true })) => count.held += 1,
                Some(Write::Nobody(_)) => count.closed += 1,
                // There is no such service.
                None => {}
            }
        }
        count
    }

    /// The node stops: every follower is told by the end of its table.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.followed.clear();
    }
}

fn is_declared(service: Option<&Service>, instance: &InstanceName) -> bool {
    service.is_some_and(|row| row.spec.instances.iter().any(|one| one.name == *instance))
}

impl Inner {
    /// A service was declared or changed; `None`: it was removed.
    fn declared(&mut self, name: &ServiceName, service: Option<&Service>) {
        for row in self.fits.keep(name, |instance| is_declared(service, instance)) {
            // The declaration that lacks the instance may be older than what the leader said of it.
            self.early.keep(row);
        }
        for row in self.early.take(name, |instance| is_declared(service, instance)) {
            self.fits.set(row);
        }
        if let Some(judges) = self.judges.get_mut(name) {
            judges.retain(|instance, _| is_declared(service, instance));
        }
    }
}
