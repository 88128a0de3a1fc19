//! Runs HAProxy and Envoy in front of a lab's databases, each with one port for writes and one for
//! reads. Like the lab's other processes, the proxies are recorded in the lab's state file and
//! stopped by PID.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_core::id::{InstanceName, ServiceName};
use regent_core::route::distance::RouterRoundTripTime;
use regent_core::route::haproxy;
use regent_xds::bootstrap;
use serde::{Deserialize, Serialize};

use super::{DatabaseError, LOOPBACK_HOST, LabDatabases, system_error};
use crate::layout::Lab;
use crate::process::{Process, ProcessSignal, ProcessState};
use crate::spawn;
use crate::writer::ClientTiming;

/// Interval at which HAProxy checks whether an instance is the primary. Frequent checks are cheap
/// on loopback.
const CHECK_INTERVAL_MS: u64 = 50;
/// HAProxy's session limit. It stays below half of the 1,024 open files that an ordinary user's
/// process may have.
const MAX_SESSIONS: u32 = 400;
/// How long to wait for a new proxy's write port to reach the primary.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a proxy gets to exit. It is short because proxies close their sessions and exit
/// immediately.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Directories in which packages install HAProxy. Only root has them on `PATH`.
const SBIN_DIRS: [&str; 2] = ["/usr/sbin", "/usr/local/sbin"];

/// Whether a lab has HAProxy in front of its databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HaproxyMode {
    /// Run HAProxy if it is installed.
    #[default]
    Auto,
    /// Always run HAProxy, and fail to create the lab if it is not installed.
    Require,
    /// Never run HAProxy.
    Off,
}

/// The proxy programs that a lab can run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProxyKind {
    /// HAProxy, which finds the primary through health checks against the agents.
    #[default]
    Haproxy,
    /// Envoy, which receives its routes from the coordinators.
    Envoy,
}

impl ProxyKind {
    const ALL: [Self; 2] = [Self::Haproxy, Self::Envoy];

    /// Returns the proxy's name for messages and file names.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Haproxy => "haproxy",
            Self::Envoy => "envoy",
        }
    }

    fn find_in(self, databases: &LabDatabases) -> Option<&Proxy> {
        match self {
            Self::Haproxy => databases.haproxy.as_ref(),
            Self::Envoy => databases.envoy.as_ref(),
        }
    }
}

/// A lab's proxy, as stored in the lab's state file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// Whether this is HAProxy or Envoy.
    #[serde(default)]
    pub kind: ProxyKind,
    /// Path of the proxy's executable.
    pub program: PathBuf,
    /// Listen address that leads to the primary.
    pub write: ListenAddress,
    /// Listen address for read-only clients.
    pub read: ListenAddress,
    /// Path of the proxy's configuration file.
    pub config: PathBuf,
    /// Path of the proxy's log file.
    pub log: PathBuf,
    /// The most recently started process, or `None` if the proxy was never started.
    pub process: Option<Process>,
}

/// A host and port on which a proxy listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenAddress {
    /// IP address to listen on.
    pub host: String,
    /// TCP port to listen on.
    pub port: u16,
}

impl std::fmt::Display for ListenAddress {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{}:{}", self.host, self.port)
    }
}

/// The current status of a proxy, for display.
#[derive(Clone, Debug, Serialize)]
pub struct LabProxyStatus {
    /// Whether the process is running, suspended or dead.
    pub life: ProcessState,
    /// PID of the proxy, or `None` if it is dead.
    pub pid: Option<u32>,
    /// `host:port` where clients write.
    pub write: String,
    /// `host:port` where clients read.
    pub read: String,
    /// Path of the proxy's configuration file.
    pub config: PathBuf,
    /// Path of the proxy's log file.
    pub log: PathBuf,
}

impl Proxy {
    /// Describes a proxy for the lab in `dir`, without starting it. `ports` are the write port and
    /// the read port.
    pub fn new(kind: ProxyKind, program: PathBuf, dir: &Path, ports: [u16; 2]) -> Self {
        let [write, read] =
            ports.map(|port| ListenAddress { host: LOOPBACK_HOST.to_owned(), port });
        let config = match kind {
            ProxyKind::Haproxy => "haproxy.cfg",
            ProxyKind::Envoy => "envoy.json",
        };
        Self {
            kind,
            program,
            write,
            read,
            config: dir.join(config),
            log: dir.join(format!("{}.log", kind.as_str())),
            process: None,
        }
    }

    /// Returns the proxy's current status.
    pub fn status(&self) -> LabProxyStatus {
        let life = self.process.as_ref().map_or(ProcessState::Dead, |process| process.state());
        LabProxyStatus {
            life,
            pid: self.process.as_ref().map(|one| one.pid).filter(|_| life != ProcessState::Dead),
            write: self.write.to_string(),
            read: self.read.to_string(),
            config: self.config.clone(),
            log: self.log.clone(),
        }
    }
}

