//! Adds latency and packet loss to the link of a machine or of a whole region.
//!
//! ```text
//!  machine ──veth── pg1 ─ near bridge ─ tap ─ vde_switch ─ wirefilter ─ vde_switch ─ tap ─ bridge
//! ```
//!
//! Many kernels lack netem, so the packets pass through the programs of VDE (Virtual Distributed
//! Ethernet). These run in the switch's namespace, and are stopped when the network is removed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{CLIENT_NAME, Network, NetworkError, netns, system_error};

/// Name of the central bridge, which connects the regions.
const HUB: &str = "bridge";
/// Maximum length of a network interface name on Linux.
const MAX_LINK_NAME: usize = 15;

/// The latency and packet loss of a simulated link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkQuality {
    /// Round-trip time between the machine and the switch.
    pub round_trip: Duration,
    /// Percentage of packets lost in each direction.
    pub loss_percent: f64,
}

impl LinkQuality {
    /// A link without latency or packet loss.
    pub const PERFECT: Self = Self { round_trip: Duration::ZERO, loss_percent: 0.0 };
}

/// Checks that the VDE programs that delay packets are installed.
pub(super) fn check_vde_installed() -> Result<(), NetworkError> {
    for program in ["vde_switch", "wirefilter"] {
        if netns::find_program(program).is_none() {
            return Err(NetworkError::NoProgram { program, package: "vde2" });
        }
    }
    Ok(())
}

impl Network {
    /// Creates a bridge for each region that has latency to the central bridge, and connects the
    /// host's clients to the first region.
    pub(super) fn create_region_bridges(&self) -> Result<(), NetworkError> {
        let switch = self.namespace_of("switch");
        for (at, region) in self.regions.iter().enumerate() {
            let Some(bridge) = self.remote_region_bridge(at) else { continue };
            let what = format!("create the network of region {}", region.name);
            let script = format!("link add {bridge} type bridge\nlink set {bridge} up\n");
            netns::ip(&what, Some(&switch), &script)?;
            let round_trip = Duration::from_millis(2 * region.to_hub_ms);
            self.connect_bridges(
                &what,
                &bridge,
                [&bridge, HUB],
                LinkQuality { round_trip, loss_percent: 0.0 },
            )?;
        }
        let home = self.machine_bridge(CLIENT_NAME);
        let script = format!("link set {CLIENT_NAME} master {home}\n");
        netns::ip("connect `client` to the network of its region", Some(&switch), &script)
    }

    fn remote_region_bridge(&self, region: usize) -> Option<String> {
        let is_away = self.regions.get(region).is_some_and(|region| region.to_hub_ms > 0);
        is_away.then(|| format!("region{region}"))
    }

    /// The bridge that a machine is plugged into.
    pub(super) fn machine_bridge(&self, machine: &str) -> String {
        let found = self.machines.iter().find(|one| one.name == machine).map(|one| &one.region);
        let first = self.regions.first().map(|region| &region.name);
        let region = if machine == CLIENT_NAME { first } else { found };
        region.map_or_else(|| HUB.to_owned(), |region| self.region_bridge(region))
    }

    /// The bridge that the machines of a region are plugged into.
    pub(super) fn region_bridge(&self, region: &str) -> String {
        let at = self.regions.iter().position(|one| one.name == region);
        at.and_then(|at| self.remote_region_bridge(at)).unwrap_or_else(|| HUB.to_owned())
    }

    /// Sets the latency and packet loss of every machine that `word` refers to, and returns the
    /// names of those machines.
    ///
    /// # Errors
    /// Fails if the name is unknown, VDE is not installed, or a network command fails.
    pub fn set_link_quality(
        &self,
        word: &str,
        line: LinkQuality,
    ) -> Result<Vec<String>, NetworkError> {
        check_vde_installed()?;
        let machines: Vec<String> =
            self.resolve_machines(word)?.into_iter().map(|(name, _)| name).collect();
        for machine in &machines {
            self.remove_slow_link(machine)?;
            if line != LinkQuality::PERFECT {
                self.add_slow_link(machine, line)?;
            }
        }
        Ok(machines)
    }

