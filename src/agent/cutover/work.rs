//! Does this instance's part in each stage of a cutover, and tidies up after it.
//!
//! It must never report `Stop` or `Seal` as done, and never swap, unless the loop says that the instance's
//! server is stopped for this cutover.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::agent::Halt;
use regent_core::cutover::{CutoverOrder, Depth, Goal, Said, Stage, Way};
use regent_core::id::Revision;
use regent_engine::{Slots, Source, StageError, Stager};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{Outcome, Situation};
use crate::report::Report;
use crate::step_error::failed;

/// Each report of progress is an entry of the log.
const TELL_EACH: Duration = Duration::from_secs(2);
/// Between two looks at a copy that waits, and two tries of what must succeed.
const AGAIN: Duration = Duration::from_secs(1);
/// Between two looks at the disks beside a copy.
const MEASURE_EACH: Duration = Duration::from_millis(200);
/// This time allows three lost packets in a connection's handshake.
const REACH_WITHIN: Duration = Duration::from_secs(8);

/// The worker of one agent.
pub(crate) struct Worker {
    pub staging: Box<dyn Stager>,
    /// Measures the disks of the instance.
    pub disks: Arc<dyn Slots>,
    pub situation: watch::Receiver<Situation>,
    pub voice: Voice,
    /// Names the last logical upgrade whose slots and publications are gone from this instance.
    pub unpublished: PathBuf,
}

/// How the worker speaks.
pub(crate) struct Voice {
    pub outcome: Arc<Mutex<Outcome>>,
    pub reports: mpsc::UnboundedSender<Report>,
}

impl Voice {
    fn tell(&self, change: impl FnOnce(&mut Outcome)) {
        change(&mut self.outcome.lock());
        let _ = self.reports.send(Report::Cutover);
    }

    fn say(&self, order: &CutoverOrder, said: Said) {
        self.tell(|outcome| outcome.report = Some((order.id, order.stage, said)));
    }

    fn fail(&self, order: &CutoverOrder, error: StageError) {
        let mut why = match error {
            StageError::Refused(why) => why,
            other => vec![failed("")(other).why],
        };
        tracing::warn!(
            id = %order.id,
            stage = %order.stage,
            why = why.join("; "),
            "this stage of the restore or upgrade failed"
        );
        // A message of an agent is small.
        why.truncate(30);
        why.iter_mut().for_each(|line| *line = line.chars().take(500).collect());
        self.say(order, Said::Failed(why));
    }
}

/// What a piece of work is for. Work for anything else is dropped.
fn task(now: &Situation) -> Option<(Revision, Stage, bool)> {
    let order = now.order.as_ref().filter(|order| !order.is_over || order.is_due)?;
    Some((order.id, order.stage, order.is_due))
}

impl Worker {
    pub async fn run(mut self) {
        let mut newest = None;
        loop {
            let Ok(now) = self.situation.wait_for(|now| now.is_told).await.map(|now| now.clone())
            else {
                return;
            };
            let (mut changes, mine) = (self.situation.clone(), task(&now));
            let order = now.order.clone().filter(|_| mine.is_some());
            let is_new = std::mem::replace(&mut newest, mine.map(|it| it.0)) != mine.map(|it| it.0);
            let work = async {
                // A staged copy that is found during a swap is the service's data.
                if order.as_ref().is_none_or(|order| is_new && order.stage < Stage::Swap) {
                    self.tidy().await;
                }
                match &order {
                    Some(order) => {
                        let disks = Arc::clone(&self.disks);
                        tokio::select! {
                            () = self.take_part(order, &now) => {}
                            why = out_of_room(disks.as_ref(), order) => {
                                self.voice.fail(order, StageError::Refused(vec![why]));
                                std::future::pending().await
                            }
                        }
                    }
                    None => self.unpublish().await,
                }
            };
            tokio::select! {
                () = work => {}
                _ = changes.wait_for(|now| task(now) != mine) => {}
            }
        }
    }

    async fn tidy(&mut self) {
        if let Err(error) = self.staging.tidy().await {
            tracing::warn!(%error, "cannot remove the staged copy of a restore or upgrade; this \
                temporary copy of the database may still use disk space");
        }
    }

