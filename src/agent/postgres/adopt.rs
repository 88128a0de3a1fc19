//! `regent agent adopt`: turns a PostgreSQL server that Regent did not set up into an instance of a
//! service.
//!
//! It refuses to adopt a data directory while an agent, or another program that starts servers, is
//! using it. It stops the server only after all checks have passed, because clients are interrupted
//! from that stop until Regent grants the primary role.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_engine::postgres::{
    AdoptionOptions, AdoptionReport, AdoptionService, Postgres, RetiredSlots, RunningServer,
};
use regent_engine::{DiskError, RebuildError};
use regent_rpc::tls::Tls;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use super::options::engine_options;
use super::patroni_member;
use crate::config::AgentConfig;
use crate::config::host_rules::HostRules;
use crate::local::host_and_port;
use crate::postgres::declared;
use crate::postgres::declared::DeclarationStatus;

/// Process names of other cluster managers, which would restart a server that Regent has stopped.
const OTHER_MANAGERS: [&str; 4] = ["patroni", "repmgrd", "pg_autoctl", "stolon-keeper"];
/// The directories in which systemd units are installed or masked.
const SYSTEMD_UNIT_DIRS: [&str; 3] =
    ["/etc/systemd/system", "/lib/systemd/system", "/usr/lib/systemd/system"];
/// Interval between checks whether the server has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a standby to replay `--prepare`. A healthy standby needs milliseconds.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The options of `regent agent adopt`.
#[derive(Clone, Debug)]
pub struct AdoptOptions {
    /// The operator's choices that are passed to the engine.
    pub choices: AdoptionOptions,
    /// If false, only report what would be done.
    pub apply: bool,
    /// Only prepare a running primary, without interrupting it: create the roles, and the passfile
    /// that adopting its standbys requires.
    pub prepare: bool,
    /// Allow stopping a running server, which disconnects its clients.
    pub interrupt: bool,
    /// Allow replacing the server's own TLS certificate by the one in `[postgres.tls]`.
    pub replace_certificate: bool,
    /// The caller masks the distribution's systemd units, so they are no obstacle. Nothing is changed
    /// in that case, because the caller has not masked them yet.
    pub caller_masks_units: bool,
    /// Timeout of the clean shutdown.
    pub stop_timeout: Duration,
    /// Called with the remaining time while the adoption waits for a standby to replay `--prepare`.
    pub on_wait: fn(Duration),
}

/// The result of `regent agent adopt`: what was found, and what was done.
#[derive(Clone, Debug)]
pub struct Adoption {
    /// The state of the PostgreSQL cluster before the adoption.
    pub inventory: AdoptionReport,
    /// True if Regent now manages the data directory.
    pub done: bool,
    /// True if the server is prepared, so that its standbys can be adopted before it.
    pub prepared: bool,
    /// How long clients have been unable to write. `None` if the adoption stopped no server.
    pub stopped_for: Option<Duration>,
    /// What became of the replication slots of Patroni's members.
    pub slots: RetiredSlots,
    /// The systemd units that the caller has to mask, if it has offered to.
    pub units_to_mask: Vec<String>,
}

/// The reason why an adoption failed.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// A problem with PostgreSQL's files or binaries.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Creating the roles or writing the settings failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// The stop signal could not be sent to the server.
    #[error("cannot stop the server, process {pid}")]
    Signal {
        /// The pid of the postmaster.
        pid: i32,
        #[source]
        source: std::io::Error,
    },
    /// The server did not stop in time.
    #[error("the server (process {pid}) is still running {within:?} after it was told to stop")]
    Runs {
        /// The pid of the postmaster.
        pid: i32,
        /// The timeout that was exceeded.
        within: Duration,
    },
}

