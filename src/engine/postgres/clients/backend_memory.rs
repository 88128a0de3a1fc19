//! What `synchronous_commit` is in each process of a server, read from outside.
//!
//! PostgreSQL keeps the setting in a variable of that name, an `int` by the levels of `xact.h` (13
//! to 18: 0 off, 1 local, 2 remote_write, 3 on, 4 remote_apply), and exports the symbol for
//! extensions. All processes are forks of the first one, so the variable has one address in all of
//! them. Nothing is written, and no process is stopped. The agent reads a page of
//! `/proc/<pid>/mem`. The owner of a process may do that, unless the kernel is told otherwise
//! (`kernel.yama.ptrace_scope`). The caller first tries the address on a session of its own, and
//! concludes nothing before that.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

use crate::procfs;

const SYMBOL: &[u8] = b"synchronous_commit";
/// Sizes and numbers of ELF, 64 bit, little endian (the gABI).
const ELF_MAGIC: &[u8] = b"\x7fELF\x02\x01";
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const DYNSYM: u32 = 11;
const ET_EXEC: u16 = 2;

/// Where the variable is, in which server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VariableAddress {
    postmaster: i32,
    /// When that process began, in ticks since boot: pids come again.
    start_ticks: u64,
    address: u64,
}

/// One process of the server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendProcess {
    /// Its pid on this host.
    pub(crate) host_pid: i32,
    /// What the server itself calls it.
    pub(crate) namespace_pid: i32,
}

impl VariableAddress {
    /// Looks it up in the program that the process runs.
    pub(crate) fn find(postmaster: i32) -> Result<Self, String> {
        let start_ticks =
            process_start_ticks(postmaster).ok_or("the postmaster process has exited")?;
        let exe = procfs::path(postmaster, "exe");
        let image =
            fs::read(&exe).map_err(|e| format!("cannot read the postgres executable: {e}"))?;
        let (value, is_fixed) = find_symbol(&image)
            .ok_or("the postgres executable has no symbol for synchronous_commit")?;
        let base = if is_fixed { 0 } else { load_address(postmaster)? };
        Ok(Self { postmaster, start_ticks, address: base.wrapping_add(value) })
    }

    /// Whether it is still that server.
    pub(crate) fn belongs_to(&self, postmaster: i32) -> bool {
        self.postmaster == postmaster && process_start_ticks(postmaster) == Some(self.start_ticks)
    }
}

