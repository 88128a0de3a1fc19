//! The table of one followed name: a service, or a partition with the two services that are its sites.

use std::sync::Arc;
use std::time::Duration;

use regent_core::effect::Change;
use regent_core::id::{
    Epoch, Incarnation, InstanceName, PartitionName, Revision, ServiceName, SessionId,
};
use regent_core::route::table::{Belief, Fitnesses, Heard, Routes, Write};
use regent_core::state::State;
use regent_core::state::pair::row::Pair;
use regent_core::state::role::row::{Operation, ServiceRole};
use regent_core::state::service::Service;
use tokio::sync::watch;
use tokio::time::Instant;

use super::fits::Fits;
use super::hub::NewestTable;
use crate::watch::Believes;

/// How long a former primary stays in the table. The checks of a far router, or of a silent host, fail
/// only after some seconds. A router keeps the sessions of a host that leaves the table before that.
const CUT_WITHIN: Duration = Duration::from_secs(15);

/// A table that differs only in its revision is sent after this time, so a role change costs no further
/// messages. It is shorter than each lease, so a node that loses its peers is not the first to send it.
const REVISION_AFTER: Duration = Duration::from_secs(1);

/// The rows of one service.
struct Rows {
    service: Arc<Service>,
    role: Option<Arc<ServiceRole>>,
    /// The newest operation.
    newest: Option<(Revision, Arc<Operation>)>,
}

/// The primary that a table would name.
struct Writer {
    service: ServiceName,
    epoch: Epoch,
    /// The session of its lease; `None`: the lease has expired.
    session: Option<SessionId>,
}

/// What a table is made from.
enum Source {
    Nothing,
    Service(Rows),
    Partition(Arc<Pair>, PartitionName, [Rows; 2]),
}

/// One table, and the channel to its followers.
pub(super) struct Followed {
    incarnation: Incarnation,
    source: Source,
    /// What was believed of the writer when the table was made.
    believed: Option<(Writer, Belief)>,
    /// Until when a lease that was never believed live here may still come to be.
    pub looks_until: Option<Instant>,
    /// The former primary, and until when it stays in the table.
    former: Option<(InstanceName, Instant)>,
    /// Since when followers have the table under an older revision.
    behind_since: Option<Instant>,
    pub sender: watch::Sender<NewestTable>,
    /// When the table last changed.
    pub changed: Instant,
}

impl Rows {
    fn of(state: &State, name: &ServiceName) -> Option<Self> {
        let role = state.roles().get(name).cloned();
        let id = role.as_ref().and_then(|role| role.operation);
        let newest =
            id.and_then(|id| Some((id, state.operations().get(&(name.clone(), id))?.clone())));
        Some(Self { service: state.services().get(name)?.clone(), role, newest })
    }

    /// The revision of the newest change among the rows. All nodes that have applied that change give the
    /// same revision, whenever they began to look. Routers compare tables of different nodes by it.
    fn changed_at(&self) -> Revision {
        let role = self.role.as_ref().map(|row| row.changed);
        let newest = self.newest.as_ref().and_then(|(_, row)| Some(row.history.last()?.1));
        role.max(newest).unwrap_or_default().max(self.service.changed)
    }

    fn operation(&mut self, id: Revision, row: Option<&Arc<Operation>>) {
        let newest = self.newest.as_ref().map(|(newest, _)| *newest);
        match row {
            Some(row) if newest <= Some(id) => self.newest = Some((id, row.clone())),
            None if newest == Some(id) => self.newest = None,
            Some(_) | None => {}
        }
    }

    fn writer(&self) -> Option<Writer> {
        let role = self.role.as_ref().filter(|role| role.holder.is_some())?;
        let session = role.lease.as_ref().map(|lease| lease.session);
        Some(Writer { service: self.service.spec.name.clone(), epoch: role.epoch, session })
    }

    fn routes(&self, incarnation: Incarnation, fits: &Fits, believed: Belief) -> Routes {
        let none = Fitnesses::new();
        let heard = Heard {
            rows: fits.of(&self.service.spec.name).unwrap_or(&none),
            settled: fits.is_settled(),
        };
        let (at, role, newest) = (
            (incarnation, self.changed_at()),
            self.role.as_deref(),
            self.newest.as_ref().map(|(_, row)| &**row),
        );
        Routes::of(at, &self.service, role, newest, heard, |_| believed)
    }
}

impl Followed {
    pub fn of(state: &State, name: &ServiceName) -> Self {
        let mut it = Self {
            incarnation: state.incarnation(),
            source: Source::Nothing,
            believed: None,
            looks_until: None,
            former: None,
            behind_since: None,
            sender: watch::Sender::new(None),
            changed: Instant::now(),
        };
        it.take(state, name);
        it
    }

    /// Takes the rows as they are in `state`.
    pub fn take(&mut self, state: &State, name: &ServiceName) {
        let partition = || {
            let (pair, partition) = state.partition_named(name)?;
            let [first, second] = pair.spec.sites.each_ref().map(|site| Rows::of(state, site));
            Some(Source::Partition(pair.clone(), partition.clone(), [first?, second?]))
        };
        self.source = Rows::of(state, name)
            .map(Source::Service)
            .or_else(partition)
            .unwrap_or(Source::Nothing);
        self.incarnation = state.incarnation();
    }

