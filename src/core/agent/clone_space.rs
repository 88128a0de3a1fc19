//! Whether the disk has room for a new copy of the database, and whether the outdated copy may be removed
//! for it.
//!
//! The outdated copy may be the last one that still has some data. So it goes first only while two healthy
//! copies exist elsewhere, or when an operator said so.

/// Copies elsewhere without which the outdated one is kept: the primary and a standby.
const MIN_HEALTHY_COPIES: usize = 2;

/// One file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneDiskUsage {
    /// What the new copy takes there.
    pub needed_bytes: u64,
    /// What is free.
    pub free_bytes: u64,
    /// What the outdated copy takes there.
    pub old_copy_bytes: u64,
}

/// What to do about the room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneFit {
    /// Both copies fit.
    ForBoth,
    /// The outdated copy has to go first, and may.
    ForOne,
    /// The outdated copy would have to go first, and operators decide about that.
    Ask,
    /// The new copy does not fit either way; so many bytes are missing.
    Short(u64),
}

/// Decides for one file system. `copies`: healthy ones elsewhere; `discard`: an operator allowed to remove
/// the outdated copy.
pub fn check_clone_fit(disk: CloneDiskUsage, copies: usize, discard: bool) -> CloneFit {
    if disk.needed_bytes <= disk.free_bytes {
        return CloneFit::ForBoth;
    }
    let most = disk.free_bytes.saturating_add(disk.old_copy_bytes);
    if disk.needed_bytes > most {
        return CloneFit::Short(disk.needed_bytes - most);
    }
    if discard || copies >= MIN_HEALTHY_COPIES { CloneFit::ForOne } else { CloneFit::Ask }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outdated_copy_goes_only_while_two_others_exist_or_an_operator_said_so() {
        let disk = CloneDiskUsage { needed_bytes: 100, free_bytes: 60, old_copy_bytes: 50 };
        assert_eq!(check_clone_fit(disk, 2, false), CloneFit::ForOne);
        assert_eq!(check_clone_fit(disk, 1, false), CloneFit::Ask);
        assert_eq!(check_clone_fit(disk, 0, true), CloneFit::ForOne);
        assert_eq!(
            check_clone_fit(CloneDiskUsage { free_bytes: 100, ..disk }, 0, false),
            CloneFit::ForBoth
        );
        assert_eq!(
            check_clone_fit(CloneDiskUsage { old_copy_bytes: 10, ..disk }, 5, true),
            CloneFit::Short(30)
        );
    }
}
