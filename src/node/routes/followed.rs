//! Maintains the route table of one watched name: a service, or a partition of an active-active
//! pair, whose two sites (halves) are services.

use std::sync::Arc;
use std::time::Duration;

use regent_core::effect::RowChange;
use regent_core::id::{
    Epoch, Incarnation, InstanceName, PartitionName, Revision, ServiceName, SessionId,
};
use regent_core::route::table::{
    LeaseAdvertisability, ReadFitnessByInstance, ReceivedReadFitness, Routes, WriteRoute,
};
use regent_core::state::ReplicatedState;
use regent_core::state::pair::row::PairRow;
use regent_core::state::role::row::{RoleOperation, ServiceRole};
use regent_core::state::service::DeclaredService;
use tokio::sync::watch;
use tokio::time::Instant;

use super::fitness_table::FitnessTable;
use super::hub::NewestRouteTable;
use crate::watch::LeaseLiveness;

/// Time for which a former primary stays in the table. A router's health checks may take seconds to
/// fail, and a router does not close the sessions of a host that leaves the table before then.
const FORMER_PRIMARY_RETENTION: Duration = Duration::from_secs(15);

/// Delay before sending a table that differs only in its revision, so that a role change causes no
/// extra messages. It is shorter than any lease, so a coordinator that loses its peers is not the
/// first to send that revision.
const REVISION_UPDATE_DELAY: Duration = Duration::from_secs(1);

/// The replicated rows from which one service's routes are derived.
struct RouteInputs {
    service: Arc<DeclaredService>,
    role: Option<Arc<ServiceRole>>,
    /// The newest operation.
    newest_operation: Option<(Revision, Arc<RoleOperation>)>,
}

/// The primary that would receive the write route.
struct RoutedPrimary {
    service: ServiceName,
    epoch: Epoch,
    /// Session of the primary's lease, or `None` if the lease has expired.
    session: Option<SessionId>,
}

/// The rows from which a route table is built.
enum RouteTableSource {
    Nothing,
    Service(RouteInputs),
    Partition(Arc<PairRow>, PartitionName, [RouteInputs; 2]),
}

/// One route table, with the watch channel to its subscribers.
pub(super) struct WatchedRouteTable {
    incarnation: Incarnation,
    source: RouteTableSource,
    /// The primary, and this coordinator's view of its lease when the table was built.
    believed: Option<(RoutedPrimary, LeaseAdvertisability)>,
    /// Until this time, a lease that this coordinator has never seen live counts as unknown instead
    /// of ended.
    pub lease_unknown_until: Option<Instant>,
    /// The former primary, and until when it stays in the table.
    former: Option<(InstanceName, Instant)>,
    /// Time since which subscribers have had the current table under an older revision.
    behind_since: Option<Instant>,
    pub sender: watch::Sender<NewestRouteTable>,
    /// When the table last changed.
    pub changed: Instant,
}

impl RouteInputs {
    fn of(state: &ReplicatedState, name: &ServiceName) -> Option<Self> {
        let role = state.roles().get(name).cloned();
        let id = role.as_ref().and_then(|role| role.operation);
        let newest_operation =
            id.and_then(|id| Some((id, state.operations().get(&(name.clone(), id))?.clone())));
        Some(Self { service: state.services().get(name)?.clone(), role, newest_operation })
    }

    /// Returns the revision of the newest change among the rows. It is the same on every
    /// coordinator that has applied that change, so routers can use it to compare tables from
    /// different coordinators.
    fn changed_at(&self) -> Revision {
        let role = self.role.as_ref().map(|row| row.changed);
        let newest =
            self.newest_operation.as_ref().and_then(|(_, row)| Some(row.history.last()?.1));
        role.max(newest).unwrap_or_default().max(self.service.changed)
    }

    fn update_operation(&mut self, id: Revision, row: Option<&Arc<RoleOperation>>) {
        let newest = self.newest_operation.as_ref().map(|(newest, _)| *newest);
        match row {
            Some(row) if newest <= Some(id) => self.newest_operation = Some((id, row.clone())),
            None if newest == Some(id) => self.newest_operation = None,
            Some(_) | None => {}
        }
    }

