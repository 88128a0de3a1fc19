//! Time windows that operators define for services: failover freezes, maintenance windows, drill
//! schedules and scheduled switchovers (docs/adr/0024).
//!
//! A window only delays or starts ordinary operations, so no safety property depends on this table.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::{check_reason_length, check_text_length, invalid, not_found};
use super::drills::schedule::{self, DrillSchedule};
use super::journal::Transaction;
use super::moves::ZoneOrRegion;
use super::role::{announcement, require_coordinator};
use super::tables::Tables;
use crate::calendar::{MAX_INSTANT, TimeSpan, WindowSchedule};
use crate::drill::SwitchoverDestination;
use crate::id::{Epoch, InstanceName, Revision, ServiceName};
use crate::limits::{MAX_NAME_BYTES, MAX_SCHEDULED_WINDOWS, MAX_SELECTOR_NAMES, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::reason::fields_as_text;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;
use crate::spec::ServiceSpec;
use crate::time::WallMs;

/// Maximum delay of a scheduled switchover after its planned time, in milliseconds. Any later,
/// operators would no longer expect it.
pub const MAX_SWITCHOVER_DELAY_MS: u64 = 600_000;

/// Selects the services to which a window applies. A service must match every field that is not
/// empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WindowSelector {
    /// The service must have one of these names.
    #[n(0)]
    pub services: Vec<ServiceName>,
    /// The service must belong to one of these tiers.
    #[n(1)]
    pub tiers: Vec<u32>,
    /// The service must have at least one of these tags.
    #[n(2)]
    pub tags: Vec<String>,
    /// The service's primary must be in this zone or region.
    #[n(3)]
    pub area: ZoneOrRegion,
}

impl WindowSelector {
    /// Returns true if the selector matches the service `spec` while `primary` is its primary.
    pub fn matches(&self, spec: &ServiceSpec, primary: &InstanceName) -> bool {
        (self.services.is_empty() || self.services.contains(&spec.name))
            && (self.tiers.is_empty() || self.tiers.contains(&spec.policy.placement.tier))
            && (self.tags.is_empty() || self.tags.iter().any(|tag| spec.policy.tags.contains(tag)))
            && (self.area == ZoneOrRegion::default()
                || spec.instance(primary).is_some_and(|one| self.area.contains(&one.locality)))
    }
}

impl fmt::Display for WindowSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn part(word: &str, all: &[impl ToString]) -> Option<String> {
            let all: Vec<_> = all.iter().map(ToString::to_string).collect();
            (!all.is_empty()).then(|| format!("{word}{}", all.join(",")))
        }
        let area = (self.area != ZoneOrRegion::default()).then(|| self.area.to_string());
        let parts =
            [part("", &self.services), part("tier ", &self.tiers), part("tag ", &self.tags), area];
        let text = parts.into_iter().flatten().collect::<Vec<_>>().join(" and ");
        f.write_str(if text.is_empty() { "all services" } else { &text })
    }
}

fields_as_text!(WindowSelector);

/// The effect of a window while it is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum WindowKind {
    /// The Raft leader requests an approval instead of changing the primary automatically.
    #[n(0)]
    Freeze,
    /// Downtime counts as planned, and does not consume the error budget.
    #[n(1)]
    Maintenance,
    /// The Raft leader starts one scheduled switchover.
    #[n(2)]
    Switchover {
        /// The primary at the time of scheduling. The switchover is dropped if another instance has
        /// become the primary meanwhile.
        #[n(0)]
        from: InstanceName,
        /// The instance or location to which the primary role should move.
        #[n(1)]
        to: SwitchoverDestination,
        /// True if the switchover starts even during a freeze window.
        #[n(2)]
        overrides_freeze: bool,
    },
    /// A recurring drill. In each opening in which a drill is due, the drill's probe client
    /// requests one.
    #[n(3)]
    #[serde(skip)]
    Drill(#[n(0)] Box<DrillSchedule>),
}

impl WindowKind {
    /// Returns the one-word display name of this kind of window.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Freeze => "freeze",
            Self::Maintenance => "maintenance",
            Self::Switchover { .. } => "switchover",
            Self::Drill(_) => "drill",
        }
    }
}

/// An operator's definition of a window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct WindowSpec {
    /// The window's effect while it is open.
    #[n(0)]
    pub kind: WindowKind,
    /// The services to which the window applies.
    #[n(1)]
    pub selector: WindowSelector,
    /// When the window is open: once, or on a weekly schedule.
    #[n(2)]
    pub when: WindowSchedule,
    /// The reason that the operator gave.
    #[n(3)]
    pub reason: String,
}

