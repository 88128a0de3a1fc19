//! Simulates an administrator's work on a host: editing files, managing the disk, switching the
//! power, and running PostgreSQL without Regent.

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::process::Command;

use nix::mount::{MsFlags, mount};
use regent_lab::databases::{LabDatabases, LabInstance, agent_config};
use regent_lab::network;

use super::world::{Done, World};
use crate::error::{Doing as _, Result};
use crate::stage::machine::Machine;
use crate::stage::said;

const MIB: u64 = 1 << 20;
/// A small disk has room for the data, its WAL and one kept copy.
const SMALL_MIB: u64 = 512;
const LARGE_MIB: u64 = 4_096;

/// Appends a line to a file.
pub fn append(path: &Path, line: &str) -> Result {
    let mut file =
        fs::File::options().append(true).open(path).doing(format!("open {}", path.display()))?;
    Ok(writeln!(file, "{line}")?)
}

/// Gives `path` the owner of `like`, and this mode.
pub fn own(path: &Path, like: &Path, mode: u32) -> Result {
    let like = like.metadata()?;
    chown(path, Some(like.uid()), Some(like.gid()))?;
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}

impl World<'_> {
    /// The option `--config` of an instance's agent.
    pub fn config(&self, name: &str) -> Result<String> {
        Ok(format!("--config {}", self.instance(name)?.config_file().display()))
    }

    /// Gives a laid-out instance a disk of its own in memory, its logs, and its agent's file.
    pub fn equip(&self, instance: &LabInstance) -> Result {
        let (dir, aside) = (&instance.dir, instance.dir.with_extension("laid"));
        fs::rename(dir, &aside)?;
        fs::create_dir(dir)?;
        mount(Some("life"), dir, Some("tmpfs"), MsFlags::empty(), None::<&str>)
            .doing("mount a disk")?;
        self.leave_free_space(&instance.id, None)?;
        said(Command::new("cp").arg("-aT").arg(&aside).arg(dir))?;
        fs::remove_dir_all(aside)?;
        if self.shape.mount_point {
            // A bind mount keeps the data on the disk whose room the life changes.
            let data = instance.data_dir();
            fs::create_dir_all(&data)?;
            own(&data, dir, 0o700)?;
            mount(Some(&data), &data, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .doing("mount a data directory")?;
        }
        self.stage.keep_logs(instance)?;
        let service =
            LabDatabases { service: self.stage.service(&instance.id), ..self.stage.databases() };
        let text = agent_config::render(&self.stage.lab(), &service, instance)?
            .replace("local all postgres", &format!("local all {}", self.superuser()))
            .replace("[postgres]\n", "[postgres]\nwal_keep_mib = 32\n");
        Ok(fs::write(instance.config_file(), text)?)
    }

    /// Shrinks the disk of an instance until so many MiB are free; `None` gives it its whole size.
    pub fn leave_free_space(&self, name: &str, free_mib: Option<u64>) -> Result {
        let dir = self.instance(name)?.dir;
        let whole = MIB * if self.shape.small_disk { SMALL_MIB } else { LARGE_MIB };
        // The server may write between the look and the change.
        crate::stage::retry(std::time::Duration::from_secs(2), || {
            let disk = rustix::fs::statvfs(&dir)?;
            let used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
            let size = format!("size={}", free_mib.map_or(whole, |free| used + free * MIB));
            Ok(mount(None::<&str>, &dir, None::<&str>, MsFlags::MS_REMOUNT, Some(size.as_str()))?)
        })
    }

    /// Makes a further host with an empty disk, for this service or for a new one. Its agent does not run
    /// yet.
    pub fn new_host(&mut self, service: &str, like: &str) -> Done<LabInstance> {
        let (like, at) = (self.instance(like)?, self.stage.databases().instances.len());
        let (id, address) = (
            self.stage.databases().engine.instance_name(at),
            self.stage.network.address_of_instance(at as u8),
        );
        let instance = LabInstance {
            site: (service != self.service).then(|| service.to_owned()).or(like.site.clone()),
            zone: format!("z{at}"),
            host: address.to_string(),
            http: format!("{address}:{}", network::port::AGENT_HTTP_PORT),
            dir: self.stage.lab().dir.join(&id),
            process: None,
            id: id.clone(),
            ..like.clone()
        };
        self.off.insert(id.clone());
        Machine::make(self.stage.machine(&id).dir, "")?
            .install(self.stage.machine(&like.id).binary().as_deref())?;
        self.stage.change_lab(|lab| {
            let (region, zone) = (instance.region.clone(), instance.zone.clone());
            let machine = network::Machine { name: id.clone(), region, zone, address };
            let network = lab.network.as_mut().doing("find the lab's network")?;
            network.create_machine(&machine)?;
            network.machines.push(machine);
            lab.databases.as_mut().doing("find the databases")?.instances.push(instance.clone());
            Ok(())
        })?;
        for dir in [instance.dir.clone(), instance.state_dir()] {
            fs::create_dir(&dir)?;
            own(&dir, &like.dir, 0o700)?;
        }
        self.equip(&instance)?;
        if like.passfile().exists() {
            self.put(&instance, &like.passfile(), &instance.passfile())?;
        }
        self.issue(&id)?;
        self.hand_out(&id)?;
        Ok(instance)
    }

    /// Copies a secret file to a host, in one step.
    pub fn put(&self, instance: &LabInstance, from: &Path, to: &Path) -> Result {
        let beside = to.with_extension("new");
        fs::copy(from, &beside).doing(format!("copy {}", from.display()))?;
        own(&beside, &instance.dir, 0o600)?;
        Ok(fs::rename(beside, to)?)
    }

    /// Issues a new certificate for a node or an instance.
    pub fn issue(&mut self, machine: &str) -> Done {
        let (who, address) = match self.stage.node(machine) {
            Some(node) => (format!("node {}", node.id), self.stage.address(machine)?.to_string()),
            None => (
                format!("agent {}/{machine}", self.stage.service(machine)),
                self.instance(machine)?.host,
            ),
        };
        let dir = self.stage.lab().pki_dir().display().to_string();
        let line = format!(
            "pki issue --dir {dir} {who} --name-also {address} --name-also localhost --overwrite"
        );
        self.regent(&line).map(drop)
    }

    /// Gives PostgreSQL the present files of the authority. Nodes and agents read them where they are.
    pub fn hand_out(&self, name: &str) -> Result {
        let (instance, pki) = (self.instance(name)?, self.stage.lab().pki_dir());
        let stem = format!("agent-{}+{name}", self.stage.service(name));
        self.put(&instance, &pki.join("bundle.crt"), &instance.server_tls_file("ca"))?;
        ["key", "crt"].iter().try_for_each(|end| {
            self.put(&instance, &pki.join(format!("{stem}.{end}")), &instance.server_tls_file(end))
        })
    }

    /// Kills each process of a machine. It stays off, and has a new boot id at its next start.
    pub fn power_off(&mut self, machine: &str) -> Result {
        self.story.note(&format!("{machine} loses power"));
        self.off.insert(machine.to_owned());
        self.stage.kill_all(machine)?;
        self.stage.machine(machine).boot()
    }

    pub fn power_on(&mut self, machine: &str) -> Result {
        self.story.note(&format!("{machine} starts"));
        self.off.remove(machine);
        self.stage.start_anyway(machine)
    }

    /// Empties the agent's `state_dir` of a host that is off. With `data` it removes the data directory too.
    pub fn wipe(&self, name: &str, data: bool) -> Result {
        let instance = self.instance(name)?;
        fs::remove_dir_all(instance.state_dir())?;
        fs::create_dir(instance.state_dir())?;
        own(&instance.state_dir(), &instance.dir, 0o700)?;
        if data { self.remove_data(name) } else { Ok(()) }
    }

    /// Removes the data directory of a host that is off. A mount point is only emptied.
    pub fn remove_data(&self, name: &str) -> Result {
        use std::io::ErrorKind::{NotFound, ResourceBusy};
        match fs::remove_dir_all(self.instance(name)?.data_dir()) {
            Err(error) if error.kind() == ResourceBusy && self.shape.mount_point => Ok(()),
            Err(error) if error.kind() == NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// A program of PostgreSQL on a host, as its user. It is of the version of the host's data, if there is
    /// any.
    pub fn postgres(&self, name: &str, program: &str) -> Result<Command> {
        let (instance, databases) = (self.instance(name)?, self.stage.databases());
        let version =
            fs::read_to_string(instance.data_dir().join("PG_VERSION")).unwrap_or_default();
        let is_of_data =
            |dir: &Path| major(dir).is_ok_and(|major| major.to_string() == version.trim());
        let bin_dir =
            databases.later_bin_dir.filter(|dir| is_of_data(dir)).unwrap_or(databases.bin_dir);
        let mut command = Command::new("ip");
        command.args([
            "netns",
            "exec",
            &self.stage.network.namespace_of(name),
            "setpriv",
            "--reuid=postgres",
        ]);
        command
            .args(["--regid=postgres", "--init-groups", "--reset-env"])
            .arg(bin_dir.join(program));
        command.current_dir(&instance.dir).stdin(std::process::Stdio::null());
        Ok(command)
    }

    /// Starts the server of a host with `pg_ctl`.
    pub fn start_by_hand(&self, name: &str) -> Result {
        let mut start = self.postgres(name, "pg_ctl")?;
        said(start.args(["start", "-w", "-D", "data", "-l", "data.log"]))
            .map(drop)
            .doing(format!("start {name}"))
    }

    /// Runs SQL over the socket of a host, as the first superuser.
    pub fn psql(&self, name: &str, database: &str, sql: &[&str]) -> Result<String> {
        let mut psql = self.postgres(name, "psql")?;
        psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", "-U", self.superuser(), "-d", database, "-h"]);
        said(psql.arg(self.instance(name)?.dir).args(sql.iter().flat_map(|sql| ["-c", sql])))
    }
}

/// The major version of PostgreSQL's programs in a folder.
pub fn major(bin_dir: &Path) -> Result<u32> {
    let text = said(Command::new(bin_dir.join("postgres")).arg("--version"))?;
    let number = text.split_whitespace().nth(2).and_then(|word| word.split('.').next());
    Ok(number.doing("read a version")?.parse()?)
}