    fn writer(&self) -> Option<RoutedPrimary> {
        let role = self.role.as_ref().filter(|role| role.holder.is_some())?;
        let session = role.lease.as_ref().map(|lease| lease.session);
        Some(RoutedPrimary { service: self.service.spec.name.clone(), epoch: role.epoch, session })
    }

    fn routes(
        &self,
        incarnation: Incarnation,
        fits: &FitnessTable,
        believed: LeaseAdvertisability,
    ) -> Routes {
        let none = ReadFitnessByInstance::new();
        let heard = ReceivedReadFitness {
            rows: fits.for_service(&self.service.spec.name).unwrap_or(&none),
            settled: fits.is_settled(),
        };
        let (at, role, newest) = (
            (incarnation, self.changed_at()),
            self.role.as_deref(),
            self.newest_operation.as_ref().map(|(_, row)| &**row),
        );
        Routes::build(at, &self.service, role, newest, heard, |_| believed)
    }
}

impl WatchedRouteTable {
    pub fn of(state: &ReplicatedState, name: &ServiceName) -> Self {
        let mut it = Self {
            incarnation: state.incarnation(),
            source: RouteTableSource::Nothing,
            believed: None,
            lease_unknown_until: None,
            former: None,
            behind_since: None,
            sender: watch::Sender::new(None),
            changed: Instant::now(),
        };
        it.reload_rows(state, name);
        it
    }

    /// Reloads the source rows from `state`.
    pub fn reload_rows(&mut self, state: &ReplicatedState, name: &ServiceName) {
        let partition = || {
            let (pair, partition) = state.partition_named(name)?;
            let [first, second] =
                pair.spec.sites.each_ref().map(|site| RouteInputs::of(state, site));
            Some(RouteTableSource::Partition(pair.clone(), partition.clone(), [first?, second?]))
        };
        self.source = RouteInputs::of(state, name)
            .map(RouteTableSource::Service)
            .or_else(partition)
            .unwrap_or(RouteTableSource::Nothing);
        self.incarnation = state.incarnation();
    }

    /// Updates the source rows after an applied entry. A service takes them from `changes`, and a
    /// partition from `state`.
    pub fn apply(&mut self, state: &ReplicatedState, name: &ServiceName, changes: &[RowChange]) {
        for change in changes {
            let RouteTableSource::Service(rows) = &mut self.source else {
                return self.reload_rows(state, name);
            };
            match change {
                RowChange::Service(of, Some(row)) if of == name => rows.service = row.clone(),
                RowChange::Role(of, row) if of == name => rows.role.clone_from(row),
                RowChange::Operation(of, id, row) if of == name => {
                    rows.update_operation(*id, row.as_ref())
                }
                RowChange::Service(of, None) if of == name => {
                    self.source = RouteTableSource::Nothing
                }
                _ => {}
            }
        }
        self.incarnation = state.incarnation();
    }

    /// True if this table belongs to a partition of the pair that includes `site`.
    pub fn has_site(&self, site: &ServiceName) -> bool {
        matches!(&self.source, RouteTableSource::Partition(pair, ..) if pair.spec.sites.contains(site))
    }

    fn lease_belief(
        &self,
        writer: &RoutedPrimary,
        believes: &dyn LeaseLiveness,
    ) -> LeaseAdvertisability {
        match self.lease_unknown_until {
            _ if writer.session.is_some_and(|it| believes.is_session_live(it)) => {
                LeaseAdvertisability::Live
            }
            _ if believes.is_failsafe_confirmed(&writer.service, writer.epoch) => {
                LeaseAdvertisability::Held
            }
            Some(until) if Instant::now() < until => LeaseAdvertisability::NotYet,
            _ => LeaseAdvertisability::Over,
        }
    }

    fn is_revision_due(&self) -> bool {
        self.behind_since.is_some_and(|since| since.elapsed() >= REVISION_UPDATE_DELAY)
    }

