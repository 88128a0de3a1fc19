//! The test environment of a run: a `regent_lab` cluster with the machines, disks and programs that
//! faults need. Faults block, so each runs on its own thread. Clients run on the async runtime,
//! which a fault must never block.

pub mod cast;
mod end;
pub mod health;
pub mod load;
pub mod machine;
pub mod observe;
mod pgbouncer;
mod processes;
pub mod processors;
pub mod resolver;
mod sites;
mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_clients::Clock;
use regent_forgetful::Mount;
use regent_lab::databases::{LabDatabases, LabInstance};
use regent_lab::network::Network;
use regent_lab::process::Process;
use regent_lab::{Lab, LabCoordinator};
use regent_rpc::client::{Client, ClientOptions};
use regent_rpc::tls::{Tls, TlsFiles};

pub use end::clean;
pub use sites::{PAIR, PARTITIONS};

use crate::error::{Doing as _, Error, Result, fail};
use crate::interrupt;
use crate::plan::Plan;
use machine::Machine;
use resolver::Resolver;

/// The machines of the workload `lease`.
pub const HOLDERS: [&str; 3] = ["holder-1", "holder-2", "holder-3"];
/// The election that they hold.
pub const LEASE: &str = "jepsen/lease";
/// Where the nodes answer DNS, and for which zone.
pub const DNS: (u16, &str) = (5353, "db.test");
/// No verb of a fault takes longer.
const VERB_S: u64 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A lab for one run.
pub struct Stage {
    pub plan: Plan,
    /// The directory of the run's files.
    pub run: PathBuf,
    /// The directory of the lab, its machines and their logs. It is removed at the end.
    pub base: PathBuf,
    /// The binary under test.
    pub binary: PathBuf,
    pub clock: Clock,
    pub runtime: tokio::runtime::Handle,
    pub network: Network,
    pub resolver: Resolver,
    /// True until an upgrade is completed, which means that machines can still be downgraded.
    pub is_level_held: AtomicBool,
    lab: Mutex<Lab>,
    disks: Mutex<BTreeMap<String, Mount>>,
    /// Processes that the lab's own file does not name: holders, and PgBouncer with its companion.
    others: Mutex<BTreeMap<String, Process>>,
    /// Machines that must not be started now, because a fault has them.
    reserved: Mutex<BTreeSet<String>>,
    /// The first thing that the suite failed to do or to undo.
    broken: Mutex<Option<Error>>,
}

impl Stage {
    fn of(lab: Lab, plan: Plan, places: [PathBuf; 3], clock: Clock) -> Result<Self> {
        let [run, base, binary] = places;
        Ok(Self {
            plan,
            run,
            base,
            binary,
            clock,
            runtime: tokio::runtime::Handle::current(),
            network: lab.network.clone().doing("use a lab without --network")?,
            resolver: Resolver::default(),
            is_level_held: AtomicBool::new(false),
            lab: Mutex::new(lab),
            disks: Mutex::default(),
            others: Mutex::default(),
            reserved: Mutex::default(),
            broken: Mutex::default(),
        })
    }

    /// The stage of a lab that `regent lab up --network` has made. It has no disks, clocks or holders.
    pub fn around(dir: &std::path::Path) -> Result<Self> {
        let lab = Lab::open(dir)?;
        lab.databases.as_ref().doing("use a lab without databases")?;
        let places = [lab.dir.clone(), lab.dir.clone(), lab.binary.clone()];
        Self::of(lab, Plan::default(), places, Clock::begin())
    }

    /// The lab as it is now.
    pub fn lab(&self) -> Lab {
        self.lab.lock().clone()
    }

    /// Changes the lab and its file.
    pub fn change_lab<T>(&self, change: impl FnOnce(&mut Lab) -> Result<T>) -> Result<T> {
        let mut lab = self.lab.lock();
        let changed = change(&mut lab);
        lab.save()?;
        changed
    }

    pub fn databases(&self) -> LabDatabases {
        self.lab.lock().databases.clone().expect("a stage has databases")
    }

    pub fn node(&self, machine: &str) -> Option<LabCoordinator> {
        self.lab.lock().nodes.iter().find(|node| node.machine_name() == machine).cloned()
    }