/// Inspects the server, and adopts it if `options.apply` is set and no obstacle was found.
///
/// # Errors
/// [`AdoptError`]. A server that was already stopped stays stopped, and the adoption can be
/// repeated.
pub async fn adopt(
    config: &AgentConfig,
    tls: Arc<Tls>,
    options: &AdoptOptions,
) -> Result<Adoption, AdoptError> {
    let postgres = Postgres::new(engine_options(config))?;
    let declared = declared::fetch_declaration(config, tls).await;
    let service = declared.as_ref().map(|it| describe_service(config, it)).unwrap_or_default();
    let mut inventory = inspect_after_replay(&postgres, &service, options).await?;
    let stops_primary = !options.prepare && !inventory.is_standby && inventory.running.is_some();
    if let Some(declared) = declared.as_ref().ok().filter(|_| stops_primary) {
        check_restart(config, declared, &mut inventory);
    }
    inventory.obstacles.extend(declaration_obstacle(config, declared, inventory.is_standby));
    add_host_obstacles(config, options, &mut inventory);
    // `--prepare` stops nothing, so the old cluster manager may keep running and answering health
    // checks.
    let units_to_mask = match options.prepare {
        true => Vec::new(),
        false => check_other_starters(config, options, &mut inventory),
    };
    let mut adoption = Adoption {
        inventory,
        done: false,
        prepared: false,
        stopped_for: None,
        slots: RetiredSlots::default(),
        units_to_mask,
    };
    let (inventory, choices) = (&adoption.inventory, &options.choices);
    if !options.apply || options.caller_masks_units || !inventory.obstacles.is_empty() {
        return Ok(adoption);
    }
    postgres.prepare_running_for_adoption(inventory, choices).await?;
    adoption.prepared = true;
    if options.prepare {
        return Ok(adoption);
    }
    adoption.slots = postgres.retire_member_slots(inventory, choices).await?;
    let mut stopped = None;
    if let Some(running) = &inventory.running {
        stopped = Some(Instant::now());
        stop(running, options.stop_timeout).await?;
    }
    let config_file = Some(inventory.config_file());
    postgres.adopt(&AdoptionOptions { config_file, ..choices.clone() }).await?;
    Ok(Adoption { done: true, stopped_for: stopped.map(|at| at.elapsed()), ..adoption })
}

fn describe_service(config: &AgentConfig, declared: &DeclarationStatus) -> AdoptionService {
    let (own, others): (Vec<_>, Vec<_>) =
        declared.instances.iter().partition(|it| it.name == config.instance.as_str());
    let patronis = running_managers().into_iter().filter(|(_, name)| *name == "patroni");
    let members = patronis.filter_map(|(pid, _)| patroni_member::name_of_process(pid));
    let is_forbidden = HostRules::from_config(&config.postgres).forbids_access();
    AdoptionService {
        peers: others.iter().map(|it| it.name.clone()).collect(),
        own_names: members.chain([config.instance.to_string()]).collect(),
        host: own.first().and_then(|it| host_and_port(&it.address)).map(|(host, _)| host),
        access: declared.access.clone().filter(|_| !is_forbidden),
    }
}

/// Inspects the server, and briefly waits for a standby that has not replayed `--prepare` yet.
async fn inspect_after_replay(
    postgres: &Postgres,
    service: &AdoptionService,
    options: &AdoptOptions,
) -> Result<AdoptionReport, DiskError> {
    let deadline = Instant::now() + REPLAY_TIMEOUT;
    loop {
        let inventory = postgres.inspect_for_adoption(&options.choices, service).await?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        if !inventory.awaits_replay || options.prepare || remaining.is_zero() {
            return Ok(inventory);
        }
        (options.on_wait)(remaining);
        tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
    }
}

/// Adds the obstacles that follow from the agent's own state, and from missing options.
fn add_host_obstacles(
    config: &AgentConfig,
    options: &AdoptOptions,
    inventory: &mut AdoptionReport,
) {
    inventory
        .obstacles
        .extend(crate::state::owner::check(&config.host()).err().map(|it| it.to_string()));
    if let Some(own) = inventory.replaced_certificate.as_ref().map(|it| it.display()) {
        match options.replace_certificate {
            true => inventory.replaced.push(format!("the server's TLS certificate {own}")),
            false => inventory.obstacles.push(format!(
                "[postgres.tls] in the agent's config file would replace the server's certificate \
                 {own}, which clients may verify: enter that certificate there, or pass \
                 --replace-certificate"
            )),
        }
    }
    if std::os::unix::net::UnixStream::connect(config.state_dir.join("fencer/socket")).is_ok() {
        let why = "Regent's watchdog process (the fencer) is already running for this agent: stop the \
             agent and the fencer";
        inventory.obstacles.push(why.to_owned());
    }
    if config.fencer == crate::guard::container::FencerMode::Container
        && config.postgres.data_dir.join("postmaster.pid").exists()
    {
        let why = "postmaster.pid may belong to a server in another container: shut that server \
            down cleanly";
        inventory.obstacles.push(why.to_owned());
    }
    if options.prepare && (inventory.is_standby || inventory.running.is_none()) {
        inventory
            .obstacles
            .push("--prepare works only on a running primary: omit --prepare".to_owned());
    }
    let cuts = options.apply && !options.prepare;
    if let (Some(running), true, false) = (&inventory.running, cuts, options.interrupt) {
        let pid = running.pid;
        let how = "pass --interrupt to allow disconnecting its clients, or stop it first";
        inventory.obstacles.push(format!("PostgreSQL is running as process {pid}: {how}"));
    }
}

