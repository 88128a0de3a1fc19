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

use super::{CLIENT_NAME, Network, NetworkError, space, system};

/// The bridge in the middle.
const HUB: &str = "bridge";
/// The longest name of a link that Linux allows.
const MAX_LINK_NAME: usize = 15;

/// A cable.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Line {
    /// To the switch and back.
    pub round_trip: Duration,
    /// Packets of a hundred that are lost, in each direction.
    pub loss_percent: f64,
}

impl Line {
    /// A cable that neither delays nor loses anything.
    pub const PERFECT: Self = Self { round_trip: Duration::ZERO, loss_percent: 0.0 };
}

/// Whether the programs that delay packets are there.
pub(super) fn survey() -> Result<(), NetworkError> {
    for program in ["vde_switch", "wirefilter"] {
        if space::program(program).is_none() {
            return Err(NetworkError::NoProgram { program, package: "vde2" });
        }
    }
    Ok(())
}

impl Network {
    /// Makes a bridge for each region that is away from the middle, and moves the caller into the first.
    pub(super) fn lay_regions(&self) -> Result<(), NetworkError> {
        let switch = self.space("switch");
        for (at, region) in self.regions.iter().enumerate() {
            let Some(bridge) = self.bridge_of(at) else { continue };
            let what = format!("create the network of region {}", region.name);
            let script = format!("link add {bridge} type bridge\nlink set {bridge} up\n");
            space::ip(&what, Some(&switch), &script)?;
            let round_trip = Duration::from_millis(2 * region.to_hub_ms);
            self.wire(&what, &bridge, [&bridge, HUB], Line { round_trip, loss_percent: 0.0 })?;
        }
        let home = self.home(CLIENT_NAME);
        let script = format!("link set {CLIENT_NAME} master {home}\n");
        space::ip("connect `client` to the network of its region", Some(&switch), &script)
    }

    fn bridge_of(&self, region: usize) -> Option<String> {
        let is_away = self.regions.get(region).is_some_and(|region| region.to_hub_ms > 0);
        is_away.then(|| format!("region{region}"))
    }

    /// The bridge that a machine is plugged into.
    pub(super) fn home(&self, machine: &str) -> String {
        let found = self.machines.iter().find(|one| one.name == machine).map(|one| &one.region);
        let first = self.regions.first().map(|region| &region.name);
        let region = if machine == CLIENT_NAME { first } else { found };
        region.map_or_else(|| HUB.to_owned(), |region| self.bridge_in(region))
    }

    /// The bridge that the machines of a region are plugged into.
    pub(super) fn bridge_in(&self, region: &str) -> String {
        let at = self.regions.iter().position(|one| one.name == region);
        at.and_then(|at| self.bridge_of(at)).unwrap_or_else(|| HUB.to_owned())
    }

    /// Gives every machine that `word` means this cable, in place of the one that it has.
    ///
    /// # Errors
    /// A name is not known, VDE is not installed, or the switch refused.
    pub fn lay(&self, word: &str, line: Line) -> Result<Vec<String>, NetworkError> {
        survey()?;
        let machines: Vec<String> = self.parties(word)?.into_iter().map(|(name, _)| name).collect();
        for machine in &machines {
            self.pull(machine)?;
            if line != Line::PERFECT {
                self.lay_one(machine, line)?;
            }
        }
        Ok(machines)
    }

    fn lay_one(&self, machine: &str, line: Line) -> Result<(), NetworkError> {
        let what = format!("set up the slow link of {machine}");
        let (switch, bridge) = (self.space("switch"), link("l", machine));
        let script = format!("link add {bridge} type bridge\nlink set {bridge} up\n");
        space::ip(&what, Some(&switch), &script)?;
        self.wire(&what, machine, [&bridge, &self.home(machine)], line)?;
        space::ip(&what, Some(&switch), &format!("link set {machine} master {bridge}\n"))
    }

    /// Joins two bridges by a line.
    fn wire(
        &self,
        what: &str,
        name: &str,
        bridges: [&str; 2],
        line: Line,
    ) -> Result<(), NetworkError> {
        let switch = self.space("switch");
        let [near, far] = ["n", "f"].map(|side| link(side, name));
        let dir = self.line_dir(name);
        std::fs::create_dir_all(&dir).map_err(|source| system(what, source))?;
        let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
        for (tap, sockets) in [(&near, "near"), (&far, "far")] {
            let pid = path(&format!("{sockets}.pid"));
            let words = ["-s", &path(sockets), "-tap", tap, "-d", "-p", &pid];
            space::run(what, Some(&switch), "vde_switch", &words, "")?;
        }
        let ends = format!("{}:{}", path("near"), path("far"));
        // Half of it for each direction.
        let delay = (line.round_trip.as_micros() / 2).div_ceil(1_000).to_string();
        let loss = line.loss_percent.to_string();
        let (manage, pid) = (path("manage"), path("wire.pid"));
        let words =
            ["-v", &ends, "-d", &delay, "-l", &loss, "-M", &manage, "--daemon", "--pidfile", &pid];
        space::run(what, Some(&switch), "wirefilter", &words, "")?;
        let [one, other] = bridges;
        let script = format!(
            "link set {near} master {one}\n\
             link set {far} master {other}\n\
             link set {near} up\n\
             link set {far} up\n"
        );
        space::ip(what, Some(&switch), &script)
    }

    /// Takes the line of a machine away, if it has one, and plugs the machine into the switch again.
    fn pull(&self, machine: &str) -> Result<(), NetworkError> {
        let (dir, switch) = (self.line_dir(machine), self.space("switch"));
        if !dir.exists() {
            return Ok(());
        }
        let what = format!("remove the slow link of {machine}");
        for name in ["wire.pid", "near.pid", "far.pid"] {
            let text = std::fs::read_to_string(dir.join(name)).unwrap_or_default();
            if let Ok(pid) = text.trim().parse::<i32>()
                && self.pids().contains(&pid)
            {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        let (bridge, home) = (link("l", machine), self.home(machine));
        let script = format!("link set {machine} master {home}\nlink del {bridge}\n");
        space::ip(&what, Some(&switch), &script)?;
        std::fs::remove_dir_all(&dir).map_err(|source| system(&what, source))
    }

    /// Ends the programs of all lines.
    pub(super) fn end_lines(&self) -> io::Result<()> {
        for pid in self.pids() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        match std::fs::remove_dir_all(self.lines_dir()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The processes in the switch's namespace: the programs of lines, and no other.
    fn pids(&self) -> Vec<i32> {
        let said = space::said(
            "list the processes of the slow links",
            &["netns", "pids", &self.space("switch")],
        );
        said.unwrap_or_default().split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Sockets have short paths only, and the lab's directory may have a long one.
    fn lines_dir(&self) -> PathBuf {
        PathBuf::from("/run").join(&self.id)
    }

    fn line_dir(&self, machine: &str) -> PathBuf {
        self.lines_dir().join(machine)
    }
}

/// The name of a link of a machine's line.
fn link(side: &str, machine: &str) -> String {
    let mut name = format!("{side}-{machine}");
    name.truncate(MAX_LINK_NAME);
    name
}