    /// Event triggers that stay would record each migration, and a slot would keep WAL.
    /// After a failover they are on another instance than the builder. Never returns.
    async fn unpublish(&mut self) {
        loop {
            let now = self.situation.borrow_and_update().clone();
            let is_left = |order: &CutoverOrder| {
                matches!(order.goal, Goal::Upgrade { way: Way::Logical, .. })
                    && order.depth != Depth::DryRun
                    && (Stage::Build..Stage::Swap).contains(&order.stage)
            };
            if now.order.as_ref().is_some_and(is_left) {
                let id = now.order.as_ref().map(|order| order.id.to_string()).unwrap_or_default();
                let mark = now.serves_as.map(|run| format!("{id} {}\n", run.as_str()));
                let done = tokio::fs::read_to_string(&self.unpublished).await.ok();
                if let Some(mark) = mark.filter(|mark| done.as_ref() != Some(mark)) {
                    match self.staging.unpublish().await {
                        Ok(()) => drop(tokio::fs::write(&self.unpublished, mark).await),
                        Err(error) => {
                            tracing::warn!(
                                %error,
                                "cannot drop the replication slots and publications that an \
                                 upgrade created; trying again"
                            );
                            tokio::time::sleep(AGAIN * 5).await;
                            continue;
                        }
                    }
                }
            }
            if self.situation.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Never returns: a copy that waits is watched.
    async fn take_part(&mut self, order: &CutoverOrder, now: &Situation) {
        if order.is_due {
            tracing::info!(
                id = %order.id,
                stage = %order.stage,
                "starting a stage of a restore or upgrade"
            );
            if order.stage == Stage::Check {
                self.voice.say(order, Said::Progress("checks".to_owned()));
            }
            match self.stage(order, now).await {
                Ok(said) => self.voice.say(order, said),
                Err(error) => self.voice.fail(order, error),
            }
        }
        loop {
            tokio::time::sleep(AGAIN).await;
            if let Err(error) = self.staging.look().await {
                self.voice.fail(order, error);
                return std::future::pending().await;
            }
        }
    }

    async fn stage(&mut self, order: &CutoverOrder, now: &Situation) -> Result<Said, StageError> {
        let Self { staging, situation, voice, .. } = self;
        let told = Mutex::new(None::<Instant>);
        let progress = |text: String| {
            let mut told = told.lock();
            // Other work follows a text without figures, and may say nothing for long.
            if told.is_none_or(|at| at.elapsed() >= TELL_EACH) || !text.contains(':') {
                *told = Some(Instant::now());
                voice.say(order, Said::Progress(text));
            }
        };
        let mut halted = async |halt| {
            if situation.wait_for(|now| now.halted == halt).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let unknown = || {
            StageError::Refused(vec![format!(
                "{} is not in the service's declaration",
                order.builder
            )])
        };
        let (mut notes, mut staged) = (Vec::new(), None);
        if matches!(order.stage, Stage::Check | Stage::Copy) {
            reach_builder(order, now).await?;
        }
        staging.note_differences(now.differences);
        match order.stage {
            Stage::Check => notes = staging.check(order, now.delayed.as_ref()).await?,
            Stage::Build if order.goal == Goal::Discard => staging.discard_kept().await?,
            Stage::Build => {
                let built = staging.build(order, now.delayed.as_ref(), &progress).await?;
                (notes, staged) = (built.0, Some(built.1));
            }
            Stage::Copy => {
                staging.copy(order, now.builder.as_ref().ok_or_else(unknown)?, &progress).await?
            }
            Stage::Ask => {}
            Stage::Ready => staging.get_ready(order, &progress).await?,
            Stage::Stop => {
                if matches!(order.goal, Goal::Upgrade { way: Way::Logical, .. }) {
                    halted(Halt::Clients).await;
                    staging.drain().await?;
                    voice.tell(|outcome| outcome.drained = order.id);
                }
                halted(Halt::Server).await;
                let built = staging.complete(order, &progress).await?;
                (notes, staged) = (built.0, Some(built.1));
            }
            Stage::Seal => {
                staging.seal(order, now.builder.as_ref().ok_or_else(unknown)?, &progress).await?;
                notes = staging.take_notes();
                halted(Halt::Server).await;
            }
            Stage::Swap => {
                halted(Halt::Server).await;
                swap(staging.as_mut(), order, voice).await;
            }
        }
        Ok(Said::Done { notes, staged })
    }
}

/// The plan of a physical upgrade names a broken link, which would otherwise show only after the trial.
async fn reach_builder(order: &CutoverOrder, now: &Situation) -> Result<(), StageError> {
    let (Goal::Upgrade { way: Way::Physical, .. }, Some(Source { host, port })) =
        (&order.goal, &now.builders_server)
    else {
        return Ok(());
    };
    let why = match timeout(REACH_WITHIN, TcpStream::connect((host.as_str(), *port))).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {REACH_WITHIN:?}"),
    };
    let builder = &order.builder;
    Err(StageError::Refused(vec![format!(
        "this standby cannot reach {builder} at {host}:{port} to clone the upgraded data ({why}); \
         fix the connection between them"
    )]))
}

/// Returns when a copy or its slots are about to fill a disk of the running instance. The plan has checked
/// the room only once, and both grow with the service's writes.
async fn out_of_room(disks: &dyn Slots, order: &CutoverOrder) -> String {
    let has_slots = matches!(order.goal, Goal::Upgrade { .. });
    let has_copy = has_slots || matches!(order.goal, Goal::Restore { .. });
    if !has_copy || !(Stage::Build..Stage::Stop).contains(&order.stage) {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(MEASURE_EACH).await;
        let Ok((wal, data)) = disks.spaces().await else { continue };
        let mut watched = std::iter::once(("data", data)).chain(has_slots.then_some(("WAL", wal)));
        if let Some((what, space)) = watched.find(|(_, space)| space.ends_copies()) {
            return format!(
                "only {} MiB are free on the {what} disk, and the running service needs that \
                 space; free some space and try again",
                space.free >> 20
            );
        }
    }
}

/// Returns only in a start of the agent that has found the new data, so that the log knows of that data
/// first.
async fn swap(staging: &mut dyn Stager, order: &CutoverOrder, voice: &Voice) {
    let mut has_failed = false;
    loop {
        match staging.swap(order).await {
            Ok(false) if !has_failed => return,
            Ok(_) => {
                voice.tell(|outcome| outcome.has_swapped = true);
                return std::future::pending().await;
            }
            Err(error) => voice.fail(order, error),
        }
        has_failed = true;
        tokio::time::sleep(AGAIN).await;
    }
}
