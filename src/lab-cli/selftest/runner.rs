//! Drives a selftest. It starts the test clients, injects harmless faults in turn, reads the data
//! back, and removes everything that the test created.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_checkers::promises::Grant;
use regent_checkers::{Epoch, Promises, Workload};
use regent_clients::{Clock, Crew, Journal, bank, journal};
use regent_report::records::{self, FAULTS, FORMAT, PRODUCT, PROMISES, RUN, Seen, Subject};
use regent_report::timeline::EpochNames;
use regent_report::{Floors, Hit, Run, Sighting};
use regent_rpc::clock::{Clock as _, SystemClock};

use super::SelftestArgs;
use super::coordinators::CoordinatorTest;
use super::scratch::ScratchService;
use crate::connect::ClusterClient;
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Pause before the first fault and after each fault.
const FAULT_PAUSE: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The selftest's running clients, with the journals that record their requests.
pub struct SelftestClients {
    pub crew: Crew,
    dir: PathBuf,
    clock: Clock,
    journals: BTreeMap<Workload, Journal>,
}

impl SelftestClients {
    /// Returns the journal that records the requests of `workload`, and opens it on first use.
    pub fn journal(&mut self, workload: Workload) -> CliResult<Journal> {
        if let Some(journal) = self.journals.get(&workload) {
            return Ok(journal.clone());
        }
        let opened = Journal::open(&self.dir, workload, 0, self.clock);
        let opened = opened.or_usage(|| format!("cannot write into {}", self.dir.display()))?;
        Ok(self.journals.entry(workload).or_insert(opened).clone())
    }
}

/// A running selftest, with the elections and tables that it created in the cluster.
struct Selftest<'a> {
    context: &'a CommandContext,
    args: &'a SelftestArgs,
    clock: Clock,
    coordinators: CoordinatorTest,
    scratch: Option<ScratchService>,
}

/// The Raft leaders and primaries that the cluster reported during the test.
#[derive(Default)]
struct ClusterObservations {
    sightings: Vec<Sighting>,
    grants: BTreeMap<Epoch, Grant>,
    epochs: EpochNames,
    /// Time of the previous successful poll. A primary that this poll did not show was appointed
    /// later.
    last_poll_ns: u64,
}

/// Runs the test. Returns the directory that contains its files, and the Regent epoch of each
/// PostgreSQL timeline.
pub async fn run(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &SelftestArgs,
) -> CliResult<(PathBuf, EpochNames)> {
    let began_unix_ms = SystemClock.wall().0;
    let (clock, mut stop) = (Clock::begin(), ShutdownSignals::listen()?);
    let dir =
        args.dir.clone().unwrap_or_else(|| format!("selftest-{}", began_unix_ms / 1_000).into());
    std::fs::create_dir(&dir)
        .or_usage(|| format!("cannot create the directory {}", dir.display()))?;
    let test = Selftest::prepare(context, cluster, args, clock)
        .await
        .inspect_err(|_| drop(std::fs::remove_dir(&dir)))?;
    let mut clients = SelftestClients {
        crew: Crew::default(),
        dir: dir.clone(),
        clock,
        journals: BTreeMap::new(),
    };
    let mode = test
        .scratch
        .as_ref()
        .map(|it| {
            regent_lab::databases::status::replication_mode_name(it.spec.policy.mode).to_owned()
        })
        .unwrap_or_default();
    let subject = Subject { plan: "selftest".to_owned(), mode, ..Subject::default() };
    let floors = Floors { role_changes: test.scratch.is_some().into(), ..Floors::default() };
    let mut run = Run { format: FORMAT, subject, began_unix_ms, floors, ..Run::default() };
    let (mut hits, mut shown) = (Vec::new(), ClusterObservations::default());
    if let Err(error) = test.start(cluster, &mut clients) {
        // Ignore cleanup errors, so that the original error is reported.
        drop((clients.crew.end().await, test.clean().await));
        return Err(error);
    }
    tokio::select! {
        () = test.inject_faults(&mut run, &mut hits) => {}
        () = test.observe(&mut shown) => {}
        () = stop.recv() => run.gaps.push("the test was interrupted".to_owned()),
    }
    context.out.note("reading the test data back, and removing what the test created");
    run.gaps.extend(std::mem::take(&mut clients.crew).end().await);
    run.ended_ns = clock.now_ns();
    test.poll_cluster(&mut shown).await;
    let mut ends = vec![test.coordinators.export_audit(cluster, &dir, &mut clients).await];
    if let Some(scratch) = &test.scratch {
        ends.push(scratch.read_all(&mut clients).await);
    }
    ends.extend(test.clean().await);
    run.gaps.extend(ends.into_iter().filter_map(Result::err).map(|error| error.what));
    let ttl_ms = test.scratch.as_ref().map_or(0, |scratch| scratch.spec.policy.ttl_ms);
    let epochs = std::mem::take(&mut shown.epochs);
    save(&dir, &run, ttl_ms, &hits, shown)?;
    Ok((dir, epochs))
}

