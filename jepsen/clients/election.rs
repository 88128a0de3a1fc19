//! The `election` workload, in which candidates campaign, proclaim values and resign while readers
//! query the current leader.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_checkers::{Kind, Op};
use regent_core::id::ElectionName;
use regent_rpc::client::{
    CallErrorKind, CampaignOptions, Client, Lease, LeaseError, Session, SessionOptions,
};
use regent_rpc::convert::common::Freshness;
use serde_json::Value;

use crate::crew::Running;
use crate::journal::{Journal, Process, epoch, op, wire_epoch};

/// The search for an order of operations takes exponential time at worst. So an election gets a new
/// name after this many operations, or this many unknown outcomes.
const OPERATIONS: u32 = 200;
const UNKNOWN: u32 = 10;
const WAIT: Duration = Duration::from_secs(2);
const PROCLAIMS: usize = 3;

/// The election that is in use. Clones share it.
#[derive(Clone, Debug)]
pub struct Elections {
    prefix: String,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug, Default)]
struct Counts {
    name: u64,
    operations: u32,
    unknown: u32,
    values: u64,
}

impl Elections {
    /// Their names begin with `prefix`.
    pub fn new(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned(), counts: Arc::default() }
    }

    /// The election for the next operation.
    fn name(&self) -> ElectionName {
        let mut counts = self.counts.lock();
        counts.operations += 1;
        if counts.operations > OPERATIONS || counts.unknown >= UNKNOWN {
            *counts = Counts { name: counts.name + 1, values: counts.values, ..Counts::default() };
        }
        ElectionName::parse(&format!("{}{}", self.prefix, counts.name))
            .expect("the prefix is a name")
    }

    fn value(&self) -> u64 {
        let mut counts = self.counts.lock();
        counts.values += 1;
        counts.values
    }

    fn failed(&self, process: &mut Process, error: &LeaseError, op: Op) {
        self.counts.lock().unknown += 1;
        match error {
            LeaseError::Call(error) => process.failed(error, op),
            // The library has sent nothing.
            LeaseError::Over { .. } => {
                process.end(Kind::Fail, Op { error: error.to_string(), ..op })
            }
            _ => process.end(Kind::Info, Op { error: error.to_string(), ..op }),
        }
    }
}

/// One candidate, with a pause of about `every` between its operations.
pub async fn campaign(
    client: Client,
    options: SessionOptions,
    elections: Elections,
    every: Duration,
    journal: Journal,
    running: Running,
) {
    let mut process = journal.process();
    while running.after(every).await {
        let Ok(session) = Session::open(&client, options.clone()).await else { continue };
        while session.over().is_none() && running.after(every).await {
            let (name, value) = (elections.name(), elections.value());
            let asked = Op { value: value.into(), ..op("campaign", name.as_str()) };
            process.invoke(&asked);
            let wait = CampaignOptions { wait: Some(WAIT), ..CampaignOptions::default() };
            match session.campaign(&name, value.to_string().as_bytes(), wait).await {
                Ok(lease) => {
                    process.end(Kind::Ok, Op { epoch: Some(epoch(lease.epoch())), ..asked });
                    if !lead(lease, &elections, &mut process, every, &running).await {
                        break;
                    }
                }
                Err(error) => {
                    elections.failed(&mut process, &error, asked);
                    break;
                }
            }
        }
        // After an unknown outcome the session may still lead, and its next campaign would report an
        // old grant. A session that the nodes do not close lapses.
        drop(session.close().await);
    }
}

/// Proclaims and resigns. Returns whether the resignation was acknowledged.
async fn lead(
    lease: Lease,
    elections: &Elections,
    process: &mut Process,
    every: Duration,
    running: &Running,
) -> bool {
    let scope = lease.election().to_string();
    let under = |f: &str| Op { epoch: Some(epoch(lease.epoch())), ..op(f, &scope) };
    for _ in 0..PROCLAIMS {
        running.after(every).await;
        let value = elections.value();
        let asked = Op { value: value.into(), ..under("proclaim") };
        process.invoke(&asked);
        match lease.proclaim(value.to_string().as_bytes()).await {
            Ok(()) => process.end(Kind::Ok, asked),
            Err(error) => elections.failed(process, &error, asked),
        }
    }
    let (asked, is_held) = (under("resign"), lease.is_held());
    process.invoke(&asked);
    let has_resigned = lease.resign().await.is_ok() && is_held;
    // The library goes on in the background, so a resignation that has failed can take effect later.
    process.end(if has_resigned { Kind::Ok } else { Kind::Info }, asked);
    has_resigned
}

/// One reader, with about `every` between its linearizable reads.
pub async fn read(
    client: Client,
    path: String,
    elections: Elections,
    every: Duration,
    journal: Journal,
    running: Running,
) {
    let mut process = journal.process();
    let mut ticker = running.ticker(every);
    while ticker.next().await {
        let name = elections.name();
        let asked = Op { path: path.clone(), ..op("read", name.as_str()) };
        process.invoke(&asked);
        match client.leader(&name, Freshness::Linearizable).await {
            Ok(answer) => {
                let election = answer.election.unwrap_or_default();
                let value = election.holder.map_or(Value::Null, |holder| {
                    let text = String::from_utf8_lossy(&holder.value);
                    text.parse::<u64>().map_or_else(|_| text.as_ref().into(), Value::from)
                });
                process.end(Kind::Ok, Op { value, epoch: wire_epoch(election.epoch), ..asked });
            }
            Err(error) if error.kind() == CallErrorKind::NotFound => process.end(Kind::Ok, asked),
            Err(error) => process.end(Kind::Fail, Op { error: error.to_string(), ..asked }),
        }
    }
}
