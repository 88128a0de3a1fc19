//! The lab behind `regent demo --console`: a database service in two regions, a client that writes
//! continuously, and faults that the user injects from the web console.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::spec::ReplicationMode;
use regent_lab::databases::{
    self, CutoverOptions, DatabaseOptions, HaproxyMode, LabInstance, Prerequisites,
};
use regent_lab::network::{Cut, Network, NetworkError};
use regent_lab::process::{Process, ProcessSignal};
use regent_lab::writer::{ClientTiming, LabTestTable, SteadyWriter, WriteOutcome};
use regent_lab::{Lab, LabError, LabPlan};
use serde_json::{Value, json};

use super::timeline::DemoTimeline;
use crate::connect::ConnectionSettings;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{current_executable, from_lab_error, open};

/// The third region has only a coordinator, so that a majority of coordinators survives the loss of
/// any region.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const INSTANCES: &str = "eu:3,us:2";
/// Timing of the writer. It writes slowly, because the lab may run for hours and the writer keeps a
/// record of every row.
const WRITER_TIMING: ClientTiming = ClientTiming {
    interval: Duration::from_millis(100),
    retry_delay: Duration::from_millis(50),
    ..ClientTiming::STEADY
};
const CREATE_TABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of seconds that the chart of acknowledged writes covers, with one bar per second.
const CHART_SECONDS: usize = 60;

/// A running lab that is controlled from the web console. The lab's state file is read again for
/// each call, because `regent lab heal` may also change it.
pub struct Playground {
    dir: PathBuf,
    writer: SteadyWriter,
    began: Instant,
    /// Reason why the lab has no network of its own and so cannot be partitioned. `None` if it has
    /// one.
    no_network_reason: Option<String>,
    /// Zones that are currently partitioned from the network. The lock also ensures that only one
    /// fault changes the lab at a time.
    partitioned_zones: Mutex<BTreeSet<String>>,
}

/// A machine of the lab, which runs one coordinator or one database instance.
struct PlaygroundHost {
    name: String,
    region: String,
    zone: String,
    is_alive: bool,
    role: HostRole,
}

/// The coordinator or instance that a host runs, as an index into the lab's list of coordinators or
/// instances.
enum HostRole {
    Node(usize),
    Instance(usize),
}

impl Playground {
    pub(super) async fn up(dir: &Path, timeline: &DemoTimeline) -> CliResult<Self> {
        let mut database_options = DatabaseOptions {
            engine: Default::default(),
            instances: INSTANCES.parse().map_err(|why: String| CliError::internal(why))?,
            mode: ReplicationMode::Quorum,
            ttl: Duration::from_secs(3),
            haproxy: HaproxyMode::Auto,
            envoy: None,
            keep_on_failure: false,
            sites: false,
            cutovers: CutoverOptions { backups: true, upgrade_to: None },
        };
        database_options.cutovers.backups = Prerequisites::detect(&database_options).is_ok();
        let no_network_reason = Network::plan().err().map(|why| why.to_string());
        let plan = LabPlan {
            dir: dir.to_owned(),
            binary: current_executable()?,
            nodes: REGIONS.len() as u64,
            regions: REGIONS.map(|name| (name.to_owned(), 1)).into(),
            network: no_network_reason.is_none(),
            ..LabPlan::default()
        };
        let made =
            regent_lab::up_with_databases(&plan, &database_options, &|step| timeline.record(step))
                .await;
        let (lab, _) = made.map_err(|error| from_lab_error("cannot create the lab", error))?;
        let all = lab
            .databases
            .as_ref()
            .ok_or_else(|| CliError::internal("the test cluster has no databases"))?;
        if database_options.cutovers.backups {
            back_up(&lab.binary, &all.instances[0], timeline).await?;
        }
        let (access, table) = (
            all.haproxy_access().unwrap_or_else(|| all.direct_access()),
            LabTestTable::unique("demo"),
        );
        table
            .create(&access, CREATE_TABLE_TIMEOUT)
            .await
            .or_internal(|| "cannot create the test table".to_owned())?;
        let (began, writer) = (Instant::now(), SteadyWriter::start(access, table, WRITER_TIMING));
        timeline.record(format!(
            "a client is writing rows; try: regent lab exec --dir {} -- status",
            dir.display()
        ));
        Ok(Self {
            dir: lab.dir,
            writer,
            began,
            no_network_reason,
            partitioned_zones: Mutex::default(),
        })
    }

    /// Returns the connection settings for the lab, with its admin certificate.
    pub fn connection_settings(&self, timeout: Duration) -> CliResult<ConnectionSettings> {
        let lab = open(&self.dir)?;
        let (endpoints, all) = (lab.endpoints(), lab.certificates());
        let (cert, key) = (all.admin.cert, all.admin.key);
        Ok(ConnectionSettings {
            endpoints,
            cert,
            key,
            ca: all.ca,
            trust_domain: Some(all.trust_domain),
            timeout,
        })
    }

