//! Manages the directories of a restore or upgrade next to the data directory, and swaps them.
//!
//! ```text
//! data.staged-40 ──> data ──> data.before-40
//! ```
//!
//! The swap consists of two renames. Each can be repeated, and the swap is complete when the staged
//! directory is gone. If the data directory is a mount point, which cannot be renamed, both
//! directories are inside it and their entries are moved instead.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent_core::cutover::{CutoverGoal, CutoverOrder};
use regent_core::id::Revision;

use crate::error::DiskError;
use crate::postgres::basebackup::layout;
use crate::postgres::basebackup::owned::{self, PRE_CUTOVER_INFIX, STAGED_COPY_INFIX};
use crate::postgres::basebackup::paths::{
    cutover_base_path, is_mount, is_non_data_entry, sibling_path,
};
use crate::postgres::basebackup::swap::{move_all, move_into_subdir};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::{marker, pg_control};

/// Number of polls, 20 ms apart, for a server to exit after `SIGQUIT`. It takes longer only if its
/// disk hangs.
const QUIT_POLLS: u32 = 500;

pub(super) fn staged_dir(options: &PostgresOptions, id: Revision) -> PathBuf {
    sibling_path(&cutover_base_path(&options.data_dir), &format!("{STAGED_COPY_INFIX}{id}"))
}

pub(super) fn previous_data_dir(options: &PostgresOptions, id: Revision) -> PathBuf {
    sibling_path(&cutover_base_path(&options.data_dir), &format!("{PRE_CUTOVER_INFIX}{id}"))
}

/// Returns the previous data directories that restores and upgrades have retained.
pub(super) fn retained_dirs(options: &PostgresOptions) -> Result<Vec<PathBuf>, DiskError> {
    Ok(owned::recorded_dirs(options, PRE_CUTOVER_INFIX)?
        .into_iter()
        .filter(|dir| dir.exists())
        .collect())
}

/// Returns the staged copy's own state directory. It is separate, so that cleaning up the copy
/// cannot touch the instance's WAL.
pub(super) fn staged_state_dir(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("staged")
}

/// Removes each staged copy, and the WAL directories that were made for it. Call it only when no cutover
/// needs a copy.
pub(super) fn remove_staged(options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
    for dir in owned::recorded_dirs(options, STAGED_COPY_INFIX)? {
        // Clones and `pg_upgrade` create working directories next to the copy.
        for ending in ["", ".old", ".old-1", ".regent-copy", super::bundle::BUNDLE_DIR_SUFFIX] {
            remove(&sibling_path(&dir, ending))?;
        }
        owned::forget(options, &dir, owner)?;
    }
    if staged_state_dir(options).exists() {
        layout::remove_unlinked_dirs(
            &PostgresOptions { state_dir: staged_state_dir(options), ..options.clone() },
            owner,
        )?;
    }
    layout::remove_tree(&staged_state_dir(options))
}

/// Removes a copy without following symbolic links. First stops any server on it, because one that
/// `pg_upgrade` started can outlive that program.
pub(super) fn remove(dir: &Path) -> Result<(), DiskError> {
    for _ in 0..QUIT_POLLS {
        let running = pg_control::running_server(dir)?
            .filter(|it| pg_control::runs_in_own_namespace(it.pid, dir));
        let Some(running) = running else { break };
        let _ = kill(Pid::from_raw(running.pid), Signal::SIGQUIT);
        std::thread::sleep(Duration::from_millis(20));
    }
    layout::remove_tree(dir)
}

/// Fails if [`swap`] is known to fail. Every earlier phase checks this, because the cutover cannot
/// be undone once the first host has swapped.
pub(super) fn can_swap(options: &PostgresOptions, order: &CutoverOrder) -> Result<(), DiskError> {
    owned::ensure_path_available(options, &staged_dir(options, order.id))?;
    owned::ensure_path_available(options, &previous_data_dir(options, order.id))?;
    let (data, mut moved) = (&options.data_dir, vec![incoming_dir(options, order)]);
    match is_mount(data) {
        true => {
            let entries = durable::list_dir(data)?
                .into_iter()
                .filter(|it| !is_non_data_entry(it))
                .map(|it| data.join(it));
            moved.extend(entries.filter(|it| !it.is_symlink()));
        }
        false => moved.push(data.clone()),
    }
    let stuck = moved.iter().rev().find_map(|it| layout::rename_blocker(it));
    stuck.map_or(Ok(()), |why| Err(DiskError::Setting(why)))
}

