//! The conditions that persist over several steps of a lifecycle test. This module starts and ends
//! each condition, and lists the phrases with which Regent's output may report it.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use regent_lab::databases::owned;
use regent_lab::network::Cut;
use regent_lab::process::ProcessSignal as Signal;
use regent_report::life::Condition;

use super::birth::set;
use super::hosts::{append, own};
use super::world::{Done, Lasting, World, choose};
use crate::error::{Doing as _, Result, fail};

/// A slow replay stands still for the first time, and runs for the second.
const REPLAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(100));
/// A nearly full disk has room for the WAL of a life, and not for a second copy of the data.
const NEARLY_FULL_MIB: u64 = 160;
/// The machine must have no huge pages. `postgres -C` and a reload accept the setting, and a start fails.
const FAILS_A_START: &str = "huge_pages = on\n";
const CUT: &str = "life";
/// The hard RPO. It leaves room for each ttl that a step declares.
pub const RPO_MS: u64 = 10_000;
/// The nodes need this time to notice a condition. A step within it would try a race, and not the condition.
const NOTICED: Duration = Duration::from_secs(3);

/// The agent looks at the archive once a minute, and then adds what is missing.
const ARCHIVE_LINGERS: Duration = Duration::from_secs(70);
const DISK: &[&str] = &["disk", "room", "space", "mib free"];

/// A screen that names a condition has one of these words.
fn words(condition: Condition) -> &'static [&'static str] {
    match condition {
        Condition::DeadStandby | Condition::SlowReplay | Condition::Cut => &[
            "standby",
            "candidate",
            "stream",
            "replication between the sites",
            "not replicating from each other",
            "not report",
            "not heard",
            "agent of",
            "no data for",
            "timeout expired",
        ],
        Condition::FailingStart => &["could not map", "starts_fail", "standby"],
        Condition::ArchiveAway => {
            &["repo", "empty archive", "archive lacks", "archive_", "archive would"]
        }
        Condition::NodeAway => &["node", "voter", "coordinator"],
        Condition::NearlyFullDisk => DISK,
        Condition::Paused => &["pause"],
        Condition::Frozen => &["freeze", "frozen"],
        Condition::AsksFirst => &["approval"],
        Condition::Holds | Condition::Relays => &[],
        Condition::HardRpo => &["rpo"],
    }
}

