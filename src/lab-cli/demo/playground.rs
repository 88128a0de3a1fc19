//! The lab of `regent demo --console`: a database in two regions, a client that writes, and faults on demand.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::spec::Mode;
use regent_lab::databases::{self, Cutovers, Front, Ground, LabInstance, Wanted};
use regent_lab::network::{Cut, Network, NetworkError};
use regent_lab::process::{Fault, Process};
use regent_lab::writer::{Fate, Pace, Table, Writer};
use regent_lab::{Lab, LabError, Plan};
use serde_json::{Value, json};

use super::timeline::Timeline;
use crate::connect::Settings;
use crate::error::{CliError, Context as _, Outcome};
use crate::lab::{from_lab, open, own_binary};

/// The third region has only a node, so that the loss of any region leaves a majority.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const INSTANCES: &str = "eu:3,us:2";
/// The lab may run for hours, and the writer remembers each row.
const PACE: Pace =
    Pace { every: Duration::from_millis(100), pause: Duration::from_millis(50), ..Pace::STEADY };
const PATIENCE: Duration = Duration::from_secs(30);
/// The chart of the writer has one bar for each of these seconds.
const CHART_SECONDS: usize = 60;

/// A running lab. Its file is read for each call, because `regent lab heal` may change it too.
pub struct Playground {
    dir: PathBuf,
    writer: Writer,
    began: Instant,
    /// Why this lab has no network of its own.
    cannot_cut: Option<String>,
    /// The lock also lets only one fault change the lab at a time.
    cut_zones: Mutex<BTreeSet<String>>,
}

/// The machine of one node or one instance.
struct Host {
    name: String,
    region: String,
    zone: String,
    is_alive: bool,
    runs: Runs,
}

/// With its place in the lab's list.
enum Runs {
    Node(usize),
    Instance(usize),
}

impl Playground {
    pub(super) async fn up(dir: &Path, timeline: &Timeline) -> Outcome<Self> {
        let mut wanted = Wanted {
            engine: Default::default(),
            instances: INSTANCES.parse().map_err(|why: String| CliError::internal(why))?,
            mode: Mode::Quorum,
            ttl: Duration::from_secs(3),
            haproxy: Front::Auto,
            envoy: None,
            keep: false,
            sites: false,
            cutovers: Cutovers { backups: true, upgrade_to: None },
        };
        wanted.cutovers.backups = Ground::survey(&wanted).is_ok();
        let cannot_cut = Network::plan().err().map(|why| why.to_string());
        let plan = Plan {
            dir: dir.to_owned(),
            binary: own_binary()?,
            nodes: REGIONS.len() as u64,
            regions: REGIONS.map(|name| (name.to_owned(), 1)).into(),
            network: cannot_cut.is_none(),
            ..Plan::default()
        };
        let made = regent_lab::up_with(&plan, &wanted, &|step| timeline.say(step)).await;
        let (lab, _) = made.map_err(|error| from_lab("cannot create the lab", error))?;
        let all = lab
            .databases
            .as_ref()
            .ok_or_else(|| CliError::internal("the test cluster has no databases"))?;
        if wanted.cutovers.backups {
            back_up(&lab.binary, &all.instances[0], timeline).await?;
        }
        let (access, table) =
            (all.through_haproxy().unwrap_or_else(|| all.access()), Table::fresh("demo"));
        table
            .create(&access, PATIENCE)
            .await
            .or_internal(|| "cannot create the test table".to_owned())?;
        let (began, writer) = (Instant::now(), Writer::start(access, table, PACE));
        timeline.say(format!(
            "a client is writing rows; try: regent lab exec --dir {} -- status",
            dir.display()
        ));
        Ok(Self { dir: lab.dir, writer, began, cannot_cut, cut_zones: Mutex::default() })
    }

    /// The connection of the lab's admin.
    pub fn settings(&self, timeout: Duration) -> Outcome<Settings> {
        let lab = open(&self.dir)?;
        let (endpoints, all) = (lab.endpoints(), lab.certificates());
        let (cert, key) = (all.admin.cert, all.admin.key);
        Ok(Settings {
            endpoints,
            cert,
            key,
            ca: all.ca,
            trust_domain: Some(all.trust_domain),
            timeout,
        })
    }

