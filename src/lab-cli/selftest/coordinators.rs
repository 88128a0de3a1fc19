//! The part of the selftest that needs only the coordinators. It exercises elections, leases,
//! watches and the audit log.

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

/// Pause between the requests of each test client, because a production cluster has other work to
/// do.
const REQUEST_INTERVAL: Duration = Duration::from_millis(60);
/// Interval between test changes. It is long because each change, and its later deletion, adds a
/// record to the audit log.
const CHANGE_INTERVAL: Duration = Duration::from_millis(300);
const LEASE_HOLD_TIME: Duration = Duration::from_secs(3);
const CLIENTS: usize = 3;

/// The selftest's elections and leases on the coordinators.
pub struct CoordinatorTest {
    client: Client,
    prefix: String,
    /// Number of the first audit log record that the test exports.
    first_record: u64,
    /// TTL of the test clients' leases.
    pub ttl: Duration,
    stop_renewing: Arc<AtomicBool>,
}

fn election_name(text: &str) -> ElectionName {
    ElectionName::parse(text).expect("letters, digits and slashes")
}

impl CoordinatorTest {
    /// Creates the test's first election. This also verifies the certificate's permissions before
    /// anything else is created.
    pub async fn prepare(cluster: &ClusterClient) -> CliResult<Self> {
        let (client, prefix) =
            (cluster.library_client()?, format!("selftest/{:08x}/", rand::random::<u32>()));
        let status = client
            .status()
            .await
            .map_err(|error| error_from_call("read the cluster status", &error))?;
        let first_record = audit::fetch_audit_head(cluster).await?.number.max(1);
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

    /// Starts the test clients for elections, leases and watches.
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
            let (client, path) =
                (cluster.library_client_starting_at(at)?, format!("client-{}", at + 1));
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

    /// Makes the holder of the test lease stop renewing, as if it were partitioned. Returns a
    /// description of the effect, or an error if no client held the lease.
    pub async fn interrupt_lease_holder(&self) -> Result<String, String> {
        self.stop_renewing.store(true, Ordering::Relaxed);
        tokio::time::sleep(self.ttl).await;
        if self.stop_renewing.swap(false, Ordering::Relaxed) {
            return Err("no client held the lease".to_owned());
        }
        Ok("a client stopped renewing its lease".to_owned())
    }

    /// Transfers Raft leadership to another coordinator, and returns a description of the effect.
    pub async fn move_leader(&self) -> Result<String, String> {
        let to = self.client.transfer_leader(None).await.map_err(|error| error.to_string())?;
        Ok(format!("coordinator {to} is the leader"))
    }

    /// Returns the id of the Raft leader, or 0 if it is unknown.
    pub async fn leader(&self) -> u64 {
        self.client.status().await.map_or(0, |status| status.leader)
    }

    /// Exports the audit log records written during the test to a file in `dir`.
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
            writeln!(file, "{}", json::audit_record(&record)).or_internal(what)
        })
        .await?;
        process.end(Kind::Ok, Op { value: count.into(), ..asked });
        Ok(())
    }

    /// Deletes the test's elections. Retries, because an election whose holder stopped renewing can
    /// be deleted only after its lease expires.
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