fn save(dir: &Path, run: &Run, ttl_ms: u64, hits: &[Hit], shown: ClusterObservations) -> CliResult {
    let what = || format!("cannot write into {}", dir.display());
    let grants = shown.grants.into_values().collect();
    let promises = Promises { ttl_ms, bank_total: bank::TOTAL, grants, ..Promises::default() };
    records::write(&dir.join(RUN), run)
        .and_then(|()| records::write(&dir.join(PROMISES), &promises))
        .and_then(|()| records::write_lines(&dir.join(FAULTS), hits))
        .and_then(|()| records::write_lines(&dir.join(PRODUCT), &shown.sightings))
        .or_internal(what)?;
    journal::merge(dir).or_internal(what)
}

impl<'a> Selftest<'a> {
    async fn prepare(
        context: &'a CommandContext,
        cluster: &ClusterClient,
        args: &'a SelftestArgs,
        clock: Clock,
    ) -> CliResult<Self> {
        let coordinators = CoordinatorTest::prepare(cluster).await?;
        let scratch = match &args.service {
            Some(service) => ScratchService::prepare(cluster, service, args).await.map(Some),
            None => Ok::<_, CliError>(None),
        };
        if scratch.is_err() {
            // Ignore a cleanup error, so that the original error is reported.
            drop(coordinators.clean().await);
        }
        Ok(Self { context, args, clock, coordinators, scratch: scratch? })
    }

    fn start(&self, cluster: &ClusterClient, clients: &mut SelftestClients) -> CliResult {
        self.coordinators.start(cluster, clients)?;
        self.scratch.as_ref().map_or(Ok(()), |scratch| scratch.start(cluster, clients))
    }

    /// Removes the test's tables and elections. Each removal is attempted even if the other fails.
    async fn clean(&self) -> [CliResult; 2] {
        let tables = match &self.scratch {
            Some(scratch) => scratch.clean().await,
            None => Ok(()),
        };
        [tables, self.coordinators.clean().await]
    }

    async fn inject_faults(&self, run: &mut Run, hits: &mut Vec<Hit>) {
        let mut faults = vec![("client", "a client stops renewing its lease")];
        faults.extend(self.scratch.as_ref().map(|_| ("people", "switchover")));
        faults.extend(
            self.args
                .move_leader
                .then_some(("membership", "the leadership moves to another coordinator")),
        );
        run.load_ns = self.clock.now_ns();
        tokio::time::sleep(FAULT_PAUSE).await;
        run.faults_ns = self.clock.now_ns();
        for (round, (family, what)) in (1..).zip(faults.iter().cycle()) {
            let begun_ns = self.clock.now_ns();
            let passed = Duration::from_nanos(begun_ns - run.faults_ns);
            if passed > self.args.duration && round > faults.len() {
                return;
            }
            self.context.out.note(&format!("{:>4} s  {what}", passed.as_secs()));
            let done = match (*family, &self.scratch) {
                ("people", Some(scratch)) => scratch.switch_over().await,
                ("membership", _) => self.coordinators.move_leader().await,
                _ => self.coordinators.interrupt_lease_holder().await,
            };
            hits.push(Hit {
                round,
                family: (*family).to_owned(),
                what: (*what).to_owned(),
                planned_ns: begun_ns,
                begun_ns,
                ended_ns: self.clock.now_ns(),
                missed: done.clone().err().unwrap_or_default(),
                evidence: done.unwrap_or_default(),
            });
            tokio::time::sleep(FAULT_PAUSE).await;
        }
    }

    async fn observe(&self, shown: &mut ClusterObservations) {
        loop {
            self.poll_cluster(shown).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_cluster(&self, shown: &mut ClusterObservations) {
        let time = self.clock.now_ns();
        let mut note = |what, subject: &str, state: String| {
            let last =
                shown.sightings.iter().rev().find(|it| it.what == what && it.subject == subject);
            if last.is_none_or(|last| last.state != state) {
                shown.sightings.push(Sighting { time, what, subject: subject.to_owned(), state });
            }
        };
        note(Seen::Leader, "", self.coordinators.leader().await.to_string());
        let Some(scratch) = &self.scratch else { return };
        let Some((grant, epoch)) = scratch.current_grant().await else { return };
        note(
            Seen::Operation,
            &grant.scope,
            format!(
                "{} is primary in epoch {epoch}, on timeline {}",
                grant.instances[0], grant.epoch.1
            ),
        );
        for one in &scratch.spec.instances {
            let role = if grant.instances[0] == one.name.as_str() { "primary" } else { "standby" };
            note(Seen::Instance, one.name.as_str(), role.to_owned());
        }
        shown.epochs.insert(grant.epoch, epoch);
        shown
            .grants
            .entry(grant.epoch)
            .or_insert(Grant { not_before_ns: shown.last_poll_ns, ..grant });
        shown.last_poll_ns = time;
    }
}
