//! Finds the processes of a lab instance: its agent, its fencer, and PostgreSQL with all its
//! backends.
//!
//! The lab starts only the agent, and PID files can be stale, so processes are recognised from
//! `/proc`. A process matches if it runs the lab's binary or a PostgreSQL program, and either works
//! in the instance's directory or has a path below that directory as an argument. A user's shell or
//! editor therefore never matches.
//!
//! The shared memory of every recognised postmaster is recorded for
//! `remove_orphaned_shared_memory`, so that no caller can kill a server whose memory is unknown.

use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use super::LabInstance;
use super::segments::SharedMemorySegments;
use crate::layout::Lab;
use crate::process::{Process, ProcessSignal};

/// Subdirectory of a lab with one empty file per server start, named after that server's shared
/// memory segments.
const SEGMENTS: &str = "segments";

/// Returns all live processes of an instance.
pub fn instance_processes(lab: &Lab, instance: &LabInstance) -> Vec<Process> {
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter_map(|pid| instance_process(lab, instance, pid))
        .collect()
}

/// Requests an immediate shutdown of the instance's PostgreSQL servers, and returns their
/// postmasters. Unlike a killed server, such a server removes its own shared memory.
pub fn quit_postmasters(lab: &Lab, instance: &LabInstance) -> Vec<Process> {
    let all = instance_processes(lab, instance);
    let servers: Vec<_> = all.iter().filter(|it| is_postmaster(it)).cloned().collect();
    for server in &servers {
        drop(server.signal(ProcessSignal::Quit));
    }
    // A suspended process handles the signal only after it is resumed. Errors are ignored, because
    // the caller kills the processes next and reports any failure then.
    for process in &all {
        drop(process.signal(ProcessSignal::Thaw));
    }
    servers
}

fn is_postmaster(process: &Process) -> bool {
    ProcessInfo::read(process.pid).is_some_and(|seen| seen.is_postmaster())
}

/// Removes the shared memory that the lab's dead servers have left.
pub fn remove_orphaned_shared_memory(lab: &Lab) {
    let notes = fs::read_dir(lab.dir.join(SEGMENTS)).into_iter().flatten().flatten();
    let noted =
        notes.filter_map(|note| SharedMemorySegments::from_file_name(note.file_name().to_str()?));
    // Also read the lock files, because a server may have started and died without the lab
    // noticing.
    let instances = lab.databases.iter().flat_map(|databases| &databases.instances);
    let locks = instances.flat_map(|it| fs::read_to_string(it.data_dir().join("postmaster.pid")));
    noted
        .chain(locks.filter_map(|text| SharedMemorySegments::of_lock_file(&text)))
        .for_each(|it| it.remove_if_unused());
}

fn record_segments(lab: &Lab, postmaster: u32) {
    let Some(segments) = SharedMemorySegments::of_postmaster(postmaster) else { return };
    let notes = lab.dir.join(SEGMENTS);
    // Errors are ignored, because the directory and the file usually exist already.
    let _ = fs::create_dir(&notes);
    let _ = fs::File::create_new(notes.join(segments.file_name()));
}

/// Returns the process with this PID if it belongs to the instance.
pub fn instance_process(lab: &Lab, instance: &LabInstance, pid: u32) -> Option<Process> {
    if pid == std::process::id() {
        return None;
    }
    // Identify the process before inspecting it, so that a process that reuses the PID meanwhile is
    // not mistaken for it.
    let process = Process::identify(pid).ok().filter(Process::is_alive)?;
    let seen = ProcessInfo::read(pid)?;
    let bin_dir = lab.databases.as_ref().map(|databases| databases.bin_dir.as_path());
    let others = lab.launcher.iter().flat_map(|launcher| &launcher.binaries);
    let mut binaries = [&lab.binary].into_iter().chain(others);
    let is_own = binaries.any(|binary| seen.belongs_to_instance(&instance.dir, binary, bin_dir));
    if is_own && seen.is_postmaster() {
        record_segments(lab, pid);
    }
    let has_driver = lab.databases.as_ref().is_some_and(|all| !all.engine.is_postgres());
    (is_own || has_driver && is_driver_server(instance, pid)).then_some(process)
}

/// Returns true if the process is part of the instance's driver-managed server (such as Valkey).
/// That server can be any program, so it is recognised by its working directory and by its output
/// going to the server log.
pub fn is_driver_server(instance: &LabInstance, pid: u32) -> bool {
    let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}"));
    link("cwd").is_ok_and(|dir| dir.starts_with(instance.data_dir()))
        && link("fd/1").is_ok_and(|output| is_same_path(&output, &instance.driver_server_log()))
}

