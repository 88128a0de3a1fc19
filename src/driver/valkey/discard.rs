//! Saves a copy of a standby's data before a `follow` call discards it.
//!
//! The driver never deletes the data itself: the server replaces it once a full resynchronization
//! has arrived. Nor does the driver delete a copy that may contain lost writes. A snapshot can take
//! longer than one call, so progress is recorded in small state files from which a repeated call
//! resumes.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use super::error::{Error, Result};
use super::info::ServerInfo;
use super::resp::{RespConnection, wait_for_next_poll};
use super::server::ValkeyServer;

/// State file with the fingerprint of the data whose snapshot is in progress.
const SAVING_NOTE: &str = "valkey.saving";
/// State file with the fingerprint of the data whose copy is complete.
const DISCARDED_NOTE: &str = "valkey.discarded";
/// State file with the fingerprint of the data in the newest [`DiscardedCopyKind::Discarded`] copy.
const KEPT_COPY_NOTE: &str = "valkey.kept";
/// Default number of redundant copies to keep. A limit is needed because each copy is as large as a
/// snapshot, and with an append-only file every restart adds one.
const DEFAULT_KEPT_COPIES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DiscardedCopyKind {
    /// The copy may hold writes that exist nowhere else. Only an operator deletes it.
    Discarded,
    /// The primary had all the data in this copy. Only the newest `kept_copies` such copies are
    /// kept.
    Redundant,
}

impl DiscardedCopyKind {
    const fn prefix(self) -> &'static str {
        match self {
            Self::Discarded => "discarded-",
            Self::Redundant => "redundant-",
        }
    }

    /// Returns the paths of all copies of this kind in `dir`, newest first.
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

/// Returns true if a sufficient copy of the server's current data exists. A redundant copy does not
/// satisfy a request for a discarded one, because the primary that had the same data may have
/// failed since.
pub fn has_copy_of_current_data(
    server: &ValkeyServer,
    info: &ServerInfo,
    kind: DiscardedCopyKind,
) -> bool {
    is_discarded(server, info)
        && (kind == DiscardedCopyKind::Redundant
            || server.read_state_file(KEPT_COPY_NOTE) == info.data_fingerprint())
}

pub fn is_discarded(server: &ValkeyServer, info: &ServerInfo) -> bool {
    server.read_state_file(DISCARDED_NOTE) == info.data_fingerprint()
}

/// Saves a snapshot of a detached standby in its data directory.
pub fn save_data_copy(
    server: &ValkeyServer,
    connection: &mut RespConnection,
    info: &ServerInfo,
    kind: DiscardedCopyKind,
) -> Result {
    if info.has_data() {
        if server.read_state_file(SAVING_NOTE) != info.data_fingerprint() {
            await_background_saves(connection)?;
            connection.run(&["BGSAVE"])?;
            server.write_state_file(SAVING_NOTE, &info.data_fingerprint())?;
        }
        let saved = await_background_saves(connection)?;
        let (name, is_persistent) =
            (connection.config_get("dbfilename")?, !connection.config_get("save")?.is_empty());
        server.write_state_file(SAVING_NOTE, "")?;
        if saved.text_field("rdb_last_bgsave_status") != "ok" {
            return Err(Error::other(
                "cannot save the data before discarding it; see the server's log",
            ));
        }
        let dir = &server.hello.data_dir;
        let kept_count = server.settings.kept_copies.map_or(DEFAULT_KEPT_COPIES, usize::from);
        preserve_snapshot(dir, &name, is_persistent, kind)
            .and_then(|()| prune_redundant_copies(dir, kept_count))
            .map_err(|error| Error::file("save a copy in", dir, &error))?;
    }
    if kind == DiscardedCopyKind::Discarded {
        server.write_state_file(KEPT_COPY_NOTE, &info.data_fingerprint())?;
    }
    server.write_state_file(DISCARDED_NOTE, &info.data_fingerprint())
}

fn await_background_saves(connection: &mut RespConnection) -> Result<ServerInfo> {
    loop {
        let info = ServerInfo::read(connection)?;
        if info.numeric_field("rdb_bgsave_in_progress")
            + info.numeric_field("aof_rewrite_in_progress")
            == 0
        {
            return Ok(info);
        }
        if !wait_for_next_poll(connection.deadline()) {
            return Err(Error::other("the server is still saving the data that it will discard"));
        }
    }
}

fn preserve_snapshot(
    dir: &Path,
    snapshot: &str,
    is_persistent: bool,
    kind: DiscardedCopyKind,
) -> io::Result<()> {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    let copy = dir.join(format!("{}{now_ms}.rdb", kind.prefix()));
    if is_persistent {
        fs::hard_link(dir.join(snapshot), &copy)?;
    } else {
        // Move the file: without periodic snapshots nothing would replace it, so every restart
        // would load the discarded data.
        fs::rename(dir.join(snapshot), &copy)?;
    }
    fs::File::open(dir)?.sync_all()?;
    eprintln!("kept the discarded data in {}", copy.display());
    Ok(())
}

fn prune_redundant_copies(dir: &Path, kept_count: usize) -> io::Result<()> {
    DiscardedCopyKind::Redundant.list(dir)?.iter().skip(kept_count).try_for_each(fs::remove_file)
}
