//! Configures the clients of a run: their number per workload, their connection paths and their
//! request rates. Clients run only slightly above their required minimum rates, because on two slow
//! cores any extra load from one workload starves another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use regent_checkers::{Kind, Op, Workload};
use regent_clients::append::{self, Lists, Store as _};
use regent_clients::election::{self, Elections};
use regent_clients::routes::{self, Source};
use regent_clients::sql::{Epochs, Link, Scope, Way};
use regent_clients::{Crew, Journal, bank, changes, journal, resource, valkey};
use regent_core::mutant::{self, Mutant};
use regent_lab::databases::{LOOPBACK_HOST, LabDatabases};
use regent_lab::writer::{ClientTiming, DatabaseAccess};
use regent_rpc::client::{Client, SessionOptions};

use super::{DNS, HOLDERS, PARTITIONS, Stage, retry};
use crate::error::{Doing as _, Result, fail};
use crate::plan::Layout;

/// The socket of the guard, in the stage's directory. Holders run while it exists.
pub const GUARD: &str = "guard.socket";
const PATIENCE: Duration = Duration::from_secs(2);
/// A client beside an instance waits longer than any lease, so that it sees a commit that returns late.
const LOCAL_PATIENCE: Duration = Duration::from_secs(12);
/// The time between the transactions of a client that follows the primary.
const EVERY: Duration = ms(36);
/// A client beside an instance writes more often, because it must hit a short overlap of two primaries.
const LOCAL_EVERY: Duration = ms(16);
const CHANGES: &str = "jepsen/change/";
/// `regent.epoch` is in this database, and a transaction of a service reads it.
const DATABASE: &str = "postgres";
const LAST_READS: Duration = Duration::from_secs(30);
/// Readers of elections at each node. Several slow readers keep their rate where an answer takes 150 ms.
/// Their reads also overlap in the node. Each further reader can double the checker's search.
const READERS: usize = 4;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The clients that run.
pub struct Load {
    crew: Crew,
    pub journals: BTreeMap<Workload, Journal>,
    /// The ways to the primary that clients on the suite's machine use.
    pub paths: BTreeSet<String>,
    lists: Vec<(Scope, Lists)>,
}

impl Load {
    /// Makes the tables, and starts all clients of the plan.
    pub fn start(stage: &Stage) -> Result<Self> {
        let mut journals = BTreeMap::new();
        for workload in Workload::ALL.into_iter().filter(|it| stage.plan.runs(*it)) {
            journals.insert(workload, Journal::open(&stage.run, workload, 0, stage.clock)?);
        }
        let mut load = Self {
            crew: Crew::keeping_rates(),
            journals,
            paths: BTreeSet::new(),
            lists: Vec::new(),
        };
        match stage.plan.layout {
            Layout::Zones | Layout::Regions => load.start_in_service(stage)?,
            Layout::Sites => load.start_in_sites(stage)?,
            Layout::Valkey => load.start_in_valkey(stage),
        }
        load.start_routes(stage)?;
        load.start_elections(stage)?;
        load.start_changes(stage)?;
        if stage.plan.runs(Workload::Lease) {
            let listener = tokio::net::UnixListener::bind(stage.base.join(GUARD))?;
            // The guard runs in the suite's process, which has all rules in the next run again.
            let rule = stage.machine(HOLDERS[0]).dir.join(regent_faults::DISABLED_SAFETY_RULE_FILE);
            let rule = Mutant::from_name(&std::fs::read_to_string(rule)?);
            let admit: resource::Admit = Arc::new(move |guard, epoch| {
                mutant::with_rule_disabled(rule, || guard.admit(epoch).is_ok())
            });
            load.crew.start("guard", |running| resource::guard(listener, admit, running));
            HOLDERS.into_iter().try_for_each(|holder| stage.start_anyway(holder))?;
        }
        Ok(load)
    }