/// Performs a fast shutdown: clients are disconnected, their transactions roll back, and standbys
/// receive all WAL.
async fn stop(running: &RunningServer, within: Duration) -> Result<(), AdoptError> {
    let pid = running.pid;
    let failed = |source: rustix::io::Errno| AdoptError::Signal { pid, source: source.into() };
    let Some(of) = Pid::from_raw(pid) else { return Ok(()) };
    // Use a pidfd, because the pid could be reused between two checks.
    let process = match pidfd_open(of, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        opened => opened.map_err(failed)?,
    };
    match pidfd_send_signal(&process, Signal::INT) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        sent => sent.map_err(failed)?,
    }
    let deadline = Instant::now() + within;
    loop {
        let mut ends = [rustix::event::PollFd::new(&process, rustix::event::PollFlags::IN)];
        let now = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
        if rustix::event::poll(&mut ends, Some(&now)).map_err(failed)? > 0 {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(AdoptError::Runs { pid, within });
        }
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

/// Records what would keep the coordinators from starting this primary after it has been stopped.
fn check_restart(config: &AgentConfig, declared: &DeclarationStatus, report: &mut AdoptionReport) {
    let (service, role) = (&config.service, declared.role.as_ref());
    if role.is_some_and(|role| role.paused.is_some()) {
        report.obstacles.push(format!(
            "{service} is paused, so Regent would not start this primary again: run `regent resume \
             {service}` first"
        ));
    }
    let has_reported =
        |name: &str| role.iter().flat_map(|it| &it.instances).any(|it| it.instance == name);
    let others = declared.instances.iter().map(|it| it.name.as_str());
    let missing: Vec<_> =
        others.filter(|name| *name != config.instance.as_str() && !has_reported(name)).collect();
    if !missing.is_empty() {
        report.notes.push(format!(
            "Regent starts this primary only when all agents have reported, so writes stay down \
             until you have started the agents of {}",
            missing.join(", ")
        ));
    }
}

/// Returns the reason why the service's declaration does not allow this adoption, if there is one.
fn declaration_obstacle(
    config: &AgentConfig,
    asked: Result<DeclarationStatus, String>,
    is_standby: bool,
) -> Option<String> {
    let (service, instance) = (&config.service, &config.instance);
    let declared = match asked {
        Ok(declared) => declared,
        Err(why) => return Some(why),
    };
    if !declared.is_service_declared {
        return Some(format!("{service} is not declared: declare it with `regent services apply`"));
    }
    if !declared.is_instance_declared {
        return Some(format!(
            "{service} has no instance {instance}: correct the declaration or the agent's \
             configuration"
        ));
    }
    if declared.has_source && declared.latest_primary().is_none() {
        return Some(format!(
            "{service} is declared to follow an external primary, so it would not start this data \
             directory: remove policy.follow"
        ));
    }
    let holder = declared.latest_primary().filter(|_| !is_standby)?;
    Some(format!(
        "{service} already has a primary, {holder}: only standbys of that primary can be adopted"
    ))
}

/// Records everything else that could start a server on this host: other cluster managers and
/// systemd units. Returns the units that the caller has offered to mask.
fn check_other_starters(
    config: &AgentConfig,
    options: &AdoptOptions,
    inventory: &mut AdoptionReport,
) -> Vec<String> {
    inventory.obstacles.extend(running_managers().into_iter().map(|(pid, name)| {
        format!("{name} is running on this host (process {pid}): stop it and keep it from starting")
    }));
    if !Path::new("/run/systemd/system").is_dir() {
        return Vec::new();
    }
    let running = inventory.running.as_ref();
    let units = candidate_units(&config.postgres.data_dir, running, inventory.version);
    let mut to_mask = Vec::new();
    for unit in units.into_iter().filter(|unit| is_unit_startable(unit)) {
        let risk = format!("the systemd unit {unit} could start PostgreSQL outside Regent");
        if options.caller_masks_units && unit.starts_with("postgresql") {
            inventory.notes.push(format!("{risk}, so `regent-adopt --yes` will mask it"));
            to_mask.push(unit);
        } else {
            inventory.obstacles.push(format!("{risk}: systemctl mask {unit}"));
        }
    }
    to_mask
}

/// Finds running processes whose executable or script has the name of another cluster manager.
fn running_managers() -> Vec<(i32, &'static str)> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let of = |pid: i32| {
        let words = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let mut names = words
            .split(|byte| *byte == 0)
            .take(3)
            .filter_map(|word| Path::new(std::str::from_utf8(word).ok()?).file_name()?.to_str());
        names.find_map(|name| OTHER_MANAGERS.into_iter().find(|rival| *rival == name))
    };
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| Some((pid, of(pid)?))).collect()
}