fn process_start_ticks(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(procfs::path(pid, "stat")).ok()?;
    // The name, in brackets, may have anything in it; the start is field 22 of all.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// Where the program begins in the process.
fn load_address(pid: i32) -> Result<u64, String> {
    let exe = fs::read_link(procfs::path(pid, "exe")).map_err(|e| e.to_string())?;
    let exe = exe.to_string_lossy();
    let maps = fs::read_to_string(procfs::path(pid, "maps"))
        .map_err(|e| format!("cannot read the postmaster's memory map: {e}"))?;
    let of_program =
        |line: &&str| line.ends_with(&*exe) && line.split_whitespace().nth(2) == Some("00000000");
    let line = maps
        .lines()
        .find(of_program)
        .ok_or("the postmaster's memory map does not include the postgres executable")?;
    let start = line.split('-').next().unwrap_or_default();
    u64::from_str_radix(start, 16).map_err(|e| e.to_string())
}

/// The processes that the first one has made. A process that comes or goes meanwhile may hide
/// another one. The next look, a moment later, sees both. A caller that must not miss any process
/// asks [`crate::ServerProcess::children`] instead.
pub(crate) fn processes(postmaster: i32) -> Result<Vec<BackendProcess>, String> {
    // One that has ended meanwhile has no session.
    Ok(children(postmaster)?.into_iter().filter_map(process).collect())
}

/// The pids of those processes on this host.
pub(crate) fn children(postmaster: i32) -> Result<Vec<i32>, String> {
    let path = procfs::path(postmaster, &format!("task/{postmaster}/children"));
    let text =
        fs::read_to_string(path).map_err(|e| format!("cannot list the server's processes: {e}"))?;
    Ok(text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
}

/// The process with this pid on the host; `None`: it is gone.
pub(crate) fn process(pid: i32) -> Option<BackendProcess> {
    let status = fs::read_to_string(procfs::path(pid, "status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    Some(BackendProcess {
        host_pid: pid,
        namespace_pid: line.split_whitespace().last()?.parse().ok()?,
    })
}

/// What the process has; `None`: it is gone.
pub(crate) fn read_commit_level(known: &VariableAddress, pid: i32) -> Result<Option<i32>, String> {
    let mut bytes = [0; 4];
    let read = File::open(procfs::path(pid, "mem"))
        .and_then(|memory| memory.read_exact_at(&mut bytes, known.address));
    match read {
        Ok(()) => Ok(Some(i32::from_ne_bytes(bytes))),
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Err(format!(
            "the agent is not permitted to read the memory of PostgreSQL's processes: {e}"
        )),
        // Its memory is gone before its entry is.
        Err(_) => Ok(None),
    }
}

fn bytes_at<const N: usize>(image: &[u8], from: usize) -> Option<[u8; N]> {
    image.get(from..from.checked_add(N)?)?.try_into().ok()
}

fn u16_at(image: &[u8], from: usize) -> Option<u16> {
    bytes_at(image, from).map(u16::from_le_bytes)
}

fn u32_at(image: &[u8], from: usize) -> Option<u32> {
    bytes_at(image, from).map(u32::from_le_bytes)
}

fn usize_at(image: &[u8], from: usize) -> Option<usize> {
    bytes_at(image, from).map(u64::from_le_bytes)?.try_into().ok()
}

/// Value of the exported variable, and whether the program lies where it was linked for.
fn find_symbol(image: &[u8]) -> Option<(u64, bool)> {
    if !image.starts_with(ELF_MAGIC) {
        return None;
    }
    let is_fixed = u16_at(image, 16)? == ET_EXEC;
    let (table, count) = (usize_at(image, 40)?, usize::from(u16_at(image, 60)?));
    let section = |number: usize| {
        let from = table.checked_add(number.checked_mul(SECTION_BYTES)?)?;
        image.get(from..from.checked_add(SECTION_BYTES)?)
    };
    let content = |header: &[u8]| {
        let (from, bytes) = (usize_at(header, 24)?, usize_at(header, 32)?);
        image.get(from..from.checked_add(bytes)?)
    };
    let dynamic =
        (0..count).filter_map(section).find(|header| u32_at(header, 4) == Some(DYNSYM))?;
    let names = content(section(usize::try_from(u32_at(dynamic, 40)?).ok()?)?)?;
    content(dynamic)?.chunks_exact(SYMBOL_BYTES).find_map(|entry| {
        let name = names.get(usize::try_from(u32_at(entry, 0)?).ok()?..)?;
        let is_it = name.strip_prefix(SYMBOL)?.first() == Some(&0);
        // Defined here, and an `int`.
        let (section, value, bytes) =
            (u16_at(entry, 6)?, bytes_at(entry, 8).map(u64::from_le_bytes)?, usize_at(entry, 16)?);
        (is_it && section != 0 && bytes == 4).then_some((value, is_fixed))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_program_names_no_variable() {
        assert_eq!(find_symbol(b""), None);
        assert_eq!(find_symbol(ELF_MAGIC), None);
        let mut broken = ELF_MAGIC.to_vec();
        // A table of sections beyond the end.
        broken.resize(64, 0xff);
        assert_eq!(find_symbol(&broken), None);
        // This test is a program, and has no such variable.
        let own = fs::read("/proc/self/exe").unwrap_or_default();
        assert!(own.starts_with(ELF_MAGIC));
        assert_eq!(find_symbol(&own), None);
    }
}