    fn start_in_service(&mut self, stage: &Stage) -> Result {
        let databases = stage.databases();
        let access = DatabaseAccess { dbname: DATABASE.to_owned(), ..databases.direct_access() };
        let scope = scope(&databases, &databases.service, "regent.", Epochs::Table);
        allow_clients(stage)?;
        run_sql(
            stage,
            &access,
            &format!("{}; {}", append::table("regent."), bank::table("regent.")),
        )?;
        let through = |path: &str, port: u16| {
            way(
                path,
                DatabaseAccess { hosts: vec![(LOOPBACK_HOST.to_owned(), port)], ..access.clone() },
            )
        };
        let haproxy =
            through("haproxy", databases.haproxy.as_ref().doing("find HAProxy")?.write.port);
        let pgbouncer = through("pgbouncer", stage.start_pgbouncer(DATABASE)?);
        let ways = [
            way("hosts", access.clone()),
            way("hosts", access.clone()),
            haproxy.clone(),
            haproxy.clone(),
        ];
        self.start_appends(stage, &scope, &access, ways.into());
        if let Some(journal) = self.journals.get(&Workload::Bank) {
            for way in [haproxy, pgbouncer] {
                self.paths.insert(way.path.clone());
                let link = Link::new(way, scope.clone());
                self.crew
                    .start("bank", |running| bank::run(link, ms(75), journal.clone(), running));
            }
        }
        Ok(())
    }

    fn start_in_valkey(&mut self, stage: &Stage) {
        use valkey::Way::{Hosts, Local, Sentinels};
        let Some(journal) = self.journals.get(&Workload::Append) else { return };
        let (lab, databases) = (stage.lab(), stage.databases());
        let scope = scope(&databases, &databases.service, "", Epochs::Table);
        let (lists, servers) = (Lists::of(&scope), valkey::Servers::of(databases.clone()));
        let nodes = Vec::from_iter(lab.nodes.iter().filter_map(|node| node.sentinel.clone()));
        let locals = (0..)
            .zip(&databases.instances)
            .map(|(at, one)| Local(at, lab.network_namespace(&one.id)));
        for way in
            [Hosts, Hosts, Sentinels(nodes.clone()), Sentinels(nodes)].into_iter().chain(locals)
        {
            let is_local = matches!(way, Local(..));
            let (every, patience) =
                if is_local { (LOCAL_EVERY, LOCAL_PATIENCE) } else { (EVERY, PATIENCE) };
            let (link, lists) = (valkey::Link::new(servers.clone(), way, patience), lists.clone());
            self.paths.extend((!is_local).then(|| link.op("").path));
            self.crew.start("append", |running| {
                append::run(link, lists, every, journal.clone(), running)
            });
        }
        self.lists.push((scope, lists));
    }

    fn start_in_sites(&mut self, stage: &Stage) -> Result {
        let databases = stage.databases();
        for site in databases.services() {
            run_sql(stage, &site.direct_access(), &append::table(""))?;
        }
        stage.make_pair()?;
        for (name, part) in PARTITIONS {
            let (access, scope) =
                (databases.direct_access(), scope(&databases, name, "", Epochs::Partition(part)));
            self.start_appends(stage, &scope, &access, vec![way(name, access.clone())]);
        }
        Ok(())
    }

    /// Starts a client on each of `ways`, and one on the machine of each instance. That one stays on
    /// its side of a cut, where a second primary would acknowledge.
    fn start_appends(
        &mut self,
        stage: &Stage,
        scope: &Scope,
        access: &DatabaseAccess,
        mut ways: Vec<Way>,
    ) {
        let Some(journal) = self.journals.get(&Workload::Append) else { return };
        self.paths.extend(ways.iter().map(|way| way.path.clone()));
        for ((_, name), host) in scope.instances.iter().zip(&access.hosts) {
            let access = DatabaseAccess {
                hosts: vec![host.clone()],
                source_namespace: stage.lab().network_namespace(name),
                ..access.clone()
            };
            let local = Way::of(&format!("local/{name}"), access, LOCAL_PATIENCE);
            ways.push(Way { only: Some(name.clone()), ..local });
        }
        let lists = Lists::of(scope);
        for way in ways {
            let every = if way.only.is_some() { LOCAL_EVERY } else { EVERY };
            let (link, lists) = (Link::new(way, scope.clone()), lists.clone());
            self.crew.start("append", |running| {
                append::run(link, lists, every, journal.clone(), running)
            });
        }
        self.lists.push((scope.clone(), lists));
    }

