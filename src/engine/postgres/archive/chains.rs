//! Links differential and incremental backups to the backups that they depend on.
//!
//! A backup is usable only if its whole chain is. That is decided here, once, when the archive is
//! listed: a backup inherits the damage of its chain, and leaves the list of backups if a part of
//! its chain is missing or unreadable. Windows, restores, drills and clones then need no rule of their own.
//!
//! A restore reads only the files of a parent, so the parent's WAL need not be in the archive.

use std::collections::BTreeMap;

use regent_core::backup::BackupType;

use super::backup::ArchivedBackup;
use super::catalog::ArchiveCatalog;

/// Returns the backups that `backup` depends on, from its parent back to a full backup. The error
/// is the id of the first one that is missing.
fn ancestors<'b>(
    backup: &'b ArchivedBackup,
    all: &'b [ArchivedBackup],
) -> Result<Vec<&'b ArchivedBackup>, &'b str> {
    let (mut found, mut child) = (Vec::new(), backup);
    while let Some(id) = child.parent.as_deref() {
        let parent = all.iter().find(|it| it.id == id && it.system == backup.system);
        // A chain that is longer than the list contains a cycle.
        child = parent.filter(|_| found.len() < all.len()).ok_or(id)?;
        found.push(child);
    }
    Ok(found)
}

impl ArchiveCatalog {
    /// Applies the `chain` lines to the backups. Call this after the last line has been parsed.
    pub(super) fn resolve_chains(&mut self) {
        let mut listed = std::mem::take(&mut self.backups);
        for backup in &mut listed {
            let Some(link) = self.links.get(&backup.id) else { continue };
            (backup.kind, backup.parent) = (link.kind, link.parent.clone());
            backup.stored_bytes = Some(link.stored_bytes);
            backup.started_at = Some(link.started_at);
        }
        let (lost, listed): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|it| self.unusable.contains_key(&it.id));
        for backup in lost {
            let why = self.unusable[&backup.id].clone();
            self.incomplete.push((backup, why));
        }
        for backup in &listed {
            let mut resolved = backup.clone();
            match ancestors(backup, &listed) {
                Ok(chain) => {
                    if let Some(full) = chain.last() {
                        (resolved.full_id, resolved.full_finished_at) =
                            (full.id.clone(), full.finished_at);
                    }
                    let inherited = chain.iter().rev().find_map(|it| {
                        let (id, damage) = (&it.id, it.damage.as_ref()?);
                        Some(format!("it depends on backup {id}, which has this damage: {damage}"))
                    });
                    resolved.damage = inherited.or(resolved.damage);
                    self.backups.push(resolved);
                }
                Err(missing) => {
                    self.incomplete.push((resolved, format!("the archive lacks backup {missing}")));
                }
            }
        }
    }

    /// Returns how long the newest full backup took, if the backup program lists that.
    pub(super) fn full_backup_duration_ms(&self) -> Option<u64> {
        let full = self.backups.iter().filter(|it| it.kind == BackupType::Full);
        let newest = full.max_by_key(|it| it.finished_at)?;
        Some(newest.finished_at.0.saturating_sub(newest.started_at?.0))
    }

    /// Returns one message for each reason why backups cannot be restored.
    pub(super) fn incomplete_chain_warnings(&self) -> Vec<String> {
        let mut by_reason = BTreeMap::<&str, Vec<&str>>::new();
        for (backup, why) in &self.incomplete {
            by_reason.entry(why).or_default().push(&backup.id);
        }
        let describe = |(why, ids): (&str, Vec<&str>)| match ids[..] {
            [one] => cannot_restore(one, why),
            _ => {
                let (count, first) = (ids.len(), ids[0]);
                format!(
                    "{count} backups, beginning with {first}, cannot be restored, because {why}"
                )
            }
        };
        by_reason.into_iter().map(describe).collect()
    }

    /// Describes the newest backup if its chain is incomplete. Older ones are not reported here,
    /// because retention also takes a chain apart while it deletes it.
    pub(super) fn incomplete_newest_backup(&self) -> Option<String> {
        let (backup, why) = self.incomplete.iter().max_by_key(|(it, _)| it.finished_at)?;
        let is_newest = self.backups.iter().all(|it| it.finished_at < backup.finished_at);
        is_newest.then(|| cannot_restore(&backup.id, why))
    }
}

pub(super) fn cannot_restore(id: &str, why: &str) -> String {
    format!("backup {id} cannot be restored, because {why}")
}