    /// The hosts, and what the writer has seen. It blocks.
    pub fn as_json(&self) -> Outcome<Value> {
        let cut_zones = self.cut_zones.lock().clone();
        let hosts = hosts(&open(&self.dir)?).into_iter().map(|it| {
            json!({
                "name": it.name, "region": it.region, "zone": it.zone,
                "alive": it.is_alive, "cut": cut_zones.contains(&it.zone),
            })
        });
        let (ledger, now) = (self.writer.ledger(), self.began.elapsed().as_secs() as usize);
        let first = now.saturating_sub(CHART_SECONDS);
        let mut each_second = vec![0_u32; now - first];
        for row in ledger.attempts().iter().rev().filter(|row| row.fate == Fate::Acked) {
            let Some(at) = ((row.done - self.began).as_secs() as usize).checked_sub(first) else {
                break;
            };
            if let Some(count) = each_second.get_mut(at) {
                *count += 1;
            }
        }
        Ok(json!({
            "hosts": Value::from_iter(hosts),
            "cannot_cut": self.cannot_cut,
            "acked": ledger.summary().acked,
            "acked_each_second": each_second,
        }))
    }

    /// Does `kill`, `start`, `cut` or `heal` to a host, a zone, a region or `all`. It blocks.
    pub fn act(&self, action: &str, target: &str) -> Outcome {
        let mut cut_zones = self.cut_zones.lock();
        let mut lab = open(&self.dir)?;
        let mut meant = hosts(&lab);
        meant.retain(|it| ["all", &it.name, &it.zone, &it.region].contains(&target));
        if meant.is_empty() {
            return Err(CliError::usage(format!(
                "the lab has no host, zone or region named {target:?}"
            )));
        }
        let done = match action {
            "kill" => kill(&lab, &meant),
            "start" => start(&mut lab, &meant),
            "cut" | "heal" => {
                let named: BTreeSet<_> = meant.into_iter().map(|it| it.zone).collect();
                let zones =
                    if action == "cut" { &*cut_zones | &named } else { &*cut_zones - &named };
                cut_only(&lab, &zones, action == "heal").map(|()| *cut_zones = zones)
            }
            _ => return Err(CliError::usage(format!("the lab has no action {action:?}"))),
        };
        done.map_err(|error| from_lab(&format!("cannot {action} {target}"), error))
    }
}

/// The lab is of use without a backup, so a failed one is only reported.
async fn back_up(binary: &Path, primary: &LabInstance, timeline: &Timeline) -> Outcome {
    timeline.say("taking a backup");
    let mut command = tokio::process::Command::new(binary);
    command.args(["agent", "backup", "--config"]).arg(primary.config()).kill_on_drop(true);
    let output = command.output().await.or_internal(|| "cannot start the backup".to_owned())?;
    if !output.status.success() {
        timeline.say(format!(
            "the backup failed, so the lab has no backup: {}",
            String::from_utf8_lossy(&output.stderr)
        ));
    }
    Ok(())
}

fn instances(lab: &Lab) -> &[LabInstance] {
    lab.databases.as_ref().map_or(&[], |all| &all.instances)
}

fn hosts(lab: &Lab) -> Vec<Host> {
    let host = |name, region: &str, zone: &str, process: &Option<Process>, runs| Host {
        name,
        region: region.to_owned(),
        zone: zone.to_owned(),
        is_alive: process.as_ref().is_some_and(Process::is_alive),
        runs,
    };
    let mut all = Vec::new();
    for (at, it) in instances(lab).iter().enumerate() {
        all.push(host(it.id.clone(), &it.region, &it.zone, &it.process, Runs::Instance(at)));
    }
    for (at, it) in lab.nodes.iter().enumerate() {
        all.push(host(it.machine(), &it.region, &it.zone, &it.process, Runs::Node(at)));
    }
    all
}

fn kill(lab: &Lab, hosts: &[Host]) -> Result<(), LabError> {
    // The agents stop first. Otherwise the last one would take part in a failover from the first host.
    for host in hosts {
        match host.runs {
            Runs::Node(at) => regent_lab::signal(&lab.nodes[at], Fault::Kill)?,
            Runs::Instance(at) => databases::signal_agent(&instances(lab)[at], Fault::Freeze)?,
        };
    }
    for host in hosts {
        if let Runs::Instance(at) = host.runs {
            databases::signal_host(lab, &instances(lab)[at], Fault::Kill)?;
        }
    }
    Ok(())
}

fn start(lab: &mut Lab, hosts: &[Host]) -> Result<(), LabError> {
    for host in hosts.iter().filter(|it| !it.is_alive) {
        match host.runs {
            Runs::Node(at) => {
                let id = lab.nodes[at].id;
                regent_lab::restart(lab, id)?;
            }
            Runs::Instance(at) => databases::start_agent(lab, at)?,
        }
    }
    Ok(())
}

fn cut_only(lab: &Lab, zones: &BTreeSet<String>, mends_first: bool) -> Result<(), LabError> {
    let network = lab.network.as_ref().ok_or(NetworkError::None)?;
    if mends_first {
        network.mend()?;
    }
    let cuts = zones.iter().map(|zone| Cut { who: zone.clone(), ..Cut::default() });
    network.cut(&Vec::from_iter(cuts))?;
    Ok(())
}
