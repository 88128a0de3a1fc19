//! Tracks *moves*: evacuations of all primaries from a zone or region, and failbacks that return
//! them (docs/adr/0021).
//!
//! No safety property depends on this table, because each step is an ordinary switchover or
//! failover with its own safety checks. A row does not list the remaining services. A service
//! counts as evacuated when its primary is outside the zone or region, whatever moved it there.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::{check_reason_length, check_text_length};
use super::journal::Transaction;
use super::role::{announcement, require_coordinator};
use crate::id::{Epoch, InstanceName, Locality, Revision, ServiceName};
use crate::limits::{
    MAX_EVACUATIONS_AND_FAILBACKS, MAX_NAME_BYTES, MAX_PARALLEL_OPERATIONS, MAX_TEXT_BYTES,
};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::role::FenceKind;
use crate::time::WallMs;

/// A failure domain: a region, a zone, or a zone within a specific region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ZoneOrRegion {
    /// The region's name. An empty string matches any region.
    #[n(0)]
    pub region: String,
    /// The zone's name. An empty string matches any zone.
    #[n(1)]
    pub zone: String,
}

impl ZoneOrRegion {
    /// Returns true if the locality `at` lies within this zone or region.
    pub fn contains(&self, at: &Locality) -> bool {
        let is = |required: &str, found: &str| required.is_empty() || required == found;
        is(&self.region, &at.region) && is(&self.zone, &at.zone)
    }

    /// Returns true if some locality could lie within both areas.
    pub fn overlaps(&self, other: &Self) -> bool {
        let meet = |one: &str, two: &str| one.is_empty() || two.is_empty() || one == two;
        meet(&self.region, &other.region) && meet(&self.zone, &other.zone)
    }
}

impl fmt::Display for ZoneOrRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.region.as_str(), self.zone.as_str()) {
            (region, "") => write!(f, "region {region}"),
            ("", zone) => write!(f, "zone {zone}"),
            (region, zone) => write!(f, "zone {region}/{zone}"),
        }
    }
}

fields_as_text!(ZoneOrRegion);

/// Whether primaries leave a zone or region or return to it, and by which method.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MoveKind {
    /// Evacuate the area using switchovers only.
    #[n(0)]
    Planned,
    /// Evacuate the area, using a failover for each primary that is unresponsive.
    #[n(1)]
    Forced,
    /// Return the primaries to the area from which they were evacuated, using switchovers.
    #[n(2)]
    Failback,
}

/// An operator's request for an evacuation or a failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PrimaryMoveRequest {
    /// Whether this is a planned evacuation, a forced evacuation or a failback.
    #[n(0)]
    pub kind: MoveKind,
    /// The zone or region that the primaries leave, or return to in a failback.
    #[n(1)]
    pub area: ZoneOrRegion,
    /// The destination region of an evacuation. If empty, each service uses its nearest instance
    /// outside the evacuated area.
    #[n(2)]
    pub to_region: String,
    /// Maximum number of switchovers that run concurrently.
    #[n(3)]
    pub parallel: u32,
    /// The reason that the operator gave.
    #[n(4)]
    pub reason: String,
}

/// Returns the prefix of the reason of every operation that evacuates `area`. A failback uses this
/// prefix to find the services that it must move back.
pub fn evacuation_reason_prefix(area: &ZoneOrRegion) -> String {
    format!("evacuation of {area}: ")
}

impl PrimaryMoveRequest {
    /// Returns the reason to record on each switchover or failover of this move: the operator's
    /// reason, prefixed with the kind of move and the area.
    pub fn operation_reason(&self) -> String {
        match self.kind {
            MoveKind::Failback => format!("failback to {}: {}", self.area, self.reason),
            MoveKind::Planned | MoveKind::Forced => {
                evacuation_reason_prefix(&self.area) + &self.reason
            }
        }
    }