    /// Rebuilds the table if the view of the lease has changed, the former primary is due for
    /// removal, or a newer revision is due to be sent.
    pub fn rebuild_if_stale(
        &mut self,
        name: &ServiceName,
        fits: &FitnessTable,
        believes: &dyn LeaseLiveness,
    ) {
        let is_left = self.former.as_ref().is_some_and(|(_, until)| Instant::now() >= *until);
        let differs = self
            .believed
            .as_ref()
            .is_some_and(|(it, published)| self.lease_belief(it, believes) != *published);
        if is_left || differs || self.is_revision_due() {
            self.rebuild(name, fits, believes);
        }
    }

    /// Keeps the former primary in the table for a while after the role change has finished.
    fn keep_former(&mut self, table: &mut Routes) {
        let now = Instant::now();
        if let Some(former) = &table.former {
            self.former = Some((former.instance.clone(), now + FORMER_PRIMARY_RETENTION));
            return;
        }
        let primary = table.write.primary().map(|one| &one.instance);
        self.former.take_if(|(name, until)| now >= *until || Some(&*name) == primary);
        let kept = self.former.as_ref().map(|(name, _)| name);
        table.former = table.all.iter().find(|one| Some(&one.instance) == kept).cloned();
    }

    /// Rebuilds the table, and notifies subscribers if it has changed.
    pub fn rebuild(
        &mut self,
        name: &ServiceName,
        fits: &FitnessTable,
        believes: &dyn LeaseLiveness,
    ) {
        let writer = match &self.source {
            RouteTableSource::Nothing => None,
            RouteTableSource::Service(rows) => rows.writer(),
            RouteTableSource::Partition(pair, partition, sites) => {
                pair.grants.get(partition).and_then(|grant| sites[grant.owner].writer())
            }
        };
        let believed = writer
            .as_ref()
            .map_or(LeaseAdvertisability::Over, |it| self.lease_belief(it, believes));
        self.believed = writer.map(|writer| (writer, believed));
        if matches!(believed, LeaseAdvertisability::Live | LeaseAdvertisability::Held) {
            self.lease_unknown_until = None;
        }
        let routes = |rows: &RouteInputs| rows.routes(self.incarnation, fits, believed);
        let table = match &self.source {
            RouteTableSource::Nothing => None,
            RouteTableSource::Service(rows) => Some(routes(rows)),
            RouteTableSource::Partition(pair, partition, sites) => {
                Some(Routes::for_partition(name, pair, partition, &sites.each_ref().map(routes)))
            }
        };
        let table = table.map(|mut table| {
            self.keep_former(&mut table);
            Arc::new(table)
        });
        let is_due = self.is_revision_due();
        self.sender.send_if_modified(|published| {
            let (same, is_behind) = match (published.as_ref(), table.as_ref()) {
                (Some(published), Some(table)) => {
                    (table.has_same_routes(published), table.at != published.at)
                }
                (None, None) => (true, false),
                _ => (false, false),
            };
            let is_sent = !same || is_behind && is_due;
            self.behind_since =
                (is_behind && !is_sent).then(|| self.behind_since.unwrap_or_else(Instant::now));
            if !same {
                log_write_route_change(published.as_deref(), table.as_deref());
                self.changed = Instant::now();
            }
            if is_sent {
                *published = table;
            }
            is_sent
        });
    }
}

/// Logs each change of the write route. The first table is not a change, so a one-off lookup logs
/// nothing.
fn log_write_route_change(before: Option<&Routes>, now: Option<&Routes>) {
    let (Some(before), Some(now)) = (before, now) else { return };
    if before.write == now.write {
        return;
    }
    let Routes { service, epoch, at, write, .. } = now;
    match write {
        WriteRoute::To(to) => {
            tracing::info!(%service, %epoch, revision = at.1.0, to = %to.instance, "writes are routed");
        }
        WriteRoute::Nobody(why) => {
            tracing::info!(%service, %epoch, revision = at.1.0, %why, "writes are routed nowhere");
        }
    }
}
