//! Reads the value of `synchronous_commit` from the memory of each PostgreSQL process.
//!
//! PostgreSQL keeps the setting in an exported `int` variable of that name, with the levels of
//! `xact.h` (versions 13 to 18: 0 off, 1 local, 2 remote_write, 3 on, 4 remote_apply). All backends
//! are forks of the postmaster, so the variable has the same address in all of them. The agent only
//! reads `/proc/<pid>/mem`, and neither writes to nor stops a process. A process's owner may do
//! that unless `kernel.yama.ptrace_scope` forbids it. The caller must verify the address on a
//! session of its own before trusting any result.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

use crate::procfs;

const SYMBOL: &[u8] = b"synchronous_commit";
/// The magic bytes of a 64-bit little-endian ELF file. This and the following constants come from
/// the ELF gABI.
const ELF_MAGIC: &[u8] = b"\x7fELF\x02\x01";
const SECTION_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const DYNSYM: u32 = 11;
const ET_EXEC: u16 = 2;

/// The address of the `synchronous_commit` variable in the processes of one running server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VariableAddress {
    postmaster: i32,
    /// Start time of the postmaster in clock ticks since boot. It guards against the reuse of pids.
    start_ticks: u64,
    address: u64,
}

/// A PostgreSQL process, with its pids outside and inside the server's PID namespace.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BackendProcess {
    /// The pid as the host sees it.
    pub(crate) host_pid: i32,
    /// The pid as PostgreSQL sees it, inside its PID namespace.
    pub(crate) namespace_pid: i32,
}

impl VariableAddress {
    /// Finds the variable's address from the symbol table of the postmaster's executable.
    pub(crate) fn find(postmaster: i32) -> Result<Self, String> {
        let start_ticks =
            process_start_ticks(postmaster).ok_or("the postmaster process has exited")?;
        let exe = procfs::process_file_path(postmaster, "exe");
        let image =
            fs::read(&exe).map_err(|e| format!("cannot read the postgres executable: {e}"))?;
        let (value, is_fixed) = find_symbol(&image)
            .ok_or("the postgres executable has no symbol for synchronous_commit")?;
        let base = if is_fixed { 0 } else { load_address(postmaster)? };
        Ok(Self { postmaster, start_ticks, address: base.wrapping_add(value) })
    }

    /// Returns true if this address was found for the same postmaster process.
    pub(crate) fn belongs_to(&self, postmaster: i32) -> bool {
        self.postmaster == postmaster && process_start_ticks(postmaster) == Some(self.start_ticks)
    }
}

fn process_start_ticks(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(procfs::process_file_path(pid, "stat")).ok()?;
    // The start time is field 22. Fields are counted from the last parenthesis, because the process
    // name may contain any character.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// Returns the address at which the executable is mapped in the process.
fn load_address(pid: i32) -> Result<u64, String> {
    let exe = fs::read_link(procfs::process_file_path(pid, "exe")).map_err(|e| e.to_string())?;
    let exe = exe.to_string_lossy();
    let maps = fs::read_to_string(procfs::process_file_path(pid, "maps"))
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

/// Returns the postmaster's child processes. A process that starts or exits meanwhile may cause
/// another to be missed until the next call. A caller that must not miss any process should use
/// [`crate::ServerProcess::children`].
pub(crate) fn processes(postmaster: i32) -> Result<Vec<BackendProcess>, String> {
    // A process that has exited meanwhile has no session, so it is skipped.
    Ok(children(postmaster)?.into_iter().filter_map(process).collect())
}

/// Returns the host pids of the postmaster's children.
pub(crate) fn children(postmaster: i32) -> Result<Vec<i32>, String> {
    let path = procfs::process_file_path(postmaster, &format!("task/{postmaster}/children"));
    let text =
        fs::read_to_string(path).map_err(|e| format!("cannot list the server's processes: {e}"))?;
    Ok(text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
}

/// Looks up a process by its host pid. Returns `None` if it has exited.
pub(crate) fn process(pid: i32) -> Option<BackendProcess> {
    let status = fs::read_to_string(procfs::process_file_path(pid, "status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    Some(BackendProcess {
        host_pid: pid,
        namespace_pid: line.split_whitespace().last()?.parse().ok()?,
    })
}

/// Reads the process's `synchronous_commit` level. Returns `None` if the process has exited.
pub(crate) fn read_commit_level(known: &VariableAddress, pid: i32) -> Result<Option<i32>, String> {
    let mut bytes = [0; 4];
    let read = File::open(procfs::process_file_path(pid, "mem"))
        .and_then(|memory| memory.read_exact_at(&mut bytes, known.address));
    match read {
        Ok(()) => Ok(Some(i32::from_ne_bytes(bytes))),
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Err(format!(
            "the agent is not permitted to read the memory of PostgreSQL's processes: {e}"
        )),
        // An exiting process loses its memory before its `/proc` entry disappears.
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

/// Returns the variable's symbol value, and whether the executable is loaded at a fixed address
/// (not position-independent).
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
    content(dynamic)?.as_chunks::<SYMBOL_BYTES>().0.iter().find_map(|entry| {
        let name = names.get(usize::try_from(u32_at(entry, 0)?).ok()?..)?;
        let is_it = name.strip_prefix(SYMBOL)?.first() == Some(&0);
        // The symbol must be defined in this executable and have the size of an `int`.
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