    /// Follows an entry. A service takes its rows from the changes, and a partition from `state`.
    pub fn apply(&mut self, state: &State, name: &ServiceName, changes: &[Change]) {
        for change in changes {
            let Source::Service(rows) = &mut self.source else { return self.take(state, name) };
            match change {
                Change::Service(of, Some(row)) if of == name => rows.service = row.clone(),
                Change::Role(of, row) if of == name => rows.role.clone_from(row),
                Change::Operation(of, id, row) if of == name => rows.operation(*id, row.as_ref()),
                Change::Service(of, None) if of == name => self.source = Source::Nothing,
                _ => {}
            }
        }
        self.incarnation = state.incarnation();
    }

    /// Whether the table is that of a partition with this site.
    pub fn has_site(&self, site: &ServiceName) -> bool {
        matches!(&self.source, Source::Partition(pair, ..) if pair.spec.sites.contains(site))
    }

    fn belief(&self, writer: &Writer, believes: &dyn Believes) -> Belief {
        match self.looks_until {
            _ if writer.session.is_some_and(|it| believes.believed_live(it)) => Belief::Live,
            _ if believes.believes_hold(&writer.service, writer.epoch) => Belief::Held,
            Some(until) if Instant::now() < until => Belief::NotYet,
            _ => Belief::Over,
        }
    }

    fn is_revision_due(&self) -> bool {
        self.behind_since.is_some_and(|since| since.elapsed() >= REVISION_AFTER)
    }

    /// Makes the table again if belief has changed since it was made, or followers lack its revision.
    pub fn look(&mut self, name: &ServiceName, fits: &Fits, believes: &dyn Believes) {
        let is_left = self.former.as_ref().is_some_and(|(_, until)| Instant::now() >= *until);
        let differs =
            self.believed.as_ref().is_some_and(|(it, told)| self.belief(it, believes) != *told);
        if is_left || differs || self.is_revision_due() {
            self.make(name, fits, believes);
        }
    }

    /// Keeps the former primary in the table for a while after its change is over.
    fn keep_former(&mut self, table: &mut Routes) {
        let now = Instant::now();
        if let Some(former) = &table.former {
            self.former = Some((former.instance.clone(), now + CUT_WITHIN));
            return;
        }
        let primary = table.write.primary().map(|one| &one.instance);
        self.former.take_if(|(name, until)| now >= *until || Some(&*name) == primary);
        let kept = self.former.as_ref().map(|(name, _)| name);
        table.former = table.all.iter().find(|one| Some(&one.instance) == kept).cloned();
    }

    /// Makes the table anew, and tells followers if it says something else.
    pub fn make(&mut self, name: &ServiceName, fits: &Fits, believes: &dyn Believes) {
        let writer = match &self.source {
            Source::Nothing => None,
            Source::Service(rows) => rows.writer(),
            Source::Partition(pair, partition, sites) => {
                pair.grants.get(partition).and_then(|grant| sites[grant.owner].writer())
            }
        };
        let believed = writer.as_ref().map_or(Belief::Over, |it| self.belief(it, believes));
        self.believed = writer.map(|writer| (writer, believed));
        if matches!(believed, Belief::Live | Belief::Held) {
            self.looks_until = None;
        }
        let routes = |rows: &Rows| rows.routes(self.incarnation, fits, believed);
        let table = match &self.source {
            Source::Nothing => None,
            Source::Service(rows) => Some(routes(rows)),
            Source::Partition(pair, partition, sites) => {
                Some(Routes::of_partition(name, pair, partition, &sites.each_ref().map(routes)))
            }
        };
        let table = table.map(|mut table| {
            self.keep_former(&mut table);
            Arc::new(table)
        });
        let is_due = self.is_revision_due();
        self.sender.send_if_modified(|told| {
            let (same, is_behind) = match (told.as_ref(), table.as_ref()) {
                (Some(told), Some(table)) => (table.says_the_same(told), table.at != told.at),
                (None, None) => (true, false),
                _ => (false, false),
            };
            let is_sent = !same || is_behind && is_due;
            self.behind_since =
                (is_behind && !is_sent).then(|| self.behind_since.unwrap_or_else(Instant::now));
            if !same {
                say(told.as_deref(), table.as_deref());
                self.changed = Instant::now();
            }
            if is_sent {
                *told = table;
            }
            is_sent
        });
    }
}

/// Logs where writes go, once for each change. The first table is no change, so a mere question
/// logs nothing.
fn say(before: Option<&Routes>, now: Option<&Routes>) {
    let (Some(before), Some(now)) = (before, now) else { return };
    if before.write == now.write {
        return;
    }
    let Routes { service, epoch, at, write, .. } = now;
    match write {
        Write::To(to) => {
            tracing::info!(%service, %epoch, revision = at.1.0, to = %to.instance, "writes are routed");
        }
        Write::Nobody(why) => {
            tracing::info!(%service, %epoch, revision = at.1.0, %why, "writes are routed nowhere");
        }
    }
}
