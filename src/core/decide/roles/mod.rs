//! What the leader does about the roles of services: first grants, failovers, switchovers, sync
//! sets. `decide(view) -> Decision`, by state and hot facts.
//!
//! Every command it proposes is judged again by `apply` from the log alone: what is decided here by
//! facts is only *when* to try (S6 and S7 do not rest on it). What it keeps between looks is manners:
//! not to propose the same thing at each tick, and how long something has lasted. The one exception is the
//! time of a hold (K6, K8), which `apply` cannot judge: see `out.rs`, `witnesses.rs` and `former.rs`.
//!
//! ```text
//! no holder ── all reported ──> GrantFirst
//!           └─ the former primary is not among them ──> FenceFormer ──> OutwaitFormer ──> as under any fence
//!           └─ it follows an outside primary ── a takeover has begun ──> TakeOver
//! holder, no fence ── verdict, candidates, policy ──> OpenFence(failover)
//!                  └─ the same during a freeze, or if the policy asks ──> HoldBack, AskFirst
//!                  └─ the same if the primary still runs, and the loss is above the bound ──> AskFirst
//!                  └─ streams ───────> ChangeSet
//!                  └─ commits skip the sync set, or no longer do ──> RecordProtection
//!                  └─ only another region is left ──> PlanFailover ──> AskPeople
//! announced ── the primary has checkpointed ──> OpenFence(switchover); or CloseFence
//!           └─ the policy awaits routers ──> CloseRoutes ── they have left, or time is up ──> the same
//! fence open ── receipts ──> Cut, Fetch, AskPeople, LapseHold, BeginHook, GrantRole; or CloseFence, TakeOver
//! granted ── promoted, standbys back ──> AdvanceOperation
//! the archive has a timeline that a grant could use ──> SkipTimeline
//! a cutover is open ── an agent is lost ──> GiveUp, or Grant after the swap
//! work is open, or a stream has a former name ── the stop check ──> Permit ── done ──> Advance
//! the primary's host shuts down ──> PlanSwitchover
//! ```

mod abroad;
mod ask;
mod call;
mod calm;
mod candidates;
mod close;
mod cutover;
mod fence;
mod fetch;
mod first;
mod flaps;
mod former;
mod frozen;
mod futile;
mod impaired;
mod last_copy;
mod leave;
mod out;
mod outside;
mod plan;
mod promotion;
mod queue;
mod rehearsal;
mod relays;
mod routers;
mod rpo;
mod running;
mod sets;
mod staged;
mod standbys;
mod subject;
#[cfg(test)]
mod tests;
mod timelines;
mod upkeep;
pub mod verdict;
mod watch;
mod witnesses;
mod zone;

pub use candidates::{expected, in_region};
pub(super) use candidates::{heir, is_in_scope};
pub use queue::Touched;
pub(super) use rehearsal::{Rehearsal, flap_control};

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::Decision;
pub use super::view::View;
use crate::command::Command;
use crate::id::{Revision, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::role::observe::{Run, Sight};
use crate::spec::{Engine, ServiceSpec, TopologyKind};
use crate::state::role::row::ServiceRole;
use crate::time::{Micros, Reading};

/// Stands between a verdict and its obstacle in a line of the report. `doctor` shows only the obstacle.
pub(super) const NO_FAILOVER: &str = "no failover: ";

/// A command that was proposed and has not changed the row is proposed again after this long.
const PROPOSE_AGAIN: Micros = Micros::from_ms(500);
/// A leader looks at facts only after it has collected them for this long: relays repeat theirs at
/// once, an agent reports when it attaches, and one whose node went with the old leader has had the whole
/// election to come back. Silence means something by then; and it is never enough by itself, another
/// instance has to miss the primary as well.
pub const FACTS_AFTER: Micros = Micros::from_ms(300);

/// The leader's memory between looks. A new leader begins without it, and only waits longer.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    term: Option<u64>,
    since: Reading,
    services: BTreeMap<ServiceName, Box<Memory>>,
    queue: queue::Queue,
    /// The timeout of this node's fence hook in milliseconds; `None`: it has none.
    hook_ms: Option<u64>,
}