/// The executable, working directory and arguments of a process, as read from `/proc`.
struct ProcessInfo {
    /// Path of the executable. `None` if it is unreadable, as for the fencer, which hides it even
    /// from its own user.
    program: Option<PathBuf>,
    working_dir: PathBuf,
    args: Vec<PathBuf>,
}

impl ProcessInfo {
    fn read(pid: u32) -> Option<Self> {
        let program = fs::read_link(format!("/proc/{pid}/exe")).map(strip_deleted_suffix).ok();
        let words = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        Some(Self {
            program,
            working_dir: fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default(),
            args: words
                .split(|byte| *byte == 0)
                .map(|word| PathBuf::from(std::ffi::OsString::from_vec(word.to_vec())))
                .collect(),
        })
    }

    fn is_postmaster(&self) -> bool {
        let program = self.program.as_deref().and_then(Path::file_name);
        // Only the postmaster still shows `-D`, because its children replace their arguments with a
        // process title.
        program.is_some_and(|name| name == "postgres") && self.args.iter().any(|word| word == "-D")
    }

    fn belongs_to_instance(&self, dir: &Path, binary: &Path, bin_dir: Option<&Path>) -> bool {
        let ours = match &self.program {
            Some(program) => {
                let home = program.parent().unwrap_or(Path::new("/"));
                // Accept `postgres` from any directory, because an upgrade runs a server of another
                // version.
                let is_server = bin_dir.is_some() && program.ends_with("postgres");
                is_server
                    || is_same_path(program, binary)
                    || bin_dir.is_some_and(|bin| is_same_path(home, bin))
            }
            None => self.args.iter().any(|word| word == Path::new("fencer")),
        };
        // The directory itself as an argument comes from a user's `--dir` option, whereas the agent
        // is given a path below it.
        let below = |path: &Path| path != dir && path.starts_with(dir);
        ours && (below(&self.working_dir) || self.args.iter().any(|word| below(word)))
    }
}

/// Strips the suffix that the kernel appends to an executable's path after the file was replaced,
/// for example by a build.
fn strip_deleted_suffix(path: PathBuf) -> PathBuf {
    match path.as_os_str().as_bytes().strip_suffix(b" (deleted)") {
        Some(name) => PathBuf::from(std::ffi::OsStr::from_bytes(name)),
        None => path,
    }
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    one == other || fs::canonicalize(other).is_ok_and(|other| one == other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(program: &str, works_in: &str, words: &[&str]) -> bool {
        let seen = ProcessInfo {
            program: (!program.is_empty()).then(|| strip_deleted_suffix(program.into())),
            working_dir: works_in.into(),
            args: words.iter().map(PathBuf::from).collect(),
        };
        let bin = Path::new("/usr/lib/postgresql/15/bin");
        seen.belongs_to_instance(Path::new("/lab/pg1"), Path::new("/bin/regent"), Some(bin))
    }

    #[test]
    fn agent_fencer_and_backends_are_an_instances_own_and_nobody_else_is() {
        let postgres = "/usr/lib/postgresql/15/bin/postgres";
        let agent = ["regent", "agent", "--config", "/lab/pg1/agent.toml"];
        assert!(seen("/bin/regent", "/lab", &agent));
        assert!(seen("/bin/regent (deleted)", "/lab", &agent), "a build replaced the file");
        assert!(seen("/bin/regent", "/", &["regent", "init", "--state-dir", "/lab/pg1/agent"]));
        let fencer = ["regent", "fencer", "init", "--state-dir", "/lab/pg1/agent/fencer"];
        assert!(seen("", "", &fencer), "its program is hidden from an ordinary user");
        assert!(!seen("", "", &["vi", "/lab/pg1/agent.toml"]), "a stranger's may be hidden, too");
        assert!(seen(postgres, "/lab/pg1/data", &["postgres: walsender"]));
        assert!(!seen(postgres, "/lab/pg10/data", &["postgres"]), "another instance");
        assert!(!seen("/usr/bin/tail", "/lab/pg1/data", &["tail", "/lab/pg1/agent.log"]));
        assert!(!seen("/bin/regent", "/lab", &["regent", "lab", "down", "--dir", "/lab"]));
    }
}