    fn add_slow_link(&self, machine: &str, line: LinkQuality) -> Result<(), NetworkError> {
        let what = format!("set up the slow link of {machine}");
        let (switch, bridge) = (self.namespace_of("switch"), interface_name("l", machine));
        let script = format!("link add {bridge} type bridge\nlink set {bridge} up\n");
        netns::ip(&what, Some(&switch), &script)?;
        self.connect_bridges(&what, machine, [&bridge, &self.machine_bridge(machine)], line)?;
        netns::ip(&what, Some(&switch), &format!("link set {machine} master {bridge}\n"))
    }

    /// Connects two bridges through a link with the given latency and packet loss.
    fn connect_bridges(
        &self,
        what: &str,
        name: &str,
        bridges: [&str; 2],
        line: LinkQuality,
    ) -> Result<(), NetworkError> {
        let switch = self.namespace_of("switch");
        let [near, far] = ["n", "f"].map(|side| interface_name(side, name));
        let dir = self.link_sockets_dir(name);
        std::fs::create_dir_all(&dir).map_err(|source| system_error(what, source))?;
        let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
        for (tap, sockets) in [(&near, "near"), (&far, "far")] {
            let pid = path(&format!("{sockets}.pid"));
            let words = ["-s", &path(sockets), "-tap", tap, "-d", "-p", &pid];
            netns::run(what, Some(&switch), "vde_switch", &words, "")?;
        }
        let ends = format!("{}:{}", path("near"), path("far"));
        // Each direction gets half of the round-trip time.
        let delay = (line.round_trip.as_micros() / 2).div_ceil(1_000).to_string();
        let loss = line.loss_percent.to_string();
        let (manage, pid) = (path("manage"), path("wire.pid"));
        let words =
            ["-v", &ends, "-d", &delay, "-l", &loss, "-M", &manage, "--daemon", "--pidfile", &pid];
        netns::run(what, Some(&switch), "wirefilter", &words, "")?;
        let [one, other] = bridges;
        let script = format!(
            "link set {near} master {one}\n\
             link set {far} master {other}\n\
             link set {near} up\n\
             link set {far} up\n"
        );
        netns::ip(what, Some(&switch), &script)
    }

    /// Removes a machine's slow link, if any, and reconnects the machine directly to the switch.
    fn remove_slow_link(&self, machine: &str) -> Result<(), NetworkError> {
        let (dir, switch) = (self.link_sockets_dir(machine), self.namespace_of("switch"));
        if !dir.exists() {
            return Ok(());
        }
        let what = format!("remove the slow link of {machine}");
        for name in ["wire.pid", "near.pid", "far.pid"] {
            let text = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
            if let Ok(pid) = text.trim().parse::<i32>()
                && self.vde_pids().contains(&pid)
            {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let (bridge, home) = (interface_name("l", machine), self.machine_bridge(machine));
        let script = format!("link set {machine} master {home}\nlink del {bridge}\n");
        netns::ip(&what, Some(&switch), &script)?;
        std::fs::remove_dir_all(&dir).map_err(|source| system_error(&what, source))
    }

    /// Kills the VDE processes of all slow links and removes their sockets.
    pub(super) fn stop_slow_links(&self) -> io::Result<()> {
        for pid in self.vde_pids() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        match std::fs::remove_dir_all(self.sockets_dir()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the PIDs in the switch's namespace, where only the VDE programs run.
    fn vde_pids(&self) -> Vec<i32> {
        let said = netns::ip_output(
            "list the processes of the slow links",
            &["netns", "pids", &self.namespace_of("switch")],
        );
        said.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Returns the directory for VDE's sockets. It is under `/run` because the lab's own path may
    /// exceed the length limit of a Unix socket path.
    fn sockets_dir(&self) -> PathBuf {
        PathBuf::from("/run").join(&self.id)
    }

    fn link_sockets_dir(&self, machine: &str) -> PathBuf {
        self.sockets_dir().join(machine)
    }
}

/// Returns the name of one network interface of a machine's slow link.
fn interface_name(side: &str, machine: &str) -> String {
    let mut name = format!("{side}-{machine}");
    name.truncate(MAX_LINK_NAME);
    name
}
