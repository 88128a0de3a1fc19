//! What the agent's loop knows, grouped by what changes it.

use std::collections::BTreeMap;
use std::time::Instant;

use regent_core::agent::{Hold, LogView, Naming, Right, Step};
use regent_core::id::{Nonce, RenewalNumber, Revision};
use regent_core::role::WorkKind;
use regent_core::time::Reading;
use regent_engine::DeclaredSettings;
use regent_rpc::client::{AgentSender, SessionLease};
use regent_rpc::convert::agent::{Ask, Instruction};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;

use crate::beat::Beat;
use crate::refusals::Refusals;
use crate::report::Report;

/// What this start of the agent reports of itself. It never changes.
pub(crate) struct Identity {
    /// The address at which routers ask for this instance's role.
    pub check: String,
    pub fence_budget_ms: u64,
    pub nonce: Nonce,
}

/// What the coordinators sent last.
#[derive(Default)]
pub(crate) struct Cluster {
    pub view: LogView,
    pub session: Option<SessionLease>,
    pub lease_revision: Revision,
    pub instruction: Option<Box<Instruction>>,
    /// An instruction that the notebook could not store yet. The agent obeys it when it is stored.
    pub unnoted: Option<Box<Instruction>>,
    pub sender: Option<AgentSender>,
}

/// The lease, as agent and fencer hold it.
pub(crate) struct Lease {
    pub right: Right,
    pub naming: Naming,
    pub hold: Hold,
    /// No renewal is sent, because the disk stalls.
    pub rests: bool,
    /// The number of the last deadline that the agent gave to the fencer.
    pub arms: u64,
    pub armed_until: Option<Reading>,
    /// When the agent last asked the fencer to give up its deadline for a pause.
    pub disarmed: Option<(Instant, Revision)>,
    /// The renewal that was acknowledged last when the database ended by itself.
    pub crashed_at: Option<RenewalNumber>,
}

impl Lease {
    /// No lease yet. The fencer has seen `arms` deadlines.
    pub fn new(arms: u64) -> Self {
        Self {
            right: Right::default(),
            naming: Naming::Never,
            rests: false,
            hold: Hold::new(RenewalNumber(arms)),
            arms,
            armed_until: None,
            disarmed: None,
            crashed_at: None,
        }
    }
}

/// The step that runs, and how earlier ones ended.
pub(crate) struct Work {
    pub busy: Option<(Step, JoinHandle<()>)>,
    /// The agent looks at the files on disk. It begins no step before that is done.
    pub inspects: bool,
    /// The last step is a promotion that has not succeeded so far.
    pub may_be_promoted: bool,
    /// Failures in a row of the step that is tried.
    pub failures: u32,
    /// The coordinators know where the WAL ends, if there is any.
    pub said_end: bool,
    /// Starts that PostgreSQL refused in a row.
    pub refused: Refusals,
    pub not_before: Option<Instant>,
    /// The work that was asked for when the step began.
    pub order: Option<(Revision, WorkKind)>,
    /// The fencer is gone, so the agent ends.
    pub is_over: bool,
}

impl Default for Work {
    fn default() -> Self {
        Self {
            busy: None,
            inspects: false,
            may_be_promoted: false,
            failures: 0,
            said_end: true,
            refused: Refusals::default(),
            not_before: None,
            order: None,
            is_over: false,
        }
    }
}

/// What the agent sent to the coordinators, and what it still waits for.
pub(crate) struct Outbox {
    pub beat: Beat,
    /// The database was looked at since the last turn.
    pub has_looked: bool,
    pub asked: BTreeMap<&'static str, (Ask, Instant)>,
    pub asks: u64,
    pub reported: Option<Instant>,
    /// When something last happened that could not wait for the next report.
    pub eventful: Instant,
    /// Since when `status.json` has an old position.
    pub unwritten: Option<Instant>,
    /// Why the agent was last detached; the log names each reason once.
    pub last_said: String,
}

impl Outbox {
    pub fn new(beat: Beat) -> Self {
        let (asked, last_said) = (BTreeMap::new(), String::new());
        Self {
            beat,
            has_looked: false,
            asked,
            asks: 0,
            reported: None,
            eventful: Instant::now(),
            unwritten: None,
            last_said,
        }
    }
}

/// Requests to the tasks that run beside the loop, and the way on which they report.
pub(crate) struct Tasks {
    /// Asks for a look at the database now.
    pub look: std::sync::Arc<Notify>,
    /// Asks for a commit now, under this set.
    pub canary: watch::Sender<Option<Revision>>,
    /// Asks for a checkpoint, for this switchover.
    pub prepare: watch::Sender<Option<Revision>>,
    /// The slots that a change of roles will need.
    pub slots: watch::Sender<Option<crate::slots::Wanted>>,
    /// The settings that the service declares.
    pub settings: watch::Sender<Option<DeclaredSettings>>,
    /// What the checks of the application need to know.
    pub health: watch::Sender<Option<crate::health::Wanted>>,
    pub reports: mpsc::UnboundedSender<Report>,
}