/// What is remembered of one service.
#[derive(Clone, Debug, Default)]
struct Memory {
    /// The service needs no look until this is over.
    rest: Option<calm::Rest>,
    /// Its place in the queue of looks.
    due_us: u64,
    /// It does not rest, and nothing suggests that it needs a role change.
    only_waits: bool,
    /// When its agents were last called.
    called: Option<Reading>,
    /// The row's revision and instant of the last proposal.
    proposed: Option<(Revision, Reading)>,
    /// The same for upkeep, whose pace must not delay a fence.
    proposed_work: Option<(Revision, Reading)>,
    /// Since when the row has been as it is.
    row: Option<(Revision, Reading)>,
    /// The shape of the last thing said, so that it is said once.
    said: String,
    /// Members that do not stream, and since when.
    absent: BTreeMap<crate::id::InstanceName, Reading>,
    /// When this leader first saw the fence that is open.
    fence: Option<(Revision, Reading)>,
    /// When this leader first saw its standbys told to detach: at once, or after a resignation.
    cut: Option<(Revision, Reading)>,
    /// The fetch of that fence.
    fetch: Option<fetch::Progress>,
    /// The newest grant, until its promotion is recorded.
    attempt: Option<promotion::Attempt>,
    /// Since when the primary is said to be stopped in order.
    stopped: Option<Reading>,
    /// Since when the primary is on its way up or down, and serves no client.
    between: Option<Reading>,
    /// What the last look found of the primary.
    found: Option<verdict::Verdict>,
    /// The last line named an alarm or a wait. `explain` shows that line until another one replaces it.
    is_waiting: bool,
    /// The last line said that no action is pending, and named these standbys as missing.
    idle: Option<Vec<String>>,
    /// Since when no standby reaches it.
    isolated: Option<Reading>,
    /// Whether another primary would have the standbys that this one lacks.
    outlook: futile::Outlook,
    /// Standbys that run and do not stream, and since when.
    broken: BTreeMap<crate::id::InstanceName, Reading>,
    /// Where the primary's WAL ended, for the ages of other regions.
    heads: rpo::Heads,
    /// Since when a failover is called for, and none could be begun.
    stuck: Option<Reading>,
    /// When this leader first saw the promotion whose repair goes on.
    repair: Option<(Revision, Reading)>,
    /// When this leader first saw the switchover that is announced.
    plan: Option<(Revision, Reading)>,
    /// Where the primary's WAL ended in the last second of that switchover.
    chases: close::Chases,
    /// Since when one of them is not heard.
    unheard: Option<Reading>,
    /// When this leader first saw its routes closed.
    drain: Option<(Revision, Reading)>,
    /// When this leader first saw the takeover from an outside primary.
    takeover: Option<(Revision, Reading)>,
    /// The receipts of a fence without a holder.
    detached: Option<former::Detached>,
    /// The incarnation in which an instance accepted writes before the first grant, and that instance.
    writer: Option<(u64, crate::id::InstanceName)>,
    upkeep: upkeep::Memory,
    /// The faults of relays.
    relays: relays::Memory,
    /// When this leader first saw the last renewal of the primary.
    renewal: Option<(crate::command::Lapsed, Reading)>,
    /// Where the WAL of each witness of a hold ends, and since when this leader knows that.
    ends: witnesses::Ends,
    /// When it first saw the newest call of the fence hook running, or ended.
    call: Option<((Revision, bool), Reading)>,
    /// Since when the candidate of the open approval request is unavailable.
    candidate_away: Option<Reading>,
    /// Since when the primary is well again, after a failover was denied during a freeze.
    well: Option<Reading>,
    /// When this leader first saw the present stage of the open cutover.
    cutover: Option<((Revision, crate::cutover::Stage), Reading)>,
}

/// One service at one look.
struct Look<'a> {
    view: &'a View<'a>,
    name: &'a ServiceName,
    spec: &'a ServiceSpec,
    role: &'a ServiceRole,
    /// Whether this leader has collected facts for long enough to read silence.
    has_facts: bool,
    /// What is silent anywhere, counted when it is asked for.
    dark: &'a OnceCell<zone::Dark>,
    memory: &'a mut Memory,
    hook_ms: Option<u64>,
}

/// What a look comes to.
enum Action {
    /// Propose this.
    Do(Command, String),
    /// Nothing, and why.
    Wait(String),
    /// Nothing, as it should be.
    Fine,
}

impl Roles {
    /// The decider of a node whose fence hook has this timeout; `None`: it has no such hook.
    pub fn with_hook(timeout_ms: Option<u64>) -> Self {
        Self { hook_ms: timeout_ms, ..Self::default() }
    }

    /// What to propose now, at most one command per service. It reads the rows of each service.
    pub fn decide(&mut self, view: &View<'_>) -> Decision {
        self.decide_after(view, Touched::All)
    }