    fn start_routes(&mut self, stage: &Stage) -> Result {
        let Some(journal) = self.journals.get(&Workload::Routes) else { return Ok(()) };
        let databases = stage.databases();
        let instances: Vec<String> = databases.instances.iter().map(|one| one.id.clone()).collect();
        let mut all = Vec::from_iter(databases.haproxy_access().map(|access| {
            ("haproxy".to_owned(), Source::Proxy { access, instances: instances.clone() }, 500)
        }));
        for node in stage.lab().nodes {
            if let Some(address) = node.sentinel.clone() {
                let (access, instances) = (databases.direct_access(), instances.clone());
                let path = format!("sentinel/{}", node.machine_name());
                all.push((path, Source::Sentinel { address, access, instances }, 150));
            }
            let (machine, zone, instances) =
                (node.machine_name(), DNS.1.to_owned(), instances.clone());
            let address = (stage.address(&machine)?, DNS.0).into();
            all.push((format!("dns/{machine}"), Source::Dns { address, zone, instances }, 150));
            all.push((machine, Source::Node(stage.client(&[node.grpc], PATIENCE)?), 150));
        }
        for one in databases.instances {
            all.push((
                format!("agent/{}", one.id),
                Source::Agent { instance: one.id, address: one.http },
                150,
            ));
        }
        for (path, source, every) in all {
            let (service, journal) = (databases.service.clone(), journal.clone());
            self.crew.start("routes", |running| {
                routes::ask(source, path, service, ms(every), journal, running)
            });
        }
        Ok(())
    }

    fn start_elections(&mut self, stage: &Stage) -> Result {
        let Some(journal) = self.journals.get(&Workload::Election) else { return Ok(()) };
        let elections = Elections::new("jepsen/election/");
        let options =
            SessionOptions { ttl: ms(stage.plan.holders.ttl_ms), ..SessionOptions::default() };
        for (at, node) in stage.lab().nodes.into_iter().enumerate() {
            let (client, options, all) =
                (beginning_at(stage, at)?, options.clone(), elections.clone());
            self.crew.start("candidate", |running| {
                election::campaign(client, options, all, ms(30), journal.clone(), running)
            });
            // A reader that stays with its node also asks a deposed leader.
            let client = stage.client(std::slice::from_ref(&node.grpc), PATIENCE / 2)?;
            for _ in 0..READERS {
                let (client, path, all) = (client.clone(), node.machine_name(), elections.clone());
                self.crew.start("reader", |running| {
                    election::read(client, path, all, ms(220), journal.clone(), running)
                });
            }
        }
        Ok(())
    }

    fn start_changes(&mut self, stage: &Stage) -> Result {
        let of = |workload| self.journals.get(&workload).cloned();
        let journals: Vec<_> =
            [Workload::Watch, Workload::Audit].into_iter().filter_map(of).collect();
        if let Some(journal) = of(Workload::Watch) {
            for (at, naps) in [None, None, Some(ms(2_000))].into_iter().enumerate() {
                let (client, path) = (beginning_at(stage, at)?, format!("watcher-{}", at + 1));
                self.crew.start("watcher", |running| {
                    changes::watch(client, path, CHANGES.to_owned(), naps, journal.clone(), running)
                });
            }
        }
        if !journals.is_empty() {
            let client = beginning_at(stage, 0)?;
            self.crew.start("changes", |running| {
                changes::write(client, CHANGES.to_owned(), ms(80), journals, running)
            });
        }
        Ok(())
    }

    /// Ends the clients, reads all lists, and exports the audit chain. Returns what makes the run void.
    pub fn end(self, stage: &Stage) -> Result<Vec<String>> {
        let is_dead = |holder: &&str| stage.first_process(holder).is_none();
        let dead = HOLDERS.into_iter().filter(|_| stage.plan.runs(Workload::Lease)).filter(is_dead);
        let mut gaps: Vec<_> = dead.map(|holder| format!("the client {holder} has died")).collect();
        stage.end_holders()?;
        gaps.extend(stage.runtime.block_on(self.crew.end()));
        if let Some(journal) = self.journals.get(&Workload::Append) {
            gaps.extend(read_all(stage, &self.lists, journal).err().map(|error| error.0));
        }
        if let Some(journal) = self.journals.get(&Workload::Audit) {
            gaps.extend(export_audit(stage, journal).err().map(|error| error.0));
        }
        Ok(gaps)
    }
}

fn way(path: &str, access: DatabaseAccess) -> Way {
    Way::of(path, access, PATIENCE)
}

fn scope(databases: &LabDatabases, name: &str, tables: &'static str, epochs: Epochs) -> Scope {
    let instances = databases.instances.iter().map(|one| (one.host.clone(), one.id.clone()));
    Scope { name: name.to_owned(), tables, epochs, instances: instances.collect() }
}

/// A client of all nodes that tries the one at this place first.
fn beginning_at(stage: &Stage, at: usize) -> Result<Client> {
    let mut endpoints = stage.lab().endpoints();
    endpoints.rotate_left(at);
    stage.client(&endpoints, PATIENCE)
}

