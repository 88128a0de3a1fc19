//! The table of one followed name: a service, or a partition with the two services that are its sites.

use std::sync::Arc;
use std::time::Duration;

use regent_core::effect::RowChange;
use regent_core::id::{
    Epoch, Incarnation, InstanceName, PartitionName, Revision, ServiceName, SessionId,
};
use regent_core::route::table::{
    FitnessByInstance, LeaseBelief, ReceivedFitness, Routes, WriteRoute,
};
use regent_core::state::ReplicatedState;
use regent_core::state::pair::row::PairRow;
use regent_core::state::role::row::{RoleOperation, ServiceRole};
use regent_core::state::service::DeclaredService;
use tokio::sync::watch;
use tokio::time::Instant;

use super::fitness_table::FitnessTable;
use super::hub::NewestTable;
use crate::watch::LeaseLiveness;

/// How long a former primary stays in the table. The checks of a far router, or of a silent host, fail
/// only after some seconds. A router keeps the sessions of a host that leaves the table before that.
const FORMER_PRIMARY_RETENTION: Duration = Duration::from_secs(15);

/// A table that differs only in its revision is sent after this time, so a role change costs no further
/// messages. It is shorter than each lease, so a node that loses its peers is not the first to send it.
const REVISION_UPDATE_DELAY: Duration = Duration::from_secs(1);

/// The rows of one service.
struct RouteInputs {
    service: Arc<DeclaredService>,
    role: Option<Arc<ServiceRole>>,
    /// The newest operation.
    newest_operation: Option<(Revision, Arc<RoleOperation>)>,
}

/// The primary that a table would name.
struct RoutedPrimary {
    service: ServiceName,
    epoch: Epoch,
    /// The session of its lease; `None`: the lease has expired.
    session: Option<SessionId>,
}

/// What a table is made from.
enum RouteTableSource {
    Nothing,
    Service(RouteInputs),
    Partition(Arc<PairRow>, PartitionName, [RouteInputs; 2]),
}

/// One table, and the channel to its followers.
pub(super) struct WatchedRouteTable {
    incarnation: Incarnation,
    source: RouteTableSource,
    /// What was believed of the writer when the table was made.
    believed: Option<(RoutedPrimary, LeaseBelief)>,
    /// Until when a lease that was never believed live here may still come to be.
    pub lease_unknown_until: Option<Instant>,
    /// The former primary, and until when it stays in the table.
    former: Option<(InstanceName, Instant)>,
    /// Since when followers have the table under an older revision.
    behind_since: Option<Instant>,
    pub sender: watch::Sender<NewestTable>,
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

    /// The revision of the newest change among the rows. All nodes that have applied that change give the
    /// same revision, whenever they began to look. Routers compare tables of different nodes by it.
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
        believed: LeaseBelief,
    ) -> Routes {
        let none = FitnessByInstance::new();
        let heard = ReceivedFitness {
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

    /// Takes the rows as they are in `state`.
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

    /// Follows an entry. A service takes its rows from the changes, and a partition from `state`.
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

    /// Whether the table is that of a partition with this site.
    pub fn has_site(&self, site: &ServiceName) -> bool {
        matches!(&self.source, RouteTableSource::Partition(pair, ..) if pair.spec.sites.contains(site))
    }

    fn lease_belief(&self, writer: &RoutedPrimary, believes: &dyn LeaseLiveness) -> LeaseBelief {
        match self.lease_unknown_until {
            _ if writer.session.is_some_and(|it| believes.is_session_live(it)) => LeaseBelief::Live,
            _ if believes.is_failsafe_confirmed(&writer.service, writer.epoch) => LeaseBelief::Held,
            Some(until) if Instant::now() < until => LeaseBelief::NotYet,
            _ => LeaseBelief::Over,
        }
    }

    fn is_revision_due(&self) -> bool {
        self.behind_since.is_some_and(|since| since.elapsed() >= REVISION_UPDATE_DELAY)
    }

    /// Makes the table again if belief has changed since it was made, or followers lack its revision.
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

    /// Keeps the former primary in the table for a while after its change is over.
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

    /// Makes the table anew, and tells followers if it says something else.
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
        let believed =
            writer.as_ref().map_or(LeaseBelief::Over, |it| self.lease_belief(it, believes));
        self.believed = writer.map(|writer| (writer, believed));
        if matches!(believed, LeaseBelief::Live | LeaseBelief::Held) {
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

/// Logs where writes go, once for each change. The first table is no change, so a mere question
/// logs nothing.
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