/// The replicated row of a freeze, maintenance window, drill schedule or scheduled switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Window {
    /// The operator's definition of the window.
    #[n(0)]
    pub spec: WindowSpec,
    /// The principal that added the window.
    #[n(1)]
    pub by: String,
    /// When and why the window was ended early, or `None` if it was not.
    #[n(2)]
    pub end: Option<(WallMs, Reason)>,
}

impl Window {
    /// Returns the open period that contains `now`, or else the next open period. Returns `None` if
    /// the window will not open again. A drill schedule skips the periods in which no drill is due.
    pub fn current_or_next_open_period(&self, now: WallMs) -> Option<TimeSpan> {
        match self.drill_schedule() {
            Some(schedule) => schedule.next_due_opening(&self.spec.when, now),
            None => self.spec.when.current_or_next_opening(now).filter(|_| self.end.is_none()),
        }
    }

    /// Returns the periods within `span` during which the window was open.
    pub fn open_periods_within(&self, span: TimeSpan) -> Vec<TimeSpan> {
        let until = self.end.as_ref().map_or(MAX_INSTANT, |(at, _)| *at).min(span.until);
        self.spec
            .when
            .openings(span)
            .into_iter()
            .filter_map(|it| it.intersection(TimeSpan { until, ..span }))
            .collect()
    }
}

/// The id and row of a freeze window that prevents an automatic change of the primary.
#[derive(Clone, Copy, Debug)]
pub struct ActiveFreeze<'s>(pub Revision, pub &'s Window);

impl ActiveFreeze<'_> {
    /// Describes the freeze as a structured reason, with the window's id and the operator's
    /// explanation.
    pub fn reason(&self) -> Reason {
        reason!(freeze, id = self.0, why = self.1.spec.reason)
    }
}

fields_as_reason!(ActiveFreeze<'_>);

impl ReplicatedState {
    /// Returns the freeze window that applies to a service at `now`, if any.
    pub fn active_freeze(&self, service: &ServiceName, now: WallMs) -> Option<ActiveFreeze<'_>> {
        self.freeze_within(
            service,
            self.roles().get(service)?.holder.as_ref()?,
            TimeSpan::starting_at(now, 1),
        )
    }

    /// Returns a freeze window that applies to a service at any time within `span`, assuming that
    /// `primary` is its primary then.
    pub fn freeze_within(
        &self,
        service: &ServiceName,
        primary: &InstanceName,
        span: TimeSpan,
    ) -> Option<ActiveFreeze<'_>> {
        find_freeze(&self.tables, service, primary, span)
    }
}

pub(super) fn find_freeze<'t>(
    rows: &'t Tables,
    service: &ServiceName,
    primary: &InstanceName,
    span: TimeSpan,
) -> Option<ActiveFreeze<'t>> {
    let spec = &rows.services().get(service)?.spec;
    rows.windows().iter().map(|(id, row)| ActiveFreeze(*id, row)).find(|ActiveFreeze(_, row)| {
        (&row.spec.kind, &row.end) == (&WindowKind::Freeze, &None)
            && row.spec.selector.matches(spec, primary)
            && !row.spec.when.openings(span).is_empty()
    })
}

/// Checks that the selector, and each name and tag in it, matches at least one service. Otherwise a
/// typo would create a window that protects nothing.
fn check_selector(tx: &Transaction<'_>, selector: &WindowSelector) -> Result<(), Rejection> {
    let WindowSelector { services, tiers, tags, area } = selector;
    if services.len() + tiers.len() + tags.len() > MAX_SELECTOR_NAMES {
        return Err(Rejection::Quota {
            what: reason!(limit_window_names),
            limit: MAX_SELECTOR_NAMES as u64,
        });
    }
    for text in tags.iter().chain([&area.region, &area.zone]) {
        check_text_length("selector", text, MAX_NAME_BYTES)?;
    }
    let any = WindowSelector::default;
    let names = services.iter().map(|it| WindowSelector { services: vec![it.clone()], ..any() });
    let tags = tags.iter().map(|it| WindowSelector { tags: vec![it.clone()], ..any() });
    for part in names.chain(tags).chain([selector.clone()]).filter(|part| *part != any()) {
        let mut specs = tx.tables().services().values().map(|row| &row.spec);
        if !specs.any(|spec| spec.instances.iter().any(|one| part.matches(spec, &one.name))) {
            return Err(invalid(
                "selector",
                reason!(no_service_matches, selector = part),
                reason!(fix_see_services),
            ));
        }
    }
    Ok(())
}

