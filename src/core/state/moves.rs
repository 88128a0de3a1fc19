//! Moves: evacuations of an area, and failbacks to it (docs/adr/0021).
//!
//! No safety rests on this table: each step is an ordinary operation with its own proofs. A row holds no
//! list of what is left. A service is done when its primary is outside the area, whatever moved it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::ReplicatedState;
use super::describe::{check_reason_length, check_text_length};
use super::journal::Transaction;
use super::role::{announcement, require_coordinator};
use crate::id::{Epoch, InstanceName, Locality, Revision, ServiceName};
use crate::limits::{MAX_MOVES, MAX_NAME_BYTES, MAX_PARALLEL_OPERATIONS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::role::FenceKind;
use crate::time::WallMs;

/// A region, a zone, or a zone of one region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Area {
    /// Empty: any.
    #[n(0)]
    pub region: String,
    /// Empty: any.
    #[n(1)]
    pub zone: String,
}

impl Area {
    /// Whether something there is inside.
    pub fn contains(&self, at: &Locality) -> bool {
        let is = |required: &str, found: &str| required.is_empty() || required == found;
        is(&self.region, &at.region) && is(&self.zone, &at.zone)
    }

    /// Whether some place can be in both.
    pub fn overlaps(&self, other: &Self) -> bool {
        let meet = |one: &str, two: &str| one.is_empty() || two.is_empty() || one == two;
        meet(&self.region, &other.region) && meet(&self.zone, &other.zone)
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.region.as_str(), self.zone.as_str()) {
            (region, "") => write!(f, "region {region}"),
            ("", zone) => write!(f, "zone {zone}"),
            (region, zone) => write!(f, "zone {region}/{zone}"),
        }
    }
}

fields_as_text!(Area);

/// Which way the primaries go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MoveKind {
    /// Out of the area, by switchovers.
    #[n(0)]
    Planned,
    /// Out of the area, by a failover where the primary is silent.
    #[n(1)]
    Forced,
    /// Back to where an evacuation took them from, by switchovers.
    #[n(2)]
    Failback,
}

/// What an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct MoveRequest {
    /// Which way.
    #[n(0)]
    pub kind: MoveKind,
    /// The area that is left, or returned to.
    #[n(1)]
    pub area: Area,
    /// The region that an evacuation goes to; empty: the nearest instance outside.
    #[n(2)]
    pub to_region: String,
    /// How many switchovers run at the same time.
    #[n(3)]
    pub parallel: u32,
    /// Why.
    #[n(4)]
    pub reason: String,
}

/// What the reason of each operation begins with that leaves `area`. A failback finds its services by that.
pub fn evacuation_reason_prefix(area: &Area) -> String {
    format!("evacuation of {area}: ")
}

impl MoveRequest {
    /// The reason of each of its operations.
    pub fn operation_reason(&self) -> String {
        match self.kind {
            MoveKind::Failback => format!("failback to {}: {}", self.area, self.reason),
            MoveKind::Planned | MoveKind::Forced => {
                evacuation_reason_prefix(&self.area) + &self.reason
            }
        }
    }

