//! The `lease` workload, in which holders take turns and record each time that they believe they
//! hold the lease. A holder reads the clock before and after it queries the client library, so a
//! pause only widens that interval and causes no false positive. An overlap that falls between two
//! samples is not detected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_checkers::Op;
use regent_core::id::ElectionName;
use regent_rpc::client::{CampaignOptions, Client, Lease, Session, SessionOptions};

use crate::crew::Running;
use crate::journal::{Journal, Process, epoch, op};
use crate::resource::Writer;

const SAMPLE: Duration = Duration::from_millis(5);
/// A holder writes to the resource at each so many samples.
const SAMPLES_PER_WRITE: u32 = 10;
const WAIT: Duration = Duration::from_secs(2);
const AGAIN: Duration = Duration::from_millis(50);

/// One holder.
pub struct Holder {
    /// Its nodes.
    pub client: Client,
    /// Its sessions.
    pub options: SessionOptions,
    /// What it holds.
    pub election: ElectionName,
    /// Its name in the history.
    pub path: String,
    /// It resigns after about this long.
    pub tenure: Duration,
    /// The holder that finds this set clears it, and stops renewing without a word to the nodes.
    pub vanish: Arc<AtomicBool>,
    /// What it writes to.
    pub resource: Option<Writer>,
}

impl Holder {
    /// Campaigns, holds and resigns, until the run is over.
    pub async fn run(mut self, journal: Journal, running: Running) {
        let process = journal.process();
        while running.after(AGAIN).await {
            let Ok(session) = Session::open(&self.client, self.options.clone()).await else {
                continue;
            };
            while session.over().is_none() && running.after(AGAIN).await {
                let wait = CampaignOptions { wait: Some(WAIT), ..CampaignOptions::default() };
                let Ok(lease) = session.campaign(&self.election, self.path.as_bytes(), wait).await
                else {
                    continue;
                };
                self.hold((&session, &lease), &journal, &process, &running).await;
                if session.over().is_none() {
                    // A lease that the nodes do not free lapses.
                    drop(lease.resign().await);
                }
            }
            if !running.goes_on() {
                drop(session.close().await);
            }
        }
    }

    async fn hold(
        &mut self,
        (session, lease): (&Session, &Lease),
        journal: &Journal,
        process: &Process,
        running: &Running,
    ) {
        let (clock, under) = (journal.clock(), epoch(lease.epoch()));
        let held = Op {
            value: true.into(),
            epoch: Some(under),
            path: self.path.clone(),
            ..op("held", self.election.as_str())
        };
        let end_ns = clock.now_ns() + nanos(self.tenure.mul_f64(rand::random_range(0.5..1.5)));
        let mut last_yes_ns = None;
        for sample in 0_u32.. {
            let began_ns = clock.now_ns();
            if !running.goes_on() || began_ns > end_ns && lease.is_held() {
                return;
            }
            if self.vanish.swap(false, Ordering::Relaxed) {
                return session.abandon();
            }
            if !lease.is_held() {
                break;
            }
            process.saw(began_ns, held.clone());
            last_yes_ns = Some(began_ns);
            if let Some(resource) =
                self.resource.as_mut().filter(|_| sample % SAMPLES_PER_WRITE == 0)
            {
                resource.write(self.election.as_str(), under).await;
            }
            tokio::time::sleep(SAMPLE).await;
        }
        // C1: an act that began at the last yes may take the whole fence budget. A tenth of it is left
        // for the rates of the clocks.
        let acts_until_ns =
            last_yes_ns.map_or(0, |at| at + nanos(self.options.fence_budget) * 9 / 10);
        while let now_ns = clock.now_ns()
            && now_ns < acts_until_ns
        {
            process.saw_within(now_ns, now_ns, held.clone());
            tokio::time::sleep(SAMPLE).await;
        }
        if let Some(resource) = &mut self.resource {
            resource.write_late(self.election.as_str(), under).await;
        }
    }
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}
