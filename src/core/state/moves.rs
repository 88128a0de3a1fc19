//! Moves: evacuations of an area, and failbacks to it (docs/adr/0021).
//!
//! No safety rests on this table: each step is an ordinary operation with its own proofs. A row holds no
//! list of what is left. A service is done when its primary is outside the area, whatever moved it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::State;
use super::describe::{check_reason, check_text};
use super::journal::Draft;
use super::role::{by_cluster, plan};
use crate::id::{Epoch, InstanceName, Locality, Revision, ServiceName};
use crate::limits::{MAX_MOVES, MAX_NAME_BYTES, MAX_PARALLEL, MAX_TEXT_BYTES};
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
    pub fn holds(&self, at: &Locality) -> bool {
        let is = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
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
pub struct Wish {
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
pub fn mark(area: &Area) -> String {
    format!("evacuation of {area}: ")
}

impl Wish {
    /// The reason of each of its operations.
    pub fn marked_reason(&self) -> String {
        match self.kind {
            MoveKind::Failback => format!("failback to {}: {}", self.area, self.reason),
            MoveKind::Planned | MoveKind::Forced => mark(&self.area) + &self.reason,
        }
    }

    /// Checks it against the places of all instances.
    ///
    /// # Errors
    /// The field, what is wrong with it, and the fix.
    pub fn check<'a>(&self, places: impl Iterator<Item = &'a Locality>) -> Result<(), Rejection> {
        let Self { area, to_region, parallel, .. } = self;
        for (field, text) in [("region", &area.region), ("zone", &area.zone), ("to", to_region)] {
            check_text(field, text, MAX_NAME_BYTES)?;
        }
        check_text("reason", &self.marked_reason(), MAX_TEXT_BYTES)?;
        let invalid = |field: &str, problem, fix| {
            Err(Rejection::Invalid { field: field.to_owned(), problem, fix })
        };
        if !(1..=MAX_PARALLEL).contains(parallel) {
            return invalid(
                "parallel",
                reason!(value_is, value = parallel),
                reason!(fix_one_to, most = MAX_PARALLEL),
            );
        }
        let places: Vec<_> = places.collect();
        let zones: BTreeSet<_> =
            places.iter().map(|at| format!("{}/{}", at.region, at.zone)).collect();
        let fix =
            reason!(there_are, found = zones.into_iter().take(ZONES_NAMED).collect::<Vec<_>>());
        if *area == Area::default() || !places.iter().any(|at| area.holds(at)) {
            return invalid("area", reason!(area_empty, area), fix);
        }
        if !to_region.is_empty()
            && !places.iter().any(|at| at.region == *to_region && !area.holds(at))
        {
            return invalid("to", reason!(no_destination, area, to_region), fix);
        }
        Ok(())
    }
}

/// A refusal names at most so many zones.
const ZONES_NAMED: usize = 24;

/// One evacuation or failback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Move {
    /// What was asked for last.
    #[n(0)]
    pub wish: Wish,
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
pub enum Steer {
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

impl State {
    /// Whether an evacuation has closed this place.
    pub fn is_closed(&self, place: &Locality) -> bool {
        self.moves().values().any(|row| row.closes && row.wish.area.holds(place))
    }
}

/// The same wish again begins another round of its move. A failback opens the area, and a forced evacuation
/// ends what runs there.
pub(super) fn begin(draft: &mut Draft<'_>, wish: Wish) -> Result<Reply, Rejection> {
    let rows = draft.rows();
    wish.check(
        rows.services().values().flat_map(|row| &row.spec.instances).map(|one| &one.locality),
    )?;
    let (closes, round) = (wish.kind != MoveKind::Failback, draft.revision);
    let is_live = |row: &Move| row.closes || row.end.is_none();
    let (mut same, mut ended) = (None, Vec::new());
    for (id, row) in
        rows.moves().iter().filter(|(_, row)| is_live(row) && row.wish.area.overlaps(&wish.area))
    {
        let is_here = row.wish.area == wish.area;
        if is_here && row.closes == closes {
            same = Some((*id, Move::clone(row)));
        } else if is_here || wish.kind == MoveKind::Forced && row.end.is_none() {
            let end = Some(reason!(ended_by_move, revision = round));
            ended.push((*id, Move { end, closes: row.closes && !is_here, ..Move::clone(row) }));
        } else if row.end.is_none() {
            let by = reason!(move_under_way, id, area = row.wish.area);
            return Err(Rejection::InUse {
                what: "area".to_owned(),
                name: wish.area.to_string(),
                by,
            });
        }
    }
    let runs_so = |row: &Move| {
        row.end.is_none() && (row.wish.kind, &row.wish.to_region) == (wish.kind, &wish.to_region)
    };
    if let Some((id, _)) = same.as_ref().filter(|(_, row)| runs_so(row)) {
        return Ok(Reply::Unchanged { revision: *id });
    }
    if same.is_none() && rows.moves().len() >= MAX_MOVES {
        let oldest = rows.moves().iter().find(|(_, row)| !is_live(row)).map(|(id, _)| *id);
        let full = || Rejection::Quota { what: reason!(limit_moves), limit: MAX_MOVES as u64 };
        draft.set_move(&oldest.ok_or_else(full)?, None);
    }
    for (id, row) in ended {
        draft.set_move(&id, Some(row));
    }
    let (id, skipped) = same.map_or((round, BTreeSet::new()), |(id, row)| (id, row.skipped));
    let outcome = reason!(move_begun, id, state = if closes { "closed" } else { "open" });
    draft.note("move.begun", &wish.area.to_string(), wish.marked_reason(), &outcome);
    let (by, at, begun) = (draft.by.to_string(), draft.at, BTreeMap::new());
    draft.set_move(&id, Some(Move { wish, by, at, round, begun, skipped, end: None, closes }));
    Ok(Reply::Done { revision: id })
}

/// A step that was on its way while its move was given up is refused here.
pub(super) fn step(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    round: Revision,
    (to, seen): (InstanceName, Epoch),
    forced: bool,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let is_due = |row: &Move| {
        (row.round, &row.end) == (round, &None)
            && !row.begun.contains_key(name)
            && !row.skipped.contains(name)
            && (!forced || row.wish.kind == MoveKind::Forced)
    };
    let Some((id, row)) = draft.rows().moves().iter().find(|(_, row)| is_due(row)) else {
        return Err(Rejection::RoleRule {
            rule: RoleRule::WrongPhase,
            why: reason!(no_move_for_service, service = name),
        });
    };
    let (id, mut row, to) = (*id, Move::clone(row), Some(to));
    let kind = match forced {
        true => FenceKind::Failover { verdict: "operator".to_owned(), to },
        false => FenceKind::Switchover { to },
    };
    let reply = plan::open_for(draft, &row.by, name, kind, seen, row.wish.marked_reason().into())?;
    row.begun.insert(name.clone(), draft.revision);
    draft.set_move(&id, Some(row));
    Ok(reply)
}

pub(super) fn steer(
    draft: &mut Draft<'_>,
    id: Revision,
    steer: Steer,
    reason: Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", &reason, MAX_TEXT_BYTES)?;
    let Some(mut row) = draft.rows().moves().get(&id).map(|row| Move::clone(row)) else {
        return Err(Rejection::NotFound { what: "move".to_owned(), name: id.to_string() });
    };
    let outcome = match steer {
        Steer::EndRound(round) if round != row.round || row.end.is_some() => {
            return Ok(Reply::Unchanged { revision: id });
        }
        Steer::EndRound(_) => {
            by_cluster(draft)?;
            row.end = Some(reason.clone());
            reason!(round_over)
        }
        Steer::Abort => {
            (row.end, row.closes) = (Some(reason!(aborted_by, by = draft.by)), false);
            reason!(move_aborted)
        }
        Steer::Skip(name) => {
            if !draft.rows().services().contains_key(&name) {
                return Err(Rejection::NotFound {
                    what: "service".to_owned(),
                    name: name.to_string(),
                });
            }
            row.skipped.insert(name.clone());
            reason!(move_skips, service = name)
        }
    };
    draft.note("move.steered", &row.wish.area.to_string(), &reason, reason!(of_move, id, outcome));
    draft.set_move(&id, Some(row));
    Ok(Reply::Done { revision: draft.revision })
}

/// A move in a backup says nothing about today, and must not go on after a restore.
pub(super) fn begin_anew(draft: &mut Draft<'_>) {
    for id in draft.rows().moves().keys().copied().collect::<Vec<_>>() {
        draft.set_move(&id, None);
    }
}