pub(super) fn add(tx: &mut Transaction<'_>, mut spec: WindowSpec) -> Result<Reply, Rejection> {
    check_text_length("reason", &spec.reason, MAX_TEXT_BYTES / 2)?;
    spec.when.check(tx.proposed_at).map_err(|(problem, fix)| invalid("window", problem, fix))?;
    check_selector(tx, &spec.selector)?;
    let replaced = schedule::prepare_schedule(tx, &mut spec)?;
    let rows = tx.tables();
    if let WindowKind::Switchover { from, to, .. } = &spec.kind {
        let [name] = &spec.selector.services[..] else {
            return Err(invalid(
                "selector",
                reason!(switchover_of_many),
                reason!(fix_name_service),
            ));
        };
        let service = rows.services().get(name).ok_or_else(|| not_found("service", name))?;
        to.choose(&service.spec, from, |_| true)
            .map_err(|why| invalid("to", why, reason!(fix_name_standby)))?;
    }
    if rows.windows().len() >= MAX_SCHEDULED_WINDOWS && replaced.is_none() {
        let over = rows
            .windows()
            .iter()
            .find(|(_, row)| row.current_or_next_open_period(tx.proposed_at).is_none())
            .map(|(id, _)| *id);
        let full = || Rejection::Quota {
            what: reason!(limit_windows),
            limit: MAX_SCHEDULED_WINDOWS as u64,
        };
        tx.set_window(&over.ok_or_else(full)?, None);
    }
    let when = match &spec.when {
        WindowSchedule::Once(once) => {
            reason!(window_once, from_ms = once.from.0, until_ms = once.until.0)
        }
        WindowSchedule::Weekly(weekly) => weekly.to_string().into(),
    };
    let id = tx.revision;
    tx.audit(
        "window.added",
        &spec.selector.to_string(),
        &spec.reason,
        reason!(window_added, kind = spec.kind.name(), id, when),
    );
    if let Some(replaced) = replaced {
        tx.set_window(&replaced, None);
    }
    tx.set_window(&id, Some(Window { spec, by: tx.principal.to_string(), end: None }));
    Ok(Reply::Done { revision: id })
}

pub(super) fn end(
    tx: &mut Transaction<'_>,
    id: Revision,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let mut row =
        Window::clone(tx.tables().windows().get(&id).ok_or_else(|| not_found("window", id))?);
    if row.end.is_some() {
        return Ok(Reply::Unchanged { revision: id });
    }
    let outcome = reason!(window_ended, kind = row.spec.kind.name(), id);
    tx.audit("window.ended", &row.spec.selector.to_string(), &reason, &outcome);
    row.end = Some((tx.proposed_at, reason));
    tx.set_window(&id, Some(row));
    Ok(Reply::Done { revision: tx.revision })
}

/// Starts a scheduled switchover. The same log entry ends the window, so the switchover cannot
/// start twice.
pub(super) fn start_scheduled_switchover(
    tx: &mut Transaction<'_>,
    id: Revision,
    to: InstanceName,
    seen: Epoch,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let row = tx.tables().windows().get(&id).filter(|row| row.end.is_none()).cloned();
    let row = row.ok_or_else(|| not_found("scheduled switchover", id))?;
    let (WindowKind::Switchover { to: goal, .. }, [service]) =
        (&row.spec.kind, &row.spec.selector.services[..])
    else {
        return Err(not_found("scheduled switchover", id));
    };
    announcement::announce_on_behalf_of(
        tx,
        &row.by,
        service,
        FenceKind::Switchover { to: Some(to) },
        seen,
        row.spec.reason.as_str().into(),
    )?;
    if let SwitchoverDestination::Region(region) = goal
        && tx.feature_level() >= super::version::SERVICE_EXTRAS_LEVEL
    {
        super::extras::set_target_region(tx, service, region.clone());
    }
    end(tx, id, reason!(began_as_operation, id = tx.revision))
}

/// Ends all scheduled switchovers when a new cluster incarnation begins, because they may have run
/// since the backup was taken. Other windows, such as freezes, are kept.
pub(super) fn cancel_switchovers_after_restore(tx: &mut Transaction<'_>) {
    for (id, row) in tx.tables().windows().clone() {
        if matches!(row.spec.kind, WindowKind::Switchover { .. }) {
            end(tx, id, reason!(cluster_restored)).expect("the row was just read");
        }
    }
}
