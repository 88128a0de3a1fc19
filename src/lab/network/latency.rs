//! Distance: the cable of a machine or of a whole region gets a delay and loses packets.
//!
//! ```text
//!  machine ──veth── pg1 ─ near bridge ─ tap ─ vde_switch ─ wirefilter ─ vde_switch ─ tap ─ bridge
//! ```
//!
//! Many kernels lack netem, so the programs of VDE carry the packets. They run in the switch's namespace,
//! and end with it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{CLIENT_NAME, Network, NetworkError, netns, system_error};

/// The bridge in the middle.
const HUB: &str = "bridge";
/// The longest name of a link that Linux allows.
const MAX_LINK_NAME: usize = 15;

/// A cable.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LinkQuality {
    /// To the switch and back.
    pub round_trip: Duration,
    /// Packets of a hundred that are lost, in each direction.
    pub loss_percent: f64,
}

impl LinkQuality {
    /// A cable that neither delays nor loses anything.
    pub const PERFECT: Self = Self { round_trip: Duration::ZERO, loss_percent: 0.0 };
}

/// Whether the programs that delay packets are there.
pub(super) fn check_vde_installed() -> Result<(), NetworkError> {
    for program in ["vde_switch", "wirefilter"] {
        if netns::find_program(program).is_none() {
            return Err(NetworkError::NoProgram { program, package: "vde2" });
        }
    }
    Ok(())
}

impl Network {
    /// Makes a bridge for each region that is away from the middle, and moves the caller into the first.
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

    /// Gives every machine that `word` means this cable, in place of the one that it has.
    ///
    /// # Errors
    /// A name is not known, VDE is not installed, or the switch refused.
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

    /// Joins two bridges by a line.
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
        // Half of it for each direction.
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

    /// Takes the line of a machine away, if it has one, and plugs the machine into the switch again.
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

    /// Ends the programs of all lines.
    pub(super) fn stop_slow_links(&self) -> io::Result<()> {
        for pid in self.vde_pids() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        match std::fs::remove_dir_all(self.sockets_dir()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The processes in the switch's namespace: the programs of lines, and no other.
    fn vde_pids(&self) -> Vec<i32> {
        let said = netns::ip_output(
            "list the processes of the slow links",
            &["netns", "pids", &self.namespace_of("switch")],
        );
        said.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Sockets have short paths only, and the lab's directory may have a long one.
    fn sockets_dir(&self) -> PathBuf {
        PathBuf::from("/run").join(&self.id)
    }

    fn link_sockets_dir(&self, machine: &str) -> PathBuf {
        self.sockets_dir().join(machine)
    }
}

/// The name of a link of a machine's line.
fn interface_name(side: &str, machine: &str) -> String {
    let mut name = format!("{side}-{machine}");
    name.truncate(MAX_LINK_NAME);
    name
}