/// Returns the systemd units that might start this data directory: the unit in which the server
/// runs, and the distribution's usual unit for this path.
fn candidate_units(data_dir: &Path, running: Option<&RunningServer>, version: u32) -> Vec<String> {
    let cgroup = running
        .and_then(|it| std::fs::read_to_string(format!("/proc/{}/cgroup", it.pid)).ok())
        .unwrap_or_default();
    let mut units = services_in(&cgroup);
    let parts: Vec<_> = data_dir.iter().filter_map(|part| part.to_str()).collect();
    match parts.as_slice() {
        [.., "postgresql", of, name] => units.push(format!("postgresql@{of}-{name}.service")),
        [.., "pgsql", "data"] => units.push("postgresql.service".to_owned()),
        [.., "pgsql", of, "data"] => units.push(format!("postgresql-{of}.service")),
        _ => units.push(format!("postgresql-{version}.service")),
    }
    units.sort();
    units.dedup();
    units
}

/// Returns the services in the text of `/proc/PID/cgroup` that could start the process again.
///
/// A server that an operator started by hand can run in the service of the operator's login. That
/// service will not start it again, and masking it would lock the operator out.
fn services_in(cgroup: &str) -> Vec<String> {
    const LOGIN_SERVICES: [&str; 7] =
        ["ssh", "sshd", "dropbear", "getty", "serial-getty", "console-getty", "user"];
    let is_login =
        |unit: &str| unit.split(['@', '.']).next().is_some_and(|it| LOGIN_SERVICES.contains(&it));
    let units = cgroup.lines().filter_map(|line| line.rsplit('/').next());
    units.filter(|unit| unit.ends_with(".service") && !is_login(unit)).map(str::to_owned).collect()
}

/// True if the unit is installed and not masked. An instance of a template counts as installed if
/// the template is.
fn is_unit_startable(unit: &str) -> bool {
    let template = unit.split_once('@').map(|(name, _)| format!("{name}@.service"));
    let names = [Some(unit.to_owned()), template];
    let at = |name: &String| {
        SYSTEMD_UNIT_DIRS.iter().map(|dir| Path::new(dir).join(name)).find(|it| exists(it))
    };
    let masked = |path: &PathBuf| {
        std::fs::read_link(path).is_ok_and(|target| target == Path::new("/dev/null"))
    };
    names.iter().flatten().find_map(at).is_some_and(|path| !masked(&path))
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_of_a_login_is_never_one_to_mask() {
        let cgroup = "2:cpu:/system.slice/ssh.service\n1:pids:/system.slice/sshd@7-10.0.0.1.service\n\
                      0::/system.slice/patroni.service\n";
        assert_eq!(services_in(cgroup), ["patroni.service"]);
    }

    #[test]
    fn units_are_found_by_the_place_of_the_data() {
        let units = |dir: &str| candidate_units(Path::new(dir), None, 15);
        assert_eq!(units("/var/lib/postgresql/15/main"), ["postgresql@15-main.service"]);
        assert_eq!(units("/var/lib/pgsql/15/data"), ["postgresql-15.service"]);
        assert_eq!(units("/var/lib/pgsql/data"), ["postgresql.service"]);
        assert!(!is_unit_startable("regent-no-such-unit@1.service"));
    }
}
