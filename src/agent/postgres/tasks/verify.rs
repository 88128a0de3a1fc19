//! Runs the data verifications that the coordinators request, in a background task.
//!
//! The keys of rows that differ stay in this process until a coordinator requests them for an
//! operator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::id::{Revision, ServiceName};
use regent_core::verify::{VerifyInstruction, VerifyProgress, VerifyReport};
use regent_engine::{ComparisonOutcome, DataVerifier, VerifyTargets};
use regent_rpc::convert::verify::DifferingRowKeys;
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;

/// Minimum and maximum interval between progress reports. Each report is a Raft log entry, so they
/// become rarer during a long run.
const PROGRESS_INTERVAL_RANGE: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(15)];

/// A verification request, with the servers to compare or the reason why there are none.
pub(crate) type VerificationJob = (VerifyInstruction, Result<VerifyTargets, String>);

/// The main loop's handle to the verification worker.
#[derive(Default)]
pub(crate) struct Verifications {
    pub job: watch::Sender<Option<VerificationJob>>,
    /// The keys of the differing rows from the latest verification of the service, and of its
    /// active-active pair.
    keys: Arc<Mutex<BTreeMap<ServiceName, (Revision, DifferingRowKeys)>>>,
}

impl Verifications {
    pub fn keys(&self, id: Revision) -> DifferingRowKeys {
        let all = self.keys.lock();
        all.values().find(|(of, _)| *of == id).map(|(_, keys)| keys.clone()).unwrap_or_default()
    }

    /// Returns the worker's future. The worker aborts a comparison, and closes its sessions, as
    /// soon as the request is withdrawn or replaced.
    pub fn worker(
        &self,
        engine: Arc<dyn DataVerifier>,
        reports: mpsc::UnboundedSender<TaskReport>,
    ) -> impl Future<Output = ()> + use<> {
        let (mut jobs, all_keys) = (self.job.subscribe(), Arc::clone(&self.keys));
        async move {
            loop {
                let job = jobs.borrow_and_update().clone();
                let id = |job: &Option<VerificationJob>| job.as_ref().map(|(order, _)| order.id);
                let work = async {
                    if let Some((order, against)) = &job {
                        let tell = |progress| {
                            let report = VerifyReport {
                                id: order.id,
                                subject: order.subject.clone(),
                                progress,
                            };
                            let _ = reports.send(TaskReport::Verified(Box::new(report)));
                        };
                        tell(match run(&*engine, order, against, &tell).await {
                            Ok(ComparisonOutcome { findings, keys }) => {
                                all_keys.lock().insert(order.subject.clone(), (order.id, keys));
                                VerifyProgress::Done(findings)
                            }
                            Err(why) => VerifyProgress::Failed(why),
                        });
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = work => {}
                    is_gone = async { jobs.wait_for(|now| id(now) != id(&job)).await.is_err() } => {
                        if is_gone {
                            return;
                        }
                    }
                }
            }
        }
    }
}

async fn run(
    engine: &dyn DataVerifier,
    order: &VerifyInstruction,
    against: &Result<VerifyTargets, String>,
    tell: &(dyn Fn(VerifyProgress) + Sync),
) -> Result<ComparisonOutcome, String> {
    let (id, begun) = (order.id, Instant::now());
    tracing::info!(%id, subject = %order.subject, "starting a data verification");
    let last_reported_at = Mutex::new(begun);
    let progress = |text: String| {
        let mut last_reported_at = last_reported_at.lock();
        if last_reported_at.elapsed()
            >= (begun.elapsed() / 20).clamp(PROGRESS_INTERVAL_RANGE[0], PROGRESS_INTERVAL_RANGE[1])
        {
            *last_reported_at = Instant::now();
            tell(VerifyProgress::Progress(text));
        }
    };
    let verified = engine.verify(against.as_ref()?, order.effort, &progress).await;
    let verified = verified
        .map_err(|error| format!("cannot read from the primary: {}", error.server_message()))?;
    for it in &verified.findings.differences {
        tracing::warn!(
            %id,
            at = it.at,
            object = it.object,
            detail = it.detail,
            "the verification found a difference in the data"
        );
    }
    Ok(verified)
}