/// Returns the path of the HAProxy executable, or `None` if it is not installed.
pub fn haproxy_path() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    find_haproxy(std::env::split_paths(&path).chain(SBIN_DIRS.map(PathBuf::from)))
}

fn find_haproxy(mut places: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    places.find_map(|dir| Some(dir.join("haproxy")).filter(|program| program.is_file()))
}

fn render_config(
    lab: &Lab,
    databases: &LabDatabases,
    proxy: &Proxy,
) -> Result<String, DatabaseError> {
    match proxy.kind {
        ProxyKind::Haproxy => haproxy_config(databases, proxy),
        ProxyKind::Envoy => envoy_config(lab, databases, proxy),
    }
}

fn envoy_config(
    lab: &Lab,
    databases: &LabDatabases,
    proxy: &Proxy,
) -> Result<String, DatabaseError> {
    let certificates = lab.certificates();
    let nodes = bootstrap::CoordinatorAccess {
        endpoints: &lab.endpoints(),
        trust_domain: &certificates.trust_domain,
        cert: &certificates.router.cert,
        key: &certificates.router.key,
        ca: &certificates.ca,
    };
    let (write, read) = (&proxy.write.to_string(), &proxy.read.to_string());
    let listens = bootstrap::ListenAddresses { service: &databases.service, write, read };
    let who = bootstrap::XdsClientIdentity {
        id: "lab",
        region: "",
        zone: "",
        round_trip: RouterRoundTripTime::SAME_REGION,
    };
    let bootstrap =
        bootstrap::envoy_bootstrap_json(&nodes, &who, &listens).map_err(DatabaseError::Spec)?;
    Ok(format!("{bootstrap:#}\n"))
}

fn haproxy_config(databases: &LabDatabases, proxy: &Proxy) -> Result<String, DatabaseError> {
    let bad = |error: &dyn std::fmt::Display| DatabaseError::Spec(error.to_string());
    let servers = databases.instances.iter().map(|instance| {
        Ok(haproxy::BackendServer {
            name: InstanceName::parse(&instance.id).map_err(|error| bad(&error))?,
            address: format!("{}:{}", instance.host, instance.port),
            health: instance.http.clone(),
        })
    });
    let text = haproxy::render(&haproxy::HaproxyConfig {
        partition: None,
        service: ServiceName::parse(&databases.service).map_err(|error| bad(&error))?,
        write: proxy.write.to_string(),
        read: proxy.read.to_string(),
        check_interval_ms: CHECK_INTERVAL_MS,
        check_method: haproxy::HaproxyCheckMethod::Http,
        socket: None,
        max_sessions: MAX_SESSIONS,
        round_trip: RouterRoundTripTime::SAME_REGION,
        tolerated_pause_ms: None,
        servers: servers.collect::<Result<_, DatabaseError>>()?,
    });
    Ok(with_read_weights(&text))
}

/// Adds an HAProxy `agent-check` to each read server, because only that kind of check can carry
/// `read_weights`. The write port stays as a plain `regent routes export` generates it, since the
/// benchmarks measure that configuration.
fn with_read_weights(text: &str) -> String {
    let (write, read) = text.split_at(text.rfind("\nlisten ").unwrap_or(text.len()));
    let weighted = |line: &str| match line.rsplit_once(" port ") {
        Some((_, port)) => {
            format!(
                "{line} agent-check agent-port {port} agent-inter 200ms agent-send \"read\\n\"\n"
            )
        }
        None => format!("{line}\n"),
    };
    write.to_owned() + &read.lines().map(weighted).collect::<String>()
}

/// Starts the lab's proxies, if any, and waits until their write ports reach the primary.
///
/// # Errors
/// Fails if a system call fails, or if a proxy exits or does not reach the primary in time.
pub async fn start(lab: &mut Lab) -> Result<(), DatabaseError> {
    for kind in ProxyKind::ALL {
        start_one(lab, kind).await?;
    }
    Ok(())
}

