//! The part of a selftest that needs only the nodes: elections, leases, watches and the audit chain.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_checkers::{Kind, Op, Workload};
use regent_clients::election::{self, Elections};
use regent_clients::{changes, journal, lease};
use regent_core::command::Expect;
use regent_core::id::{ElectionName, Locality};
use regent_rpc::client::{Client, SessionOptions};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1;

use super::runner::SelftestClients;
use crate::audit;
use crate::connect::{ClusterClient, error_from_call};
use crate::error::{CliResult, ErrorContext as _};
use crate::render::json;

/// A cluster in production has other work, so each client pauses between its calls.
const REQUEST_INTERVAL: Duration = Duration::from_millis(60);
/// Each change is a record of the audit chain, and so is its deletion.
const CHANGE_INTERVAL: Duration = Duration::from_millis(300);
const LEASE_HOLD_TIME: Duration = Duration::from_secs(3);
const CLIENTS: usize = 3;

/// What the test has made in the nodes.
pub struct CoordinatorTest {
    client: Client,
    prefix: String,
    /// The first record of the audit chain that is the test's.
    first_record: u64,
    /// A holder has this long a lease.
    pub ttl: Duration,
    stop_renewing: Arc<AtomicBool>,
}

fn election_name(text: &str) -> ElectionName {
    ElectionName::parse(text).expect("letters, digits and slashes")
}

impl CoordinatorTest {
    /// Finds out whether the certificate has the rights, before anything else is made.
    pub async fn prepare(cluster: &ClusterClient) -> CliResult<Self> {
        let (client, prefix) =
            (cluster.client()?, format!("selftest/{:08x}/", rand::random::<u32>()));
        let status = client
            .status()
            .await
            .map_err(|error| error_from_call("read the cluster status", &error))?;
        let first_record = audit::head(cluster).await?.number.max(1);
        let made = client
            .put_election(
                &election_name(&format!("{prefix}lease")),
                &Locality::default(),
                Expect::Any,
            )
            .await;
        made.map_err(|error| error_from_call("create an election", &error))?;
        let ttl = Duration::from_millis(status.least_ttl_ms * 3 / 2);
        Ok(Self { client, prefix, first_record, ttl, stop_renewing: Arc::default() })
    }

    /// Starts its clients.
    pub fn start(&self, cluster: &ClusterClient, clients: &mut SelftestClients) -> CliResult {
        let of = |kind: &str| format!("{}{kind}", self.prefix);
        let options = SessionOptions {
            ttl: self.ttl,
            label: "regent selftest".into(),
            ..SessionOptions::default()
        };
        let (elections, changed) = (Elections::new(&of("election/")), of("change/"));
        let [of_elections, of_leases, of_watches, of_audit] =
            [Workload::Election, Workload::Lease, Workload::Watch, Workload::Audit]
                .map(|it| clients.journal(it));
        let (of_elections, of_leases, of_watches) = (of_elections?, of_leases?, of_watches?);
        for at in 0..CLIENTS {
            let (client, path) = (cluster.client_starting_at(at)?, format!("client-{}", at + 1));
            let (crew, all) = (&mut clients.crew, &elections);
            crew.start("candidate", |running| {
                election::campaign(
                    client.clone(),
                    options.clone(),
                    all.clone(),
                    REQUEST_INTERVAL,
                    of_elections.clone(),
                    running,
                )
            });
            crew.start("reader", |running| {
                election::read(
                    client.clone(),
                    path.clone(),
                    all.clone(),
                    REQUEST_INTERVAL,
                    of_elections.clone(),
                    running,
                )
            });
            let naps = (at == 0).then_some(LEASE_HOLD_TIME);
            crew.start("watcher", |running| {
                changes::watch(
                    client.clone(),
                    path.clone(),
                    changed.clone(),
                    naps,
                    of_watches.clone(),
                    running,
                )
            });
            let (election, vanish) = (election_name(&of("lease")), Arc::clone(&self.stop_renewing));
            let holder = lease::Holder {
                client,
                options: options.clone(),
                election,
                path,
                tenure: LEASE_HOLD_TIME,
                vanish,
                resource: None,
            };
            crew.start("holder", |running| holder.run(of_leases.clone(), running));
        }
        let journals = vec![of_watches, of_audit?];
        clients.crew.start("changes", |running| {
            changes::write(self.client.clone(), changed, CHANGE_INTERVAL, journals, running)
        });
        Ok(())
    }

    /// The holder of the test's lease stops renewing, as if it were cut off. Returns the evidence.
    pub async fn interrupt_lease_holder(&self) -> Result<String, String> {
        self.stop_renewing.store(true, Ordering::Relaxed);
        tokio::time::sleep(self.ttl).await;
        if self.stop_renewing.swap(false, Ordering::Relaxed) {
            return Err("no client held the lease".to_owned());
        }
        Ok("a client stopped renewing its lease".to_owned())
    }

    /// Moves the lead to another node. Returns the evidence.
    pub async fn move_leader(&self) -> Result<String, String> {
        let to = self.client.transfer_leader(None).await.map_err(|error| error.to_string())?;
        Ok(format!("coordinator {to} is the leader"))
    }

    /// The node that leads; 0: none is known.
    pub async fn leader(&self) -> u64 {
        self.client.status().await.map_or(0, |status| status.leader)
    }

    /// Writes the records of the test's time to the directory of the run.
    pub async fn export_audit(
        &self,
        cluster: &ClusterClient,
        dir: &Path,
        clients: &mut SelftestClients,
    ) -> CliResult {
        let path = dir.join("audit-export.jsonl");
        let what = || format!("cannot write {}", path.display());
        let (mut process, asked) =
            (clients.journal(Workload::Audit)?.process(), journal::op("export", ""));
        let (mut file, mut count) = (crate::private_file::create(&path).or_usage(what)?, 0);
        process.invoke(&asked);
        let request = v1::ListAuditRequest { from: self.first_record, limit: 0, last: 0 };
        audit::stream(cluster, request, |record| {
            count += 1;
            writeln!(file, "{}", json::audit(&record)).or_internal(what)
        })
        .await?;
        process.end(Kind::Ok, Op { value: count.into(), ..asked });
        Ok(())
    }

    /// Deletes the test's elections. One that a lost holder still has is free after its lease.
    pub async fn clean(&self) -> CliResult {
        let what = format!("delete the elections under {}", self.prefix);
        let listed = self.client.list_elections(&self.prefix, Freshness::Linearizable).await;
        let until = tokio::time::Instant::now() + 3 * self.ttl;
        for election in listed.map_err(|error| error_from_call(&what, &error))?.elections {
            while let Err(error) =
                self.client.delete_election(&election_name(&election.name), Expect::Any).await
            {
                if tokio::time::Instant::now() > until {
                    return Err(error_from_call(&what, &error));
                }
                tokio::time::sleep(CHANGE_INTERVAL).await;
            }
        }
        Ok(())
    }
}