impl World<'_> {
    /// Ends the conditions that are not wanted, and begins the others.
    pub fn set_conditions(&mut self, desired: &[Condition], pick: u64) -> Done {
        let (keep, end): (Vec<_>, Vec<_>) = std::mem::take(&mut self.lasting)
            .into_iter()
            .partition(|it| desired.contains(&it.condition));
        self.lasting = keep;
        if !end.is_empty() {
            end.into_iter().try_for_each(|lasting| self.end(lasting))?;
            self.settle()?;
        }
        let new: Vec<_> = desired.iter().filter(|it| !self.is_under(**it)).collect();
        for &condition in &new {
            let lasting = self.begin(*condition, pick)?;
            self.story.note(&format!("{condition} begins {}", lasting.on));
            self.lasting.push(lasting);
        }
        if new.iter().any(|it| it.takes_spare()) { self.pass(NOTICED) } else { Ok(()) }
    }

    /// Ends the chore and each condition, as an operator who has read the screen.
    pub fn relieve(&mut self) -> Done {
        self.end_chore();
        std::mem::take(&mut self.lasting).into_iter().try_for_each(|lasting| self.end(lasting))
    }

    /// Whether a text names a condition that is in force or still has effects, the chore, or a refusal that
    /// the step expects.
    pub fn names_cause(&self, text: &str) -> bool {
        let lingering =
            self.ended.iter().filter(|(until, _)| *until > Instant::now()).map(|it| it.1);
        let conditions = self.lasting.iter().map(|it| it.condition).chain(lingering);
        let mut all: Vec<&str> = conditions.flat_map(words).copied().collect();
        all.extend(self.chore.iter().flat_map(|chore| chore.words).chain(self.current.may_refuse));
        all.extend(DISK.iter().filter(|_| self.shape.small_disk));
        // The command line comes first, and is no part of the answer.
        let answer = text.split_once("`: ").map_or(text, |(_, answer)| answer).to_lowercase();
        all.iter().any(|word| answer.contains(word))
    }

    /// The file of settings that each host's `postgresql.conf` includes.
    fn host_settings(&self) -> PathBuf {
        self.stage.base.join("hosts.conf")
    }

    /// Replaces the settings that the administrator keeps in a file of each host.
    pub fn write_host_settings(&self, text: &str) -> Result {
        let line = format!("include_if_exists '{}'", self.host_settings().display());
        for name in &self.members {
            let conf = self.instance(name)?.data_dir().join("postgresql.conf");
            if fs::read_to_string(&conf).is_ok_and(|text| !text.contains(&line)) {
                append(&conf, &line)?;
            }
        }
        Ok(fs::write(self.host_settings(), text)?)
    }

    /// The directory of the backup program's repository.
    pub fn repository(&self) -> Result<PathBuf> {
        Ok(self.stage.databases().archive_dir.doing("find the archive")?.join("repo"))
    }

    fn begin(&mut self, condition: Condition, pick: u64) -> Done<Lasting> {
        let (mut on, mut keeps, service) = (String::new(), None, self.service.clone());
        match condition {
            Condition::DeadStandby => {
                on = self.standby(pick)?;
                self.power_off(&on)?;
            }
            Condition::SlowReplay => {
                on = self.standby(pick)?;
                keeps = Some(self.slow_replay(&on)?);
            }
            Condition::Cut => {
                on = self.standby(pick)?;
                let cut = Cut { who: on.clone(), from: vec![self.primary()?], one_way: false };
                self.stage.lab().network.doing("find the network")?.drop_packets(
                    CUT,
                    &[cut],
                    100,
                )?;
            }
            Condition::FailingStart => self.write_host_settings(FAILS_A_START)?,
            Condition::ArchiveAway => {
                // A repository that is not mounted is an empty directory. One that is broken refuses each
                // access.
                let repository = self.repository()?;
                fs::rename(&repository, repository.with_extension("away"))?;
                fs::create_dir_all(&repository)?;
                own(
                    &repository,
                    &repository.with_extension("away"),
                    if pick.is_multiple_of(2) { 0o750 } else { 0 },
                )?;
            }
            Condition::NodeAway => {
                on = choose(&self.stage.lab().nodes, pick).doing("find a node")?.machine_name();
                self.power_off(&on)?;
            }
            Condition::NearlyFullDisk => {
                on = choose(&self.members, pick).doing("find an instance")?;
                self.leave_free_space(&on, Some(NEARLY_FULL_MIB))?;
            }
            Condition::Paused => drop(self.regent(&format!("pause {service} --reason life"))?),
            Condition::Frozen => on = self.freeze()?,
            Condition::AsksFirst | Condition::Holds | Condition::HardRpo | Condition::Relays => {
                self.set_policy(condition, true)?
            }
        }
        Ok(Lasting { condition, on, _keeps: keeps })
    }

    /// Declares one of the policies, or takes it back. Nodes of the previous release know none of them.
    pub fn set_policy(&mut self, policy: Condition, is_on: bool) -> Done {
        let either = |off: &str, on| toml::Value::from(if is_on { on } else { off });
        let (key, value) = match policy {
            Condition::AsksFirst => ("ask_before_failover", either("never", "always")),
            Condition::Holds if self.shape.lease => ("on_coordinator_loss", either("stop", "hold")),
            Condition::HardRpo => ("on_rpo", either("alarm", "block")),
            Condition::Relays => ("relays", is_on.into()),
            _ => return Ok(()),
        };
        if self.needs_level(19).is_err() {
            return Ok(());
        }
        let mut service = self.declaration()?;
        set(&mut service, &["policy", key], value);
        if policy == Condition::HardRpo {
            set(&mut service, &["policy", "rpo_ms"], if is_on { RPO_MS as i64 } else { 0 });
        }
        // A command may wait meanwhile, and this one must not disturb its files.
        fs::write(self.stage.base.join("policy.toml"), service.to_string())?;
        Ok(self.aside("services apply -f policy.toml").map(drop)?)
    }

    /// Freezes the service, and returns the number of the window.
    pub fn freeze(&mut self) -> Done<String> {
        self.regent(&format!("freeze add --service {} --until +1h --reason life", self.service))?;
        Ok(self.read("freeze list")?["windows"][0]["id"].to_string())
    }

    fn end(&mut self, lasting: Lasting) -> Done {
        let lingers =
            if lasting.condition == Condition::ArchiveAway { ARCHIVE_LINGERS } else { NOTICED };
        self.ended.push((Instant::now() + lingers, lasting.condition));
        let Lasting { condition, on, .. } = lasting;
        self.story.note(&format!("{condition} ends {on}"));
        match condition {
            // A step may have removed the instance.
            Condition::DeadStandby if !self.members.contains(&on) => {}
            Condition::DeadStandby | Condition::NodeAway => self.power_on(&on)?,
            Condition::SlowReplay => {}
            Condition::Cut => {
                if self.stage.network.stop_dropping(CUT)? == 0 {
                    fail::<()>("the cut has dropped no packet")?;
                }
            }
            Condition::FailingStart => self.write_host_settings("")?,
            Condition::ArchiveAway => {
                let repository = self.repository()?;
                crate::stage::retry(NOTICED, || Ok(fs::remove_dir_all(&repository)?))?;
                fs::rename(repository.with_extension("away"), repository)?;
            }
            Condition::NearlyFullDisk => self.leave_free_space(&on, None)?,
            Condition::Paused => {
                drop(self.aside(&format!("resume {} --reason life", self.service))?)
            }
            Condition::Frozen => drop(self.aside(&format!("freeze remove {on} --reason life"))?),
            Condition::AsksFirst | Condition::Holds | Condition::HardRpo | Condition::Relays => {
                self.set_policy(condition, false)?
            }
        }
        Ok(())
    }

    /// Stops the startup process of an instance for most of the time, until the sender is dropped.
    fn slow_replay(&self, name: &str) -> Result<std::sync::mpsc::Sender<()>> {
        let (lab, instance, (keeps, ends)) = (self.stage.lab(), self.instance(name)?, channel());
        let is_startup = |pid: u32| {
            fs::read_to_string(format!("/proc/{pid}/cmdline"))
                .is_ok_and(|it| it.contains(" startup "))
        };
        std::thread::spawn(move || {
            let mut lasts = true;
            while lasts {
                let mut startup = owned::instance_processes(&lab, &instance);
                startup
                    .retain(|it| is_startup(it.pid) && it.signal(Signal::Freeze).unwrap_or(false));
                lasts = ends.recv_timeout(REPLAY.0) == Err(RecvTimeoutError::Timeout);
                startup.iter().for_each(|process| drop(process.signal(Signal::Thaw)));
                std::thread::sleep(REPLAY.1);
            }
        });
        Ok(keeps)
    }
}
