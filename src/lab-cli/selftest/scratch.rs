//! The part of the selftest that needs a disposable database service. It checks transactions and
//! routes across switchovers.

use std::sync::Arc;
use std::time::Duration;

use regent_checkers::promises::Grant;
use regent_checkers::{Epoch, Workload};
use regent_clients::append::{self, Lists};
use regent_clients::bank;
use regent_clients::routes::{self, Source};
use regent_clients::sql::{self, Dialling, Epochs, Link, Scope, Way};
use regent_core::id::ServiceName;
use regent_core::spec::ServiceSpec;
use regent_engine::postgres::probe_table::{DrillProbeSession, DsnLogin};
use regent_rpc::client::{Client, RoleChangeRequest};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::topology::spec_from_proto;
use regent_rpc::pb::v1;

use super::SelftestArgs;
use super::runner::SelftestClients;
use crate::connect::{ClusterClient, error_from_call};
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::text;

const TAG: &str = "selftest";
const TABLE_PREFIX: &str = "regent_selftest_";
const DROP_TABLES_SQL: &str =
    "DROP TABLE IF EXISTS regent_selftest_lists, regent_selftest_accounts";
const TRANSACTION_INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SQL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum duration of a switchover, including the old primary's return as a standby.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(120);

/// A database session that always reports zero warnings, because `DsnLogin` does not forward
/// notices. This is accurate because no test client cancels a commit.
struct SelftestSqlSession(DrillProbeSession);

impl sql::Session for SelftestSqlSession {
    fn client(&self) -> &tokio_postgres::Client {
        self.0.client()
    }

    fn warnings(&self) -> u64 {
        0
    }
}

/// The disposable service that the selftest writes to and switches over.
pub struct ScratchService {
    client: Client,
    login: DsnLogin,
    /// The service's declaration.
    pub spec: ServiceSpec,
    scope: Scope,
    lists: Lists,
}

impl ScratchService {
    /// Creates the test tables in `service`. Refuses a service that does not have the tag
    /// `selftest`.
    pub async fn prepare(
        cluster: &ClusterClient,
        service: &str,
        args: &SelftestArgs,
    ) -> CliResult<Self> {
        let name = ServiceName::parse(service)
            .or_usage(|| format!("{service:?} is not a valid service name"))?;
        let client = cluster.library_client()?;
        let shown = client.get_service(&name, Freshness::Linearizable).await;
        let spec = shown.map_err(|error| error_from_call(&format!("read {name}"), &error))?.service;
        let spec = spec_from_proto(spec.and_then(|it| it.spec).unwrap_or_default());
        let spec = spec.or_internal(|| format!("cannot read the declaration of {name}"))?;
        if !spec.policy.tags.iter().any(|tag| tag == TAG) {
            return Err(CliError::refused(format!(
                "{name} is not tagged as a test service, so nothing was done"
            ))
            .with_cause_text(
                "the test performs switchovers, which disconnect all clients of the service",
            )
            .hint(format!(
                "if no application uses it, declare it with `tags = [\"{TAG}\"]` in [policy]"
            )));
        }
        let login =
            DsnLogin::new(&args.dsn, args.dsn_ca.as_deref(), |name| std::env::var(name).ok());
        let login = login.or_usage(|| "cannot use this login".to_owned())?;
        if login.has_hosts() {
            return Err(CliError::usage("--dsn must not specify a host")
                .hint("leave it out: the test connects to each instance"));
        }
        let scope = Scope {
            name: name.to_string(),
            tables: TABLE_PREFIX,
            epochs: Epochs::Timeline,
            instances: Vec::new(),
        };
        let scratch = Self { client, login, spec, lists: Lists::of(&scope), scope };
        let tables = format!(
            "{DROP_TABLES_SQL}; {}; {}",
            append::table(TABLE_PREFIX),
            bank::table(TABLE_PREFIX)
        );
        scratch.execute_on_primary("create the test tables", &tables).await?;
        Ok(scratch)
    }

    async fn role(&self) -> CliResult<v1::Role> {
        let roles = self.client.list_roles(Some(&self.spec.name), Freshness::Linearizable).await;
        Ok(roles
            .map_err(|error| error_from_call("find the primary", &error))?
            .roles
            .pop()
            .unwrap_or_default())
    }

    async fn primary(&self) -> CliResult<&regent_core::spec::InstanceSpec> {
        let holder = self.role().await?.holder;
        let found = self.spec.instances.iter().find(|one| one.name.as_str() == holder);
        found.ok_or_else(|| CliError::refused(format!("{} has no primary", self.spec.name)))
    }

    async fn execute_on_primary(&self, what: &str, sql: &str) -> CliResult {
        let failed = || format!("cannot {what} in {}", self.spec.name);
        let session = self.login.open(&self.primary().await?.address, 0).await.or_usage(failed)?;
        let done = tokio::time::timeout(SQL_TIMEOUT, session.client().batch_execute(sql)).await;
        done.or_usage(failed)?.or_usage(failed)
    }