    /// Validates the request against `places`, the localities of all declared instances.
    ///
    /// # Errors
    /// Returns a rejection with the invalid field, the problem and a suggested fix.
    pub fn validate<'a>(
        &self,
        places: impl Iterator<Item = &'a Locality>,
    ) -> Result<(), Rejection> {
        let Self { area, to_region, parallel, .. } = self;
        for (field, text) in [("region", &area.region), ("zone", &area.zone), ("to", to_region)] {
            check_text_length(field, text, MAX_NAME_BYTES)?;
        }
        check_text_length("reason", &self.operation_reason(), MAX_TEXT_BYTES)?;
        let invalid = |field: &str, problem, fix| {
            Err(Rejection::Invalid { field: field.to_owned(), problem, fix })
        };
        if !(1..=MAX_PARALLEL_OPERATIONS).contains(parallel) {
            return invalid(
                "parallel",
                reason!(value_is, value = parallel),
                reason!(fix_one_to, most = MAX_PARALLEL_OPERATIONS),
            );
        }
        let places: Vec<_> = places.collect();
        let zones: BTreeSet<_> =
            places.iter().map(|at| format!("{}/{}", at.region, at.zone)).collect();
        let fix = reason!(
            there_are,
            found = zones.into_iter().take(MAX_LISTED_ZONES).collect::<Vec<_>>()
        );
        if *area == ZoneOrRegion::default() || !places.iter().any(|at| area.contains(at)) {
            return invalid("area", reason!(area_empty, area), fix);
        }
        if !to_region.is_empty()
            && !places.iter().any(|at| at.region == *to_region && !area.contains(at))
        {
            return invalid("to", reason!(no_destination, area, to_region), fix);
        }
        Ok(())
    }
}

/// Maximum number of existing zones that the error message for an invalid area or destination
/// lists.
const MAX_LISTED_ZONES: usize = 24;

/// The state of one evacuation or failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct PrimaryMoveRow {
    /// The most recent operator request for this move.
    #[n(0)]
    pub wish: PrimaryMoveRequest,
    /// The principal that requested the move. It is recorded as the requester of each switchover
    /// and failover.
    #[n(1)]
    pub by: String,
    /// Wall-clock time of the request. For display only.
    #[n(2)]
    pub at: WallMs,
    /// Revision of the log entry that began the current round. A round tries to move each service
    /// once.
    #[n(3)]
    pub round: Revision,
    /// The id of the operation that the current round has started for each service.
    #[n(4)]
    pub begun: BTreeMap<ServiceName, Revision>,
    /// Services that an operator has excluded from the move.
    #[n(5)]
    pub skipped: BTreeSet<ServiceName>,
    /// Why the current round ended, or `None` while it is running.
    #[n(6)]
    pub end: Option<Reason>,
    /// True while the area is closed: failovers avoid promoting instances in it, and Raft
    /// leadership avoids its coordinators.
    #[n(7)]
    pub closes: bool,
}