/// Returns the directory that will replace the data directory: the staged copy, or the retained
/// data in a rollback.
pub(super) fn incoming_dir(options: &PostgresOptions, order: &CutoverOrder) -> PathBuf {
    match order.kept.filter(|_| order.goal == CutoverGoal::Back) {
        Some(kept) => previous_data_dir(options, kept),
        None => staged_dir(options, order.id),
    }
}

/// Moves the data directory aside and puts the incoming one in its place. Returns false if that was
/// already done.
pub(super) fn swap(
    options: &PostgresOptions,
    order: &CutoverOrder,
    owner: FileOwner,
) -> Result<bool, DiskError> {
    let (incoming, data, before) =
        (incoming_dir(options, order), &options.data_dir, previous_data_dir(options, order.id));
    if !incoming.exists() {
        if before.exists() {
            return Ok(false);
        }
        return Err(DiskError::Setting(format!("{} no longer exists", incoming.display())));
    }
    super::sandbox::allow_tablespaces(&incoming)?;
    if !before.exists() {
        // Invalidate data left by an interrupted rewind, so that it can never be brought back as a
        // database.
        if marker::interrupted(options)?.is_some() {
            durable::remove(&data.join("PG_VERSION"))?;
        }
        // The swap must not fail for this record. Without it, a rollback only warns.
        if let Err(error) = super::retained_passwords::record(options, order.id, owner) {
            tracing::warn!(%error, "cannot record the passwords of the data that is retained");
        }
        owned::claim(options, &before, owner)?;
        durable::make_dir(data, owner)?;
        if is_mount(data) {
            let partial = sibling_path(&before, ".partial");
            move_into_subdir(data, &partial, owner)?;
            durable::rename(&partial, &before)?;
        } else {
            durable::rename(data, &before)?;
        }
    }
    marker::end(options)?;
    if is_mount(data) {
        move_all(&incoming, data, &[])?;
        layout::remove_tree(&incoming)?;
        durable::sync_dir(durable::parent(&incoming))?;
    } else {
        durable::rename(&incoming, data)?;
    }
    owned::forget(options, &incoming, owner)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::cutover::{CutoverMode, CutoverPhase, StagedCopyInfo, UpgradeMethod};

    use super::*;

    #[test]
    fn a_swap_that_was_interrupted_between_its_renames_ends_whole_and_can_be_undone() {
        let home = std::env::temp_dir().join(format!("regent-swap-{}", rand::random::<u64>()));
        let options = PostgresOptions::new(home.join("data"), 5432);
        let order = CutoverOrder {
            id: Revision(4),
            goal: CutoverGoal::Upgrade { version: 17, way: UpgradeMethod::Physical },
            depth: CutoverMode::Whole,
            stage: CutoverPhase::Swap,
            builder: "pg1".parse().unwrap(),
            is_due: true,
            is_over: false,
            halts: true,
            staged: StagedCopyInfo::default(),
            timeline: 1,
            kept: None,
            history: None,
            backup: None,
            prepares_standbys: false,
            had_primary: None,
        };
        for (dir, text) in [
            (previous_data_dir(&options, order.id), "old"),
            (staged_dir(&options, order.id), "new"),
        ] {
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join("is"), text).unwrap();
        }
        std::fs::create_dir_all(&options.state_dir).unwrap();
        let is = |dir: &Path| std::fs::read_to_string(dir.join("is")).unwrap();
        let swapped = |order| (swap(&options, order, None).unwrap(), is(&options.data_dir));
        assert_eq!(
            [swapped(&order), swapped(&order)],
            [(true, "new".into()), (false, "new".into())]
        );
        let back = CutoverOrder {
            id: Revision(9),
            goal: CutoverGoal::Back,
            kept: Some(order.id),
            ..order.clone()
        };
        assert_eq!([swapped(&back), swapped(&back)], [(true, "old".into()), (false, "old".into())]);
        assert_eq!(is(&previous_data_dir(&options, back.id)), "new");
        std::fs::remove_dir_all(home).unwrap();
    }
}