    fn link(&self, instance: &regent_core::spec::InstanceSpec) -> Link {
        let (login, address) = (self.login.clone(), instance.address.clone());
        let dial = move |_| -> Dialling {
            let (login, address) = (login.clone(), address.clone());
            Box::pin(async move {
                let session =
                    tokio::time::timeout(SQL_TIMEOUT, login.open(&address, 0)).await.ok()?.ok()?;
                Some(Box::new(SelftestSqlSession(session)) as Box<dyn sql::Session>)
            })
        };
        let path = instance.name.to_string();
        let way =
            Way { only: Some(path.clone()), path, dial: Arc::new(dial), patience: SQL_TIMEOUT };
        Link::new(way, self.scope.clone())
    }

    /// Starts test clients against every instance, so that two simultaneous primaries would both
    /// receive writes.
    pub fn start(&self, cluster: &ClusterClient, clients: &mut SelftestClients) -> CliResult {
        let (appends, transfers) =
            (clients.journal(Workload::Append)?, clients.journal(Workload::Bank)?);
        for one in &self.spec.instances {
            for _ in 0..3 {
                let lists = self.lists.clone();
                clients.crew.start("append", |running| {
                    append::run(
                        self.link(one),
                        lists,
                        TRANSACTION_INTERVAL,
                        appends.clone(),
                        running,
                    )
                });
            }
            clients.crew.start("bank", |running| {
                bank::run(self.link(one), 2 * TRANSACTION_INTERVAL, transfers.clone(), running)
            });
        }
        let journal = clients.journal(Workload::Routes)?;
        for (at, path) in cluster.settings().endpoints.iter().enumerate() {
            let (source, service) =
                (Source::Node(cluster.library_client_starting_at(at)?), self.scope.name.clone());
            clients.crew.start("routes", |running| {
                routes::ask(source, path.clone(), service, POLL_INTERVAL, journal.clone(), running)
            });
        }
        Ok(())
    }

    /// Performs a switchover, waits until it has finished, and returns a description of the effect.
    pub async fn switch_over(&self) -> Result<String, String> {
        let request = RoleChangeRequest {
            service: self.spec.name.clone(),
            to: None,
            reason: TAG.to_owned(),
            seen: None,
        };
        let before = self.role().await.map_err(|error| error.what)?.epoch;
        self.client.switchover(&request).await.map_err(|error| error.to_string())?;
        let over = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if let Some(operation) = self.newest_operation().await.filter(|it| it.over) {
                    return operation;
                }
            }
        };
        match tokio::time::timeout(SWITCHOVER_TIMEOUT, over).await {
            Ok(done) if done.epoch.is_some() && done.epoch != before => {
                Ok(format!("{} is primary", done.to))
            }
            Ok(done) => Err(format!("the switchover ended in phase {}", done.phase)),
            Err(_) => Err("the switchover did not finish in time".to_owned()),
        }
    }

    async fn newest_operation(&self) -> Option<v1::Operation> {
        let all = self.client.list_operations(Some(&self.spec.name), Freshness::Linearizable).await;
        all.ok()?.operations.pop()
    }

    /// Returns the record of the current primary's appointment, with the PostgreSQL timeline in
    /// place of the epoch, and the real epoch formatted as the CLI shows it. Returns `None` if the
    /// role cannot be read or the promotion is not yet recorded.
    pub async fn current_grant(&self) -> Option<(Grant, String)> {
        let role = self.role().await.ok()?;
        let timeline = role
            .promotion
            .filter(|it| role.epoch.is_some_and(|epoch| it.revision > epoch.revision))?
            .timeline;
        let operation = self.newest_operation().await.filter(|it| it.epoch == role.epoch);
        let grant = Grant {
            scope: self.scope.name.clone(),
            epoch: Epoch(0, timeline.into()),
            instances: vec![role.holder],
            not_before_ns: 0,
            shown_ns: None,
            loss_ms: operation
                .and_then(|it| it.loss)
                .map(|loss| loss.ms.unwrap_or(u64::MAX))
                .filter(|ms| *ms > 0),
        };
        Some((grant, text::epoch(&role.epoch?)))
    }

    /// Reads back all lists of the append workload from the primary.
    pub async fn read_all(&self, clients: &mut SelftestClients) -> CliResult {
        let (link, journal) =
            (self.link(self.primary().await?), clients.journal(Workload::Append)?);
        let has_read = append::read_all(link, &self.lists, &journal).await;
        if has_read {
            Ok(())
        } else {
            Err(CliError::refused("cannot read the test data back at the end of the test"))
        }
    }

    /// Drops the test tables.
    pub async fn clean(&self) -> CliResult {
        self.execute_on_primary("drop the tables regent_selftest_*", DROP_TABLES_SQL).await
    }
}