    /// The same, for a caller that knows which rows have changed since its last call. It reads only those
    /// services, and those with news or at the end of their rest.
    pub fn decide_after(&mut self, view: &View<'_>, touched: Touched) -> Decision {
        let mut decision = Decision::default();
        let is_new = self.term != view.term;
        if is_new {
            *self = Self { term: view.term, since: view.now, ..Self::with_hook(self.hook_ms) };
        }
        if view.term.is_none() {
            return decision;
        }
        let dark = OnceCell::new();
        for name in self.due(view, if is_new { Touched::All } else { touched }) {
            let mut memory = self.take_out(&name);
            let rows = view.state.services().get(&name).zip(view.state.roles().get(&name));
            let Some((service, role)) = rows else { continue };
            let (spec, seen) = (&service.spec, calm::Seen::now(view, &name, service, role));
            let is_led =
                service.quarantine.is_none() && spec.topology == TopologyKind::ActivePassive;
            if is_led && !memory.rests(seen, view.now) {
                let has_facts = self.has_facts(view, spec, role);
                let (name, dark, hook_ms) = (&name, &dark, self.hook_ms);
                let memory = &mut *memory;
                Look { view, name, spec, role, has_facts, dark, memory, hook_ms }.take(
                    seen,
                    self.queue.is_crowded(),
                    &mut decision,
                );
            }
            self.put_back(name, memory, is_led.then_some(view.now));
        }
        decision
    }

    /// Whether this leader may read silence. It need not wait [`FACTS_AFTER`] for the agent of a primary that
    /// each standby has given up: only for the time that any agent gets to reconnect.
    fn has_facts(&self, view: &View<'_>, spec: &ServiceSpec, role: &ServiceRole) -> bool {
        let is_given_up = |sight: &Sight| {
            let is_long = sight.answered_ms.is_some_and(|ms| ms >= verdict::SIGHT_SILENT_MS);
            sight.refused || sight.has_failed() && is_long
        };
        let is_missed = |holder| {
            verdict::all_others(spec, &spec.name, holder, view.facts, view.now, is_given_up)
        };
        // A restart in place looks the same to the standbys.
        let is_meant = || view.state.upkeep().get(&spec.name).is_some_and(|it| it.permit.is_some());
        let led = view.now.since(self.since);
        !matches!(view.skew, SkewVerdict::Differs { .. })
            && (led >= FACTS_AFTER
                || led >= verdict::LOST_AFTER
                    && role.holder.as_ref().is_some_and(is_missed)
                    && !is_meant())
    }
}