    /// Returns the state of the hosts and the writer's statistics as JSON. This call blocks.
    pub fn status_json(&self) -> CliResult<Value> {
        let cut_zones = self.partitioned_zones.lock().clone();
        let hosts = hosts(&open(&self.dir)?).into_iter().map(|it| {
            json!({
                "name": it.name, "region": it.region, "zone": it.zone,
                "alive": it.is_alive, "cut": cut_zones.contains(&it.zone),
            })
        });
        let (ledger, now) = (self.writer.ledger(), self.began.elapsed().as_secs() as usize);
        let first = now.saturating_sub(CHART_SECONDS);
        let mut each_second = vec![0_u32; now - first];
        for row in ledger.attempts().iter().rev().filter(|row| row.outcome == WriteOutcome::Acked) {
            let Some(at) = ((row.done - self.began).as_secs() as usize).checked_sub(first) else {
                break;
            };
            if let Some(count) = each_second.get_mut(at) {
                *count += 1;
            }
        }
        Ok(json!({
            "hosts": Value::from_iter(hosts),
            "cannot_cut": self.no_network_reason,
            "acked": ledger.outcome_counts().acked,
            "acked_each_second": each_second,
        }))
    }

    /// Applies the action `kill`, `start`, `cut` or `heal` to a host, a zone, a region or
    /// `all`. This call blocks.
    pub fn apply_action(&self, action: &str, target: &str) -> CliResult {
        let mut cut_zones = self.partitioned_zones.lock();
        let mut lab = open(&self.dir)?;
        let mut meant = hosts(&lab);
        meant.retain(|it| ["all", &it.name, &it.zone, &it.region].contains(&target));
        if meant.is_empty() {
            return Err(CliError::usage(format!(
                "the lab has no host, zone or region named {target:?}"
            )));
        }
        let done = match action {
            "kill" => kill_hosts(&lab, &meant),
            "start" => start_hosts(&mut lab, &meant),
            "cut" | "heal" => {
                let named: BTreeSet<_> = meant.into_iter().map(|it| it.zone).collect();
                let zones =
                    if action == "cut" { &*cut_zones | &named } else { &*cut_zones - &named };
                partition_zones(&lab, &zones, action == "heal").map(|()| *cut_zones = zones)
            }
            _ => return Err(CliError::usage(format!("the lab has no action {action:?}"))),
        };
        done.map_err(|error| from_lab_error(&format!("cannot {action} {target}"), error))
    }
}

/// Takes a backup of the primary. A failed backup is only reported, because the lab is still useful
/// without one.
async fn back_up(binary: &Path, primary: &LabInstance, timeline: &DemoTimeline) -> CliResult {
    timeline.record("taking a backup");
    let mut command = tokio::process::Command::new(binary);
    command.args(["agent", "backup", "--config"]).arg(primary.config_file()).kill_on_drop(true);
    let output = command.output().await.or_internal(|| "cannot start the backup".to_owned())?;
    if !output.status.success() {
        timeline.record(format!(
            "the backup failed, so the lab has no backup: {}",
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    Ok(())
}

fn instances(lab: &Lab) -> &[LabInstance] {
    lab.databases.as_ref().map_or(&[], |all| &all.instances)
}

fn hosts(lab: &Lab) -> Vec<PlaygroundHost> {
    let host = |name, region: &str, zone: &str, process: &Option<Process>, role| PlaygroundHost {
        name,
        region: region.to_owned(),
        zone: zone.to_owned(),
        is_alive: process.as_ref().is_some_and(Process::is_alive),
        role,
    };
    let mut all = Vec::new();
    for (at, it) in instances(lab).iter().enumerate() {
        all.push(host(it.id.clone(), &it.region, &it.zone, &it.process, HostRole::Instance(at)));
    }
    for (at, it) in lab.nodes.iter().enumerate() {
        all.push(host(it.machine_name(), &it.region, &it.zone, &it.process, HostRole::Node(at)));
    }
    all
}

fn kill_hosts(lab: &Lab, hosts: &[PlaygroundHost]) -> Result<(), LabError> {
    // Freeze all agents before killing their hosts. Otherwise the last agent could take part in a
    // failover away from the first host.
    for host in hosts {
        match host.role {
            HostRole::Node(at) => {
                regent_lab::signal_coordinator(&lab.nodes[at], ProcessSignal::Kill)?
            }
            HostRole::Instance(at) => {
                databases::signal_agent(&instances(lab)[at], ProcessSignal::Freeze)?
            }
        };
    }
    for host in hosts {
        if let HostRole::Instance(at) = host.role {
            databases::signal_host(lab, &instances(lab)[at], ProcessSignal::Kill)?;
        }
    }
    Ok(())
}

fn start_hosts(lab: &mut Lab, hosts: &[PlaygroundHost]) -> Result<(), LabError> {
    for host in hosts.iter().filter(|it| !it.is_alive) {
        match host.role {
            HostRole::Node(at) => {
                let id = lab.nodes[at].id;
                regent_lab::restart_coordinator(lab, id)?;
            }
            HostRole::Instance(at) => databases::start_agent(lab, at)?,
        }
    }
    Ok(())
}

fn partition_zones(lab: &Lab, zones: &BTreeSet<String>, heal_first: bool) -> Result<(), LabError> {
    let network = lab.network.as_ref().ok_or(NetworkError::None)?;
    if heal_first {
        network.heal()?;
    }
    let cuts = zones.iter().map(|zone| Cut { who: zone.clone(), ..Cut::default() });
    network.create_partitions(&Vec::from_iter(cuts))?;
    Ok(())
}