async fn start_one(lab: &mut Lab, kind: ProxyKind) -> Result<(), DatabaseError> {
    launch(lab, kind)?;
    let Some(databases) = &lab.databases else { return Ok(()) };
    let Some(proxy) = kind.find_in(databases) else { return Ok(()) };
    let access = databases.through_proxy(proxy);
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let error = match access.connect_writable(ClientTiming::STEADY, 0).await {
            Ok(_) => return Ok(()),
            Err(error) => error.to_string(),
        };
        let alive = proxy.process.as_ref().is_some_and(Process::is_alive);
        if !alive || Instant::now() >= deadline {
            let (what, proxy_log_tail) = (kind.as_str(), spawn::log_tail(&proxy.log));
            return Err(DatabaseError::Proxy { what, error, proxy_log_tail });
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn launch(lab: &mut Lab, kind: ProxyKind) -> Result<(), DatabaseError> {
    let Some(databases) = &lab.databases else { return Ok(()) };
    let Some(proxy) = kind.find_in(databases) else { return Ok(()) };
    let write = || format!("write {}", proxy.config.display());
    fs::write(&proxy.config, render_config(lab, databases, proxy)?)
        .map_err(system_error(write()))?;
    // Run the proxy as a single foreground process, so that the recorded PID is the proxy's own.
    let words: Vec<OsString> = match kind {
        ProxyKind::Haproxy => vec!["-db".into(), "-f".into(), proxy.config.clone().into()],
        // Hot restart is disabled because it makes Envoy exit together with the process that
        // started it.
        ProxyKind::Envoy => {
            let flags = ["--disable-hot-restart", "--concurrency", "1", "--log-level", "warning"];
            let config = ["-c".into(), proxy.config.clone().into()];
            config.into_iter().chain(flags.map(OsString::from)).collect()
        }
    };
    let what = format!("start {}", proxy.program.display());
    let process = spawn::spawn_detached(&proxy.program, &words, &lab.dir, &proxy.log)
        .map_err(system_error(what))?;
    let proxy = lab.databases.as_mut().and_then(|all| match kind {
        ProxyKind::Haproxy => all.haproxy.as_mut(),
        ProxyKind::Envoy => all.envoy.as_mut(),
    });
    if let Some(proxy) = proxy {
        proxy.process = Some(process);
    }
    lab.save().map_err(system_error(format!("write into {}", lab.dir.display())))
}

/// Resumes suspended proxies and restarts dead ones. Returns the names of the restarted proxies.
///
/// # Errors
/// Fails for the same reasons as `start`.
pub async fn revive(lab: &mut Lab) -> Result<Vec<String>, DatabaseError> {
    let mut started = Vec::new();
    for kind in ProxyKind::ALL {
        let proxy = lab.databases.as_ref().and_then(|all| kind.find_in(all));
        let Some(process) = proxy.map(|one| one.process.clone()) else { continue };
        match process.as_ref().map_or(ProcessState::Dead, Process::state) {
            ProcessState::Running => {}
            ProcessState::Frozen => {
                let thawed = process.map(|one| one.signal(ProcessSignal::Thaw)).transpose();
                thawed.map_err(system_error(format!("resume {}", kind.as_str())))?;
            }
            ProcessState::Dead => {
                start_one(lab, kind).await?;
                started.push(kind.as_str().to_owned());
            }
        }
    }
    Ok(started)
}

/// Stops the lab's proxies, and returns how many were alive.
///
/// # Errors
/// Fails if a process cannot be stopped.
pub async fn stop_all(databases: &LabDatabases) -> Result<usize, DatabaseError> {
    let mut ended = 0;
    for kind in ProxyKind::ALL {
        let process = kind.find_in(databases).and_then(|one| one.process.as_ref());
        let Some(process) = process.filter(|process| process.is_alive()) else { continue };
        process
            .terminate(STOP_GRACE)
            .await
            .map_err(system_error(format!("stop {}", kind.as_str())))?;
        ended += 1;
    }
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::databases::tests::lab;

    #[test]
    fn both_ports_have_every_instance_and_ask_its_agent() {
        let lab = lab();
        let databases = lab.databases.as_ref().expect("it has some");
        let proxy =
            Proxy::new(ProxyKind::Haproxy, "/usr/sbin/haproxy".into(), &lab.dir, [24_001, 24_002]);
        let text = render_config(&lab, databases, &proxy).expect("names are names");
        for line in ["bind 127.0.0.1:24001", "bind 127.0.0.1:24002"] {
            assert_eq!(text.matches(line).count(), 1, "{text}");
        }
        for at in 1..=3 {
            let line = format!("server pg{at} 127.0.0.1:2300{at} check port 2200{at}");
            assert_eq!(text.matches(&line).count(), 2, "{line}{text}");
            let weighted = format!("{line} agent-check agent-port 2200{at} ");
            assert_eq!(text.find(&weighted), text.rfind(&line), "only the read port: {text}");
        }
    }

    #[test]
    fn the_program_is_the_first_one_found_and_a_machine_may_have_none() {
        let scratch = std::env::temp_dir().join(format!("regent-haproxy-{}", std::process::id()));
        let places = ["none", "one", "two"].map(|name| scratch.join(name));
        assert_eq!(find_haproxy(places.iter().cloned()), None);
        for place in &places[1..] {
            fs::create_dir_all(place).expect("a directory");
            fs::write(place.join("haproxy"), "").expect("a file");
        }
        assert_eq!(find_haproxy(places.iter().cloned()), Some(places[1].join("haproxy")));
        fs::remove_dir_all(&scratch).expect("ours");
    }

    #[test]
    fn a_proxy_that_never_ran_is_shown_dead_with_where_it_will_be() {
        let view =
            Proxy::new(ProxyKind::Haproxy, "/usr/sbin/haproxy".into(), Path::new("/lab"), [1, 2])
                .status();
        let value = serde_json::to_value(&view).expect("plain data");
        assert_eq!((&value["life"], &value["pid"]), (&"dead".into(), &serde_json::Value::Null));
        assert_eq!(
            (&value["write"], &value["read"]),
            (&"127.0.0.1:1".into(), &"127.0.0.1:2".into())
        );
    }
}