impl Look<'_> {
    fn take(mut self, seen: calm::Seen, is_crowded: bool, decision: &mut Decision) {
        let now = self.view.now;
        if self.memory.row.is_none_or(|(revision, _)| revision != self.role.changed) {
            self.memory.row = Some((self.role.changed, now));
        }
        let verdict = self.verdict();
        let verdict = self.with_way_back(verdict);
        let has_doubt = self.has_doubt(is_crowded);
        self.memory.rest = self.rest(&verdict, seen).filter(|_| !has_doubt);
        self.memory.only_waits =
            self.memory.rest.is_none() && !has_doubt && !matches!(verdict, Action::Do(..));
        if has_doubt && self.calls() {
            decision.calls.push(self.name.clone());
        }
        if has_doubt && self.awaits_answer(&verdict) {
            return;
        }
        let was_waiting = self.memory.is_waiting;
        if !matches!(verdict, Action::Do(..)) {
            self.memory.is_waiting = matches!(verdict, Action::Wait(_));
        }
        if self.memory.is_waiting {
            self.memory.idle = None;
        }
        let (command, text) = match verdict {
            Action::Do(command, text) => (Some(command), text),
            Action::Wait(text) => (None, text),
            Action::Fine if was_waiting || self.memory.idle.is_some() => (None, self.idle_line()),
            Action::Fine => (None, String::new()),
        };
        if let Some(command) = command {
            let last = match command {
                Command::Work(..) => &mut self.memory.proposed_work,
                _ => &mut self.memory.proposed,
            };
            if last
                .is_some_and(|(row, at)| row == self.role.changed && now.since(at) < PROPOSE_AGAIN)
            {
                return;
            }
            *last = Some((self.role.changed, now));
            (self.memory.is_waiting, self.memory.idle) = (false, None);
            decision.say(true, format!("{}: {text}", self.name));
            decision.commands.push(command);
            self.memory.said = shape(&text);
        } else if !text.is_empty() && shape(&text) != self.memory.said {
            decision.say(false, format!("{}: {text}", self.name));
            self.memory.said = shape(&text);
        }
    }

    /// The line that ends a wait; empty: the last one still holds. It must not read as "all is well"
    /// beside a dead standby.
    fn idle_line(&mut self) -> String {
        const IDLE: &str = "the leader has no action pending";
        let away: Vec<_> = self.standbys_away().into_iter().map(str::to_owned).collect();
        let line = match &away[..] {
            _ if self.memory.idle.as_ref() == Some(&away) => String::new(),
            [] => IDLE.to_owned(),
            [one] => format!("standby {one} is not reporting or not streaming; {IDLE}"),
            all => {
                format!("standbys {} are not reporting or not streaming; {IDLE}", all.join(", "))
            }
        };
        self.memory.idle = Some(away);
        line
    }

    /// Notes since when things are as they are.
    fn note(&mut self) {
        let now = self.view.now;
        let fact = self.role.holder.as_ref().and_then(|name| self.view.facts.of(self.name, name));
        if fact.is_some_and(|fact| fact.observation.stopped_in_order) {
            self.memory.stopped.get_or_insert(now);
        } else {
            self.memory.stopped = None;
        }
        let fresh = fact.filter(|fact| verdict::is_fresh(fact, now));
        match fresh.map(|fact| fact.observation.run) {
            Some(Run::Primary | Run::Down) => self.memory.between = None,
            Some(_) => {
                self.memory.between.get_or_insert(now);
            }
            // A silent instance says nothing about that.
            None => {}
        }
        match (&self.role.promoted, self.memory.repair) {
            (Some(promoted), Some((of, _))) if promoted.revision == of => {}
            (promoted, _) => {
                self.memory.repair = promoted.map(|promoted| (promoted.revision, now));
            }
        }
    }

    fn verdict(&mut self) -> Action {
        self.note();
        self.memory.found = None;
        self.note_renewal();
        self.note_ends();
        self.note_attempt();
        if let Some(action) = self.skip_timeline().or_else(|| self.cutover()) {
            return action;
        }
        if let Some(over) = self.hook_is_overdue() {
            return over;
        }
        if self.role.fence.is_some() {
            self.memory.stuck = None;
            self.memory.absent.clear();
            return self.await_former().unwrap_or_else(|| self.fence());
        }
        self.memory.fence = None;
        if let Some(over) = self.plan_is_over() {
            return over;
        }
        if self.role.holder.is_none() || self.is_of_another_life() {
            return self.outside().unwrap_or_else(|| self.first());
        }
        if let Some(action) = self.record_protection() {
            return action;
        }
        let steps: [fn(&mut Self) -> Action; 7] = [
            |look| look.watch(),
            |look| look.sets(),
            |look| look.hand_over(),
            |look| look.awaited_recovery(),
            |look| look.tampered(),
            |look| look.standbys(),
            |look| look.routers_to_come().map_or(Action::Fine, Action::Wait),
        ];
        let mut actions = steps.into_iter().map(|step| step(self));
        let found = actions.find(|action| !matches!(action, Action::Fine)).unwrap_or(Action::Fine);
        if !matches!(found, Action::Do(..))
            && let step @ Action::Do(..) = self.relays()
        {
            return step;
        }
        match found {
            waits @ Action::Wait(_) => match self.upkeep() {
                step @ Action::Do(..) => step,
                _ => waits,
            },
            Action::Fine => match self.upkeep() {
                Action::Fine => self.unprovable_hold(),
                action => action,
            },
            action => action,
        }
    }

    /// After a restore or a recovery the epoch is of a life that is over (G).
    fn is_of_another_life(&self) -> bool {
        self.role.epoch.incarnation != self.view.state.incarnation().counter
    }

    fn engine(&self) -> Engine {
        self.role.engine(self.spec, self.view.state.level())
    }

    /// How long the row has been as it is, for this leader.
    fn lasted(&self) -> Micros {
        self.memory.row.map_or(Micros(0), |(_, at)| self.view.now.since(at))
    }
}

/// A text without its numbers: two lines of one shape say the same thing, a little later. Digits in
/// a name stay, so that `db1` and `db2` are two.
fn shape(text: &str) -> String {
    let part_of_word = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let mut shape = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let end = match part_of_word(first) {
            true => rest.find(|c| !part_of_word(c)).unwrap_or(rest.len()),
            false => rest.find(part_of_word).unwrap_or(rest.len()),
        };
        let (word, after) = rest.split_at(end);
        shape.push_str(if first.is_ascii_digit() { "#" } else { word });
        rest = after;
    }
    shape
}
