//! The times to which an archive can restore the present data, and the gap that ends them.

use regent_core::role::observe::{MAX_RESTORE_WINDOWS, Restorable};

use super::backup::Backup;
use super::catalog::{Catalog, Live};

/// What an archive can restore of one history.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Coverage {
    pub restorable: Restorable,
    /// The first segment that the archive lacks after its newest backup.
    pub gap: Option<String>,
    /// The backups from which replay reaches the present data.
    pub current: Vec<Backup>,
    /// No backup leads to the present data, or the newest one of the archive is of another system. A host
    /// that cannot read both systems follows the one with the newest backup.
    pub lacks_backup: bool,
    /// A sentence about the newest backup that leads to the present data, if that is damaged.
    pub damage: Option<String>,
}

impl Catalog {
    /// `due` is the first segment that the archive may still lack, because the archiver has not come to it.
    pub(super) fn coverage(&self, live: &Live, due: u64) -> Coverage {
        let (line, size) = (live.line(), live.segment_bytes);
        let archived = |number| self.archived_at(live.system, &line.file_of(number, size));
        let mut backups: Vec<_> =
            self.backups.iter().filter(|it| it.leads_to(live.system, &line)).collect();
        backups.sort_by_key(|it| it.start);
        let (mut found, mut missing, mut last_end) = (Coverage::default(), 0, None);
        let newest = self.backups.iter().max_by_key(|it| (it.ended, it.system == live.system));
        found.lacks_backup =
            backups.is_empty() || newest.is_some_and(|it| it.system != live.system);
        found.damage = backups.last().and_then(|it| it.damage_text());
        for backup in backups {
            missing = missing.max(backup.start.0 / size);
            while archived(missing).is_some() {
                missing += 1;
            }
            found.gap = (missing < due).then(|| line.file_of(missing, size));
            if missing <= backup.stop.0.saturating_sub(1) / size {
                continue;
            }
            let to = archived(missing - 1).map_or(backup.ended, |at| at.max(backup.ended));
            match found.restorable.windows.last_mut().filter(|_| last_end == Some(missing)) {
                Some(window) => window.1 = to,
                None => found.restorable.windows.push((backup.ended, to)),
            }
            (found.restorable.newest_backup, last_end) = (Some(backup.ended), Some(missing));
            found.current.extend(found.gap.is_none().then(|| backup.clone()));
        }
        let windows = &mut found.restorable.windows;
        windows.drain(..windows.len().saturating_sub(MAX_RESTORE_WINDOWS));
        found
    }
}