    pub fn instance(&self, machine: &str) -> Option<LabInstance> {
        self.lab.lock().databases.as_ref()?.instance(machine).cloned()
    }

    /// The service of an instance.
    pub fn service(&self, machine: &str) -> String {
        self.instance(machine).and_then(|it| it.site).unwrap_or_else(|| self.databases().service)
    }

    pub fn machine(&self, name: &str) -> Machine {
        Machine { dir: self.base.join("machines").join(name) }
    }

    pub fn address(&self, machine: &str) -> Result<Ipv4Addr> {
        Ok(self.network.resolve_machines(machine)?[0].1)
    }

    pub fn disk(&self, machine: &str) -> Result<Mount> {
        self.disks
            .lock()
            .get(machine)
            .cloned()
            .doing(format!("find a disk with switches in {machine}"))
    }

    /// The log of a machine's first process.
    pub fn log(&self, machine: &str) -> PathBuf {
        match self.node(machine) {
            Some(node) => node.log,
            None if self.run == self.base => self.base.join(machine).join("agent.log"),
            None => self.base.join("logs").join(format!("{machine}.log")),
        }
    }

    /// A client of these nodes, with the admin's certificate.
    pub fn client(&self, endpoints: &[String], timeout: Duration) -> Result<Client> {
        let _runtime = self.runtime.enter();
        client(&self.lab(), endpoints, timeout)
    }

    /// `regent` with the lab's admin identity. The command ends by itself after [`VERB_S`].
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command.arg(VERB_S.to_string()).arg(&self.binary).args(["lab", "exec", "--dir"]);
        command.arg(&self.lab().dir).arg("--").args(words).stdin(Stdio::null());
        command.envs(self.login());
        command
    }

    /// The variables with which a drill's probe logs in as the application.
    pub fn login(&self) -> [(&'static str, String); 4] {
        let LabDatabases { user, dbname, password, .. } = self.databases();
        let [.., file] = regent_lab::databases::agent_config::valkey_files(&self.lab());
        let settings = serde_json::json!({ "user": user, "password_file": file }).to_string();
        [
            ("PGUSER", user),
            ("PGDATABASE", dbname),
            ("PGPASSWORD", password),
            ("REGENT_DRIVER_SETTINGS", settings),
        ]
    }

    /// Runs a verb, and returns what it printed.
    pub fn verb(&self, words: &[&str]) -> Result<String> {
        said(&mut self.command(words)).doing(format!("run `regent {}`", words.join(" ")))
    }

    /// Notes that the suite failed to do something. Whatever follows could blame the product for it.
    pub fn must<T>(&self, done: Result<T>) {
        if let Err(error) = done {
            self.broken.lock().get_or_insert(error);
        }
    }

    /// What [`Stage::must`] has noted.
    pub fn check(&self) -> Result {
        self.broken.lock().clone().map_or(Ok(()), Err)
    }
}

/// A client of these nodes, with the admin's certificate. It needs a runtime.
pub fn client(lab: &Lab, endpoints: &[String], timeout: Duration) -> Result<Client> {
    let certificates = lab.certificates();
    let tls: Arc<Tls> = Tls::load(TlsFiles {
        cert: certificates.admin.cert,
        key: certificates.admin.key,
        ca: certificates.ca,
        revoked: None,
        trust: Some(lab.trust_domain.clone()),
    })?;
    Ok(Client::new(endpoints, tls, ClientOptions { timeout, ..ClientOptions::default() })?)
}

/// What a command prints; its last words if it fails.
pub fn said(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let from = text.rfind("error: ").unwrap_or(0);
    fail(format!(
        "{} ({})",
        text[from..].split_whitespace().collect::<Vec<_>>().join(" "),
        output.status
    ))
}

/// Tries again until it works. After `within`, or an interrupt, it returns the last error.
pub fn retry<T>(within: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < within && !interrupt::has_come() => {
                std::thread::sleep(POLL_INTERVAL.max(began.elapsed() / 20));
            }
            done => return done,
        }
    }
}

/// Whether `holds` becomes true within this time. An interrupt does not end the wait.
pub fn soon(within: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !holds() {
        if began.elapsed() > within {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
