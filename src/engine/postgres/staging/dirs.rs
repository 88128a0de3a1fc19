//! The directories of a cutover beside the data directory, and their exchange.
//!
//! ```text
//! data.staged-40 ──> data ──> data.before-40
//! ```
//! The exchange is two renames. Each may be repeated, and it is complete when the first name is gone.
//! A mount point cannot be renamed, so both directories lie inside, and the exchange moves the entries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent_core::cutover::{CutoverOrder, Goal};
use regent_core::id::Revision;

use crate::error::DiskError;
use crate::postgres::basebackup::layout;
use crate::postgres::basebackup::owned::{self, BEFORE, STAGED};
use crate::postgres::basebackup::paths::{beside, cutover_stem, is_mount, is_nothing};
use crate::postgres::basebackup::swap::{move_all, move_down};
use crate::postgres::options::Options;
use crate::postgres::pgdata::durable::{self, Owner};
use crate::postgres::pgdata::{marker, pg_control};

/// A server that was told to quit is gone after so many looks, unless its disk hangs.
const LOOKS: u32 = 500;

pub(super) fn staged(options: &Options, id: Revision) -> PathBuf {
    beside(&cutover_stem(&options.data_dir), &format!("{STAGED}{id}"))
}

pub(super) fn before(options: &Options, id: Revision) -> PathBuf {
    beside(&cutover_stem(&options.data_dir), &format!("{BEFORE}{id}"))
}

/// The data that cutovers have kept.
pub(super) fn kept(options: &Options) -> Result<Vec<PathBuf>, DiskError> {
    Ok(owned::recorded(options, BEFORE)?.into_iter().filter(|dir| dir.exists()).collect())
}

/// Where the staged copy keeps its records. Nothing that tidies up after it knows of the instance's WAL.
pub(super) fn state(options: &Options) -> PathBuf {
    options.state_dir.join("staged")
}

/// Removes each staged copy, and the WAL directories that were made for it. Call it only when no cutover
/// needs a copy.
pub(super) fn remove_staged(options: &Options, owner: Owner) -> Result<(), DiskError> {
    for dir in owned::recorded(options, STAGED)? {
        // A clone and `pg_upgrade` work beside the copy.
        for ending in ["", ".old", ".old-1", ".regent-copy", super::bundle::PACKED] {
            remove(&beside(&dir, ending))?;
        }
        owned::forget(options, &dir, owner)?;
    }
    if state(options).exists() {
        layout::tidy(&Options { state_dir: state(options), ..options.clone() }, owner)?;
    }
    layout::remove_tree(&state(options))
}

/// Removes a copy, and follows none of its links. A server that `pg_upgrade` has started outlives that
/// program, so it is ended.
pub(super) fn remove(dir: &Path) -> Result<(), DiskError> {
    for _ in 0..LOOKS {
        let running = pg_control::running(dir)?.filter(|it| pg_control::works_here(it.pid, dir));
        let Some(running) = running else { break };
        let _ = kill(Pid::from_raw(running.pid), Signal::SIGQUIT);
        std::thread::sleep(Duration::from_millis(20));
    }
    layout::remove_tree(dir)
}

/// Fails if [`swap`] is known to fail. After the first host has swapped there is no way back, so each stage
/// before that asks.
pub(super) fn can_swap(options: &Options, order: &CutoverOrder) -> Result<(), DiskError> {
    owned::is_free(options, &staged(options, order.id))?;
    owned::is_free(options, &before(options, order.id))?;
    let (data, mut moved) = (&options.data_dir, vec![incoming(options, order)]);
    match is_mount(data) {
        true => {
            let entries = durable::names(data)?
                .into_iter()
                .filter(|it| !is_nothing(it))
                .map(|it| data.join(it));
            moved.extend(entries.filter(|it| !it.is_symlink()));
        }
        false => moved.push(data.clone()),
    }
    let stuck = moved.iter().rev().find_map(|it| layout::why_stuck(it));
    stuck.map_or(Ok(()), |why| Err(DiskError::Setting(why)))
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<(), DiskError> {
    std::fs::rename(from, to).map_err(|source| DiskError::Io {
        what: "rename",
        path: from.to_owned(),
        source,
    })?;
    durable::sync_dir(durable::parent(to))
}

/// The directory that takes the place of the data.
pub(super) fn incoming(options: &Options, order: &CutoverOrder) -> PathBuf {
    match order.kept.filter(|_| order.goal == Goal::Back) {
        Some(kept) => before(options, kept),
        None => staged(options, order.id),
    }
}

/// Returns whether anything was left to do.
pub(super) fn swap(
    options: &Options,
    order: &CutoverOrder,
    owner: Owner,
) -> Result<bool, DiskError> {
    let (incoming, data, before) =
        (incoming(options, order), &options.data_dir, before(options, order.id));
    if !incoming.exists() {
        if before.exists() {
            return Ok(false);
        }
        return Err(DiskError::Setting(format!("{} no longer exists", incoming.display())));
    }
    super::sandbox::unlock(&incoming)?;
    if !before.exists() {
        // What an interrupted rewind has left must not return as a database.
        if marker::interrupted(options)?.is_some() {
            durable::remove(&data.join("PG_VERSION"))?;
        }
        owned::claim(options, &before, owner)?;
        durable::make_dir(data, owner)?;
        if is_mount(data) {
            let partial = beside(&before, ".partial");
            move_down(data, &partial, owner)?;
            rename(&partial, &before)?;
        } else {
            rename(data, &before)?;
        }
    }
    marker::end(options)?;
    if is_mount(data) {
        move_all(&incoming, data, &[])?;
        layout::remove_tree(&incoming)?;
        durable::sync_dir(durable::parent(&incoming))?;
    } else {
        rename(&incoming, data)?;
    }
    owned::forget(options, &incoming, owner)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::cutover::{Depth, Stage, Staged, Way};

    use super::*;

    #[test]
    fn a_swap_that_was_interrupted_between_its_renames_ends_whole_and_can_be_undone() {
        let home = std::env::temp_dir().join(format!("regent-swap-{}", rand::random::<u64>()));
        let options = Options::new(home.join("data"), 5432);
        let order = CutoverOrder {
            id: Revision(4),
            goal: Goal::Upgrade { version: 17, way: Way::Physical },
            depth: Depth::Whole,
            stage: Stage::Swap,
            builder: "pg1".parse().unwrap(),
            is_due: true,
            is_over: false,
            halts: true,
            staged: Staged::default(),
            timeline: 1,
            kept: None,
            history: None,
            backup: None,
            prepares_standbys: false,
            had_primary: None,
        };
        for (dir, text) in
            [(before(&options, order.id), "old"), (staged(&options, order.id), "new")]
        {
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
            goal: Goal::Back,
            kept: Some(order.id),
            ..order.clone()
        };
        assert_eq!([swapped(&back), swapped(&back)], [(true, "old".into()), (false, "old".into())]);
        assert_eq!(is(&before(&options, back.id)), "new");
        std::fs::remove_dir_all(home).unwrap();
    }
}
