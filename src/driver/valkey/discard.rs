//! The copy of a standby's data before `follow` discards it.
//!
//! The driver never deletes the data itself: the server replaces it once a full copy has arrived.
//! Nor does it delete a copy that may hold lost writes. A snapshot can outlast a call, so notes let a
//! repeated call continue.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use super::error::{Error, Result};
use super::info::Info;
use super::resp::{Connection, pause};
use super::server::Server;

/// These notes hold the fingerprint of the data whose snapshot has begun, and whose copy is complete.
const SAVING: &str = "valkey.saving";
const DISCARDED: &str = "valkey.discarded";
/// The fingerprint of the data in the newest [`CopyKind::Discarded`] copy.
const KEPT: &str = "valkey.kept";
/// Each copy is as large as a snapshot, and with an append-only file each restart adds a redundant one.
const DEFAULT_KEPT_COPIES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    /// The copy may hold writes that exist nowhere else. Only an operator deletes it.
    Discarded,
    /// The primary had all of its data. Only the newest `kept_copies` stay.
    Redundant,
}

impl CopyKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Discarded => "discarded-",
            Self::Redundant => "redundant-",
        }
    }

    /// The copies of this kind, the newest first.
    pub fn list(self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            if name.to_str().is_some_and(|it| it.starts_with(self.prefix()) && it.ends_with(".rdb"))
            {
                found.push(dir.join(name));
            }
        }
        found.sort_by(|a, b| b.cmp(a));
        Ok(found)
    }
}

/// Whether the present data has such a copy. A redundant one is not enough once the primary that had the same
/// data has failed.
pub fn has_copy(server: &Server, info: &Info, kind: CopyKind) -> bool {
    is_discarded(server, info)
        && (kind == CopyKind::Redundant || server.note(KEPT) == info.fingerprint())
}

pub fn is_discarded(server: &Server, info: &Info) -> bool {
    server.note(DISCARDED) == info.fingerprint()
}

/// Keeps a snapshot of a detached standby in its data directory.
pub fn keep_copy(
    server: &Server,
    connection: &mut Connection,
    info: &Info,
    kind: CopyKind,
) -> Result {
    if info.has_data() {
        if server.note(SAVING) != info.fingerprint() {
            await_children(connection)?;
            connection.run(&["BGSAVE"])?;
            server.write_note(SAVING, &info.fingerprint())?;
        }
        let saved = await_children(connection)?;
        let (name, is_persistent) =
            (connection.get("dbfilename")?, !connection.get("save")?.is_empty());
        server.write_note(SAVING, "")?;
        if saved.text("rdb_last_bgsave_status") != "ok" {
            return Err(Error::other(
                "cannot save the data before discarding it; see the server's log",
            ));
        }
        let dir = &server.hello.data_dir;
        let kept_count = server.settings.kept_copies.map_or(DEFAULT_KEPT_COPIES, usize::from);
        set_aside(dir, &name, is_persistent, kind)
            .and_then(|()| rotate(dir, kept_count))
            .map_err(|error| Error::file("save a copy in", dir, &error))?;
    }
    if kind == CopyKind::Discarded {
        server.write_note(KEPT, &info.fingerprint())?;
    }
    server.write_note(DISCARDED, &info.fingerprint())
}

fn await_children(connection: &mut Connection) -> Result<Info> {
    loop {
        let info = Info::read(connection)?;
        if info.number("rdb_bgsave_in_progress") + info.number("aof_rewrite_in_progress") == 0 {
            return Ok(info);
        }
        if !pause(connection.deadline()) {
            return Err(Error::other("the server is still saving the data that it will discard"));
        }
    }
}

fn set_aside(dir: &Path, snapshot: &str, is_persistent: bool, kind: CopyKind) -> io::Result<()> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let copy = dir.join(format!("{}{now_ms}.rdb", kind.prefix()));
    if is_persistent {
        fs::hard_link(dir.join(snapshot), &copy)?;
    } else {
        // No later snapshot would replace the file, so each restart would load the discarded data.
        fs::rename(dir.join(snapshot), &copy)?;
    }
    fs::File::open(dir)?.sync_all()?;
    eprintln!("kept the discarded data in {}", copy.display());
    Ok(())
}

fn rotate(dir: &Path, kept_count: usize) -> io::Result<()> {
    CopyKind::Redundant.list(dir)?.iter().skip(kept_count).try_for_each(fs::remove_file)
}
