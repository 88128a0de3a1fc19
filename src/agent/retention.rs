//! Keeps slots from filling the disk of the WAL, as [`regent_core::agent::retention`] decides.
//!
//! It is a task of its own, because a checkpoint may take long and the look at the other slots must go on.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::retention::{Retention, Watch};
use regent_core::role::condition::ConditionKind;
use regent_engine::{ChangeError, Database, SqlError};
use regent_fencer::clock::now;
use tokio::sync::{mpsc, watch};

use crate::beat::Beat;
use crate::report::Report;
use crate::slots::{Wanted, chain};

/// Between two looks at the disk.
const EVERY: Duration = Duration::from_secs(1);
/// The same while a slot fills it.
const URGENTLY: Duration = Duration::from_millis(200);
/// Bound on one statement.
const WITHIN: Duration = Duration::from_millis(1_500);
/// The checkpoint goes on after this time, and so do the looks.
const CHECKPOINT: Duration = Duration::from_secs(5);
/// A checkpoint writes some small files, and ends the server if it cannot.
const CHECKPOINT_NEEDS_BYTES: u64 = 1 << 20;

/// Runs until the agent ends. `runs` has a value while the server answers.
pub async fn bound(
    engine: Arc<dyn Database>,
    beat: Beat,
    runs: watch::Receiver<Option<Wanted>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let (mut watch, mut detail, mut said) = (Watch::default(), None, String::new());
    while !reports.is_closed() {
        match watch.is_urgent() {
            true => tokio::time::sleep(URGENTLY).await,
            false => beat.pause(EVERY).await,
        }
        if runs.borrow().is_none() {
            watch = Watch::default();
        } else {
            let failure = look(engine.as_ref(), &mut watch).await.err();
            let problem = failure.map(|it| chain("slots", &it)).unwrap_or_default();
            if problem != said && !problem.is_empty() {
                tracing::warn!(
                    problem,
                    "the check that keeps replication slots from filling the disk has failed and \
                     will be repeated; watch the free space for WAL"
                );
            }
            said = problem;
        }
        if watch.detail() != detail {
            detail = watch.detail();
            let _ = reports.send(Report::Condition(ConditionKind::SlotFillsDisk, detail.clone()));
        }
    }
}

async fn look(engine: &dyn Database, watch: &mut Watch) -> Result<(), ChangeError> {
    let (space, _) = engine.spaces().await?;
    let retention = match watch.needs_slots(space) {
        true => engine.retention(WITHIN).await?,
        false => Retention::default(),
    };
    let (mut gone, mut outcome) = (Vec::new(), Ok(()));
    for keeper in watch.look(space, &retention, now()) {
        match engine.give_up_slot(&keeper.name, WITHIN).await {
            Ok(false) => {}
            Ok(true) => gone.push(keeper),
            Err(error) => outcome = Err(error),
        }
    }
    if let Some(detail) = watch.gave_up(&gone, space, now()) {
        let slots = gone.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        tracing::warn!(
            slots,
            detail,
            "the disk is nearly full; dropped inactive replication slots to free their WAL"
        );
        // Only a checkpoint removes the WAL.
        if space.free >= CHECKPOINT_NEEDS_BYTES {
            match engine.checkpoint(CHECKPOINT).await {
                Ok(()) | Err(SqlError::TimedOut(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    outcome
}