fn run_sql(stage: &Stage, access: &DatabaseAccess, sql: &str) -> Result {
    stage.runtime.block_on(async {
        let (session, _) =
            access.connect_writable_within(ClientTiming::STEADY, 0, LAST_READS).await?;
        Ok(session.batch_execute(sql, LAST_READS).await?)
    })
}

/// Lets the clients read `regent.epoch` and make their tables beside it. Only the agent's role may
/// grant that, and only from the primary's own machine.
fn allow_clients(stage: &Stage) -> Result {
    let databases = stage.databases();
    let primary = stage
        .primary(&databases.service)
        .and_then(|it| stage.instance(&it))
        .doing("find the primary")?;
    let passwords = std::fs::read_to_string(primary.passfile())?;
    let password = passwords.lines().find_map(|line| line.split_once(":regent_agent:"));
    let access = DatabaseAccess {
        hosts: vec![(LOOPBACK_HOST.to_owned(), primary.port)],
        user: "regent_agent".to_owned(),
        password: password.doing("find the agent's password")?.1.to_owned(),
        dbname: DATABASE.to_owned(),
        source_namespace: stage.lab().network_namespace(&primary.id),
        write_proxy: None,
    };
    let user = databases.user;
    let sql = format!(
        "GRANT USAGE, CREATE ON SCHEMA regent TO {user}; GRANT SELECT ON regent.epoch TO {user}"
    );
    run_sql(stage, &access, &sql)
}

/// Reads all lists from the primary of each service. In a pair it first gives the sites time to become equal.
fn read_all(stage: &Stage, lists: &[(Scope, Lists)], journal: &Journal) -> Result {
    if let (Layout::Valkey, [(_, lists)]) = (stage.plan.layout, lists) {
        let servers = valkey::Servers::of(stage.databases());
        let mut link = valkey::Link::new(servers, valkey::Way::Hosts, LAST_READS);
        super::soon(LAST_READS, || stage.runtime.block_on(link.probe_server()));
        let has_read = stage.runtime.block_on(append::read_all(link, lists, journal));
        return has_read.then_some(()).doing("do the last reads");
    }
    let mut primaries = Vec::new();
    for service in stage.databases().services() {
        let primary = retry(LAST_READS, || {
            stage.primary(&service.service).doing("find a primary for the last reads")
        })?;
        let host = service.instance(&primary).map(|one| (one.host.clone(), one.port));
        let dbname = if stage.plan.layout == Layout::Sites {
            service.dbname.clone()
        } else {
            DATABASE.to_owned()
        };
        primaries.push(DatabaseAccess {
            hosts: Vec::from_iter(host),
            dbname,
            ..service.direct_access()
        });
    }
    if let [one, other] = primaries.as_slice() {
        // Sites that stay different are the checker's finding.
        super::soon(LAST_READS, || sum(stage, one).is_some_and(|it| Some(it) == sum(stage, other)));
    }
    for (access, (scope, lists)) in
        primaries.iter().flat_map(|it| lists.iter().map(move |one| (it, one)))
    {
        let link = Link::new(Way::of("last", access.clone(), LAST_READS), scope.clone());
        if !stage.runtime.block_on(append::read_all(link, lists, journal)) {
            return fail(format!("the last reads of {} have failed", scope.name));
        }
    }
    Ok(())
}

/// A sum over all lists of a site.
fn sum(stage: &Stage, access: &DatabaseAccess) -> Option<String> {
    let sql = "SELECT coalesce(sum(hashtextextended(l::text, 0)), 0)::text FROM lists l";
    stage.runtime.block_on(async {
        let session = access.connect_host(0, PATIENCE).await.ok()?;
        Some(
            tokio::time::timeout(PATIENCE, session.client().query_one(sql, &[]))
                .await
                .ok()?
                .ok()?
                .get(0),
        )
    })
}

fn export_audit(stage: &Stage, journal: &Journal) -> Result {
    let (mut process, asked) = (journal.process(), journal::op("export", ""));
    let file = stage.run.join("audit-export.jsonl");
    let name = file.display().to_string();
    process.invoke(&asked);
    let text = retry(LAST_READS, || stage.verb(&["audit", "export"]))?;
    std::fs::write(&file, &text)?;
    match stage.verb(&["audit", "verify", "--file", &name]) {
        Ok(_) => process.end(Kind::Ok, Op { value: text.lines().count().into(), ..asked }),
        Err(error) => process.end(Kind::Fail, Op { error: error.0, ..asked }),
    }
    Ok(())
}