    /// Checks it against the places of all instances.
    ///
    /// # Errors
    /// The field, what is wrong with it, and the fix.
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
        if *area == Area::default() || !places.iter().any(|at| area.contains(at)) {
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

/// A refusal names at most so many zones.
const MAX_LISTED_ZONES: usize = 24;

/// One evacuation or failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct MoveRow {
    /// What was asked for last.
    #[n(0)]
    pub wish: MoveRequest,
    /// The principal that asked. It is the requester of each operation.
    #[n(1)]
    pub by: String,
    /// When, for people.
    #[n(2)]
    pub at: WallMs,
    /// The revision that began the newest round. A round tries each service once.
    #[n(3)]
    pub round: Revision,
    /// The operations of this round.
    #[n(4)]
    pub begun: BTreeMap<ServiceName, Revision>,
    /// Services that stay where they are.
    #[n(5)]
    pub skipped: BTreeSet<ServiceName>,
    /// How the round ended; `None`: it goes on.
    #[n(6)]
    pub end: Option<Reason>,
    /// The area is closed: failovers and the leadership of the nodes avoid it.
    #[n(7)]
    pub closes: bool,
}

/// What is done to a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MoveControl {
    /// The leader has nothing more to begin in this round.
    #[n(0)]
    EndRound(#[n(0)] Revision),
    /// No further service moves, and the area is open again. Nothing moves back.
    #[n(1)]
    Abort,
    /// This service stays.
    #[n(2)]
    Skip(#[n(0)] ServiceName),
}

impl ReplicatedState {
    /// Whether an evacuation has closed this place.
    pub fn is_in_evacuated_area(&self, place: &Locality) -> bool {
        self.moves().values().any(|row| row.closes && row.wish.area.contains(place))
    }
}

/// The same wish again begins another round of its move. A failback opens the area, and a forced evacuation
/// ends what runs there.
pub(super) fn begin(tx: &mut Transaction<'_>, request: MoveRequest) -> Result<Reply, Rejection> {
    let rows = tx.tables();
    request.validate(
        rows.services().values().flat_map(|row| &row.spec.instances).map(|one| &one.locality),
    )?;
    let (closes, round) = (request.kind != MoveKind::Failback, tx.revision);
    let is_live = |row: &MoveRow| row.closes || row.end.is_none();
    let (mut same, mut ended) = (None, Vec::new());
    for (id, row) in
        rows.moves().iter().filter(|(_, row)| is_live(row) && row.wish.area.overlaps(&request.area))
    {
        let is_here = row.wish.area == request.area;
        if is_here && row.closes == closes {
            same = Some((*id, MoveRow::clone(row)));
        } else if is_here || request.kind == MoveKind::Forced && row.end.is_none() {
            let end = Some(reason!(ended_by_move, revision = round));
            ended.push((
                *id,
                MoveRow { end, closes: row.closes && !is_here, ..MoveRow::clone(row) },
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
    let runs_so = |row: &MoveRow| {
        row.end.is_none()
            && (row.wish.kind, &row.wish.to_region) == (request.kind, &request.to_region)
    };
    if let Some((id, _)) = same.as_ref().filter(|(_, row)| runs_so(row)) {
        return Ok(Reply::Unchanged { revision: *id });
    }
    if same.is_none() && rows.moves().len() >= MAX_MOVES {
        let oldest = rows.moves().iter().find(|(_, row)| !is_live(row)).map(|(id, _)| *id);
        let full = || Rejection::Quota { what: reason!(limit_moves), limit: MAX_MOVES as u64 };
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
        Some(MoveRow { wish: request, by, at, round, begun, skipped, end: None, closes }),
    );
    Ok(Reply::Done { revision: id })
}

/// A step that was on its way while its move was given up is refused here.
pub(super) fn move_service(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    round: Revision,
    (to, seen): (InstanceName, Epoch),
    forced: bool,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let is_due = |row: &MoveRow| {
        (row.round, &row.end) == (round, &None)
            && !row.begun.contains_key(name)
            && !row.skipped.contains(name)
            && (!forced || row.wish.kind == MoveKind::Forced)
    };
    let Some((id, row)) = tx.tables().moves().iter().find(|(_, row)| is_due(row)) else {
        return Err(Rejection::RoleRule {
            rule: RoleRule::WrongPhase,
            why: reason!(no_move_for_service, service = name),
        });
    };
    let (id, mut row, to) = (*id, MoveRow::clone(row), Some(to));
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
    steer: MoveControl,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", &reason, MAX_TEXT_BYTES)?;
    let Some(mut row) = tx.tables().moves().get(&id).map(|row| MoveRow::clone(row)) else {
        return Err(Rejection::NotFound { what: "move".to_owned(), name: id.to_string() });
    };
    let outcome = match steer {
        MoveControl::EndRound(round) if round != row.round || row.end.is_some() => {
            return Ok(Reply::Unchanged { revision: id });
        }
        MoveControl::EndRound(_) => {
            require_coordinator(tx)?;
            row.end = Some(reason.clone());
            reason!(round_over)
        }
        MoveControl::Abort => {
            (row.end, row.closes) = (Some(reason!(aborted_by, by = tx.principal)), false);
            reason!(move_aborted)
        }
        MoveControl::Skip(name) => {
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

/// A move in a backup says nothing about today, and must not go on after a restore.
pub(super) fn clear_after_restore(tx: &mut Transaction<'_>) {
    for id in tx.tables().moves().keys().copied().collect::<Vec<_>>() {
        tx.set_move(&id, None);
    }
}