/// A command that controls an existing evacuation or failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PrimaryMoveControl {
    /// Ends the given round, because the Raft leader has no more operations to start in it.
    #[n(0)]
    EndRound(#[n(0)] Revision),
    /// Stops moving services and reopens the area. Primaries that have already moved stay where
    /// they are.
    #[n(1)]
    Abort,
    /// Excludes this service from the move.
    #[n(2)]
    Skip(#[n(0)] ServiceName),
}

impl ReplicatedState {
    /// Returns true if `place` lies in a zone or region that an evacuation has closed.
    pub fn is_in_evacuated_area(&self, place: &Locality) -> bool {
        self.moves().values().any(|row| row.closes && row.wish.area.contains(place))
    }
}

/// Begins an evacuation or a failback. Repeating a request whose round has ended begins another
/// round of the same move. A failback reopens the area, and a forced evacuation ends other running
/// moves that overlap its area.
pub(super) fn begin(
    tx: &mut Transaction<'_>,
    request: PrimaryMoveRequest,
) -> Result<Reply, Rejection> {
    let rows = tx.tables();
    request.validate(
        rows.services().values().flat_map(|row| &row.spec.instances).map(|one| &one.locality),
    )?;
    let (closes, round) = (request.kind != MoveKind::Failback, tx.revision);
    let is_live = |row: &PrimaryMoveRow| row.closes || row.end.is_none();
    let (mut same, mut ended) = (None, Vec::new());
    for (id, row) in
        rows.moves().iter().filter(|(_, row)| is_live(row) && row.wish.area.overlaps(&request.area))
    {
        let is_here = row.wish.area == request.area;
        if is_here && row.closes == closes {
            same = Some((*id, PrimaryMoveRow::clone(row)));
        } else if is_here || request.kind == MoveKind::Forced && row.end.is_none() {
            let end = Some(reason!(ended_by_move, revision = round));
            ended.push((
                *id,
                PrimaryMoveRow {
                    end,
                    closes: row.closes && !is_here,
                    ..PrimaryMoveRow::clone(row)
                },
            ));
        } else if row.end.is_none() {
            let by = reason!(move_under_way, id, area = row.wish.area);
            return Err(Rejection::InUse {
                what: "area".to_owned(),
                name: request.area.to_string(),
                by,
            });
        }
    }
    let runs_so = |row: &PrimaryMoveRow| {
        row.end.is_none()
            && (row.wish.kind, &row.wish.to_region) == (request.kind, &request.to_region)
    };
    if let Some((id, _)) = same.as_ref().filter(|(_, row)| runs_so(row)) {
        return Ok(Reply::Unchanged { revision: *id });
    }
    if same.is_none() && rows.moves().len() >= MAX_EVACUATIONS_AND_FAILBACKS {
        let oldest = rows.moves().iter().find(|(_, row)| !is_live(row)).map(|(id, _)| *id);
        let full = || Rejection::Quota {
            what: reason!(limit_moves),
            limit: MAX_EVACUATIONS_AND_FAILBACKS as u64,
        };
        tx.set_move(&oldest.ok_or_else(full)?, None);
    }
    for (id, row) in ended {
        tx.set_move(&id, Some(row));
    }
    let (id, skipped) = same.map_or((round, BTreeSet::new()), |(id, row)| (id, row.skipped));
    let outcome = reason!(move_begun, id, state = if closes { "closed" } else { "open" });
    tx.audit("move.begun", &request.area.to_string(), request.operation_reason(), &outcome);
    let (by, at, begun) = (tx.principal.to_string(), tx.proposed_at, BTreeMap::new());
    tx.set_move(
        &id,
        Some(PrimaryMoveRow { wish: request, by, at, round, begun, skipped, end: None, closes }),
    );
    Ok(Reply::Done { revision: id })
}

/// Starts the switchover or failover of one service in a move. The step is rejected if its round
/// has ended meanwhile, for example because an operator aborted the move.
pub(super) fn move_service(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    round: Revision,
    (to, seen): (InstanceName, Epoch),
    forced: bool,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let is_due = |row: &PrimaryMoveRow| {
        (row.round, &row.end) == (round, &None)
            && !row.begun.contains_key(name)
            && !row.skipped.contains(name)
            && (!forced || row.wish.kind == MoveKind::Forced)
    };
    let Some((id, row)) = tx.tables().moves().iter().find(|(_, row)| is_due(row)) else {
        return Err(Rejection::RoleRule {
            rule: RoleChangeRule::WrongPhase,
            why: reason!(no_move_for_service, service = name),
        });
    };
    let (id, mut row, to) = (*id, PrimaryMoveRow::clone(row), Some(to));
    let kind = match forced {
        true => FenceKind::Failover { verdict: "operator".to_owned(), to },
        false => FenceKind::Switchover { to },
    };
    let reply = announcement::announce_on_behalf_of(
        tx,
        &row.by,
        name,
        kind,
        seen,
        row.wish.operation_reason().into(),
    )?;
    row.begun.insert(name.clone(), tx.revision);
    tx.set_move(&id, Some(row));
    Ok(reply)
}

pub(super) fn control_move(
    tx: &mut Transaction<'_>,
    id: Revision,
    steer: PrimaryMoveControl,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let Some(mut row) = tx.tables().moves().get(&id).map(|row| PrimaryMoveRow::clone(row)) else {
        return Err(Rejection::NotFound { what: "move".to_owned(), name: id.to_string() });
    };
    let outcome = match steer {
        PrimaryMoveControl::EndRound(round) if round != row.round || row.end.is_some() => {
            return Ok(Reply::Unchanged { revision: id });
        }
        PrimaryMoveControl::EndRound(_) => {
            require_coordinator(tx)?;
            row.end = Some(reason.clone());
            reason!(round_over)
        }
        PrimaryMoveControl::Abort => {
            (row.end, row.closes) = (Some(reason!(aborted_by, by = tx.principal)), false);
            reason!(move_aborted)
        }
        PrimaryMoveControl::Skip(name) => {
            if !tx.tables().services().contains_key(&name) {
                return Err(Rejection::NotFound {
                    what: "service".to_owned(),
                    name: name.to_string(),
                });
            }
            row.skipped.insert(name.clone());
            reason!(move_skips, service = name)
        }
    };
    tx.audit("move.steered", &row.wish.area.to_string(), &reason, reason!(of_move, id, outcome));
    tx.set_move(&id, Some(row));
    Ok(Reply::Done { revision: tx.revision })
}

/// Deletes all moves when a new cluster incarnation begins. A move found in a backup is outdated
/// and must not resume after the restore.
pub(super) fn clear_after_restore(tx: &mut Transaction<'_>) {
    for id in tx.tables().moves().keys().copied().collect::<Vec<_>>() {
        tx.set_move(&id, None);
    }
}
