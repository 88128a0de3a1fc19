//! Decides whether a disk has enough free space for a new clone of the database, and whether the
//! outdated data directory may be removed first to make space.
//!
//! The outdated directory may contain data that exists nowhere else. So it is removed before the
//! clone only if two healthy copies exist on other instances, or if an operator has allowed it.

/// Number of healthy copies that must exist elsewhere (the primary and one standby) before the
/// outdated data directory is removed automatically.
const MIN_HEALTHY_COPIES: usize = 2;

/// The space that a new clone needs and can get on one file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CloneDiskUsage {
    /// Bytes that the new clone needs on this file system.
    pub needed_bytes: u64,
    /// Bytes that are free on this file system.
    pub free_bytes: u64,
    /// Bytes that the outdated data directory occupies on this file system.
    pub old_copy_bytes: u64,
}

/// Whether a new clone fits on a file system, and what must happen to the outdated data directory
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneFit {
    /// The new clone fits beside the outdated data directory.
    ForBoth,
    /// The new clone fits only if the outdated data directory is removed first, and removing it is
    /// allowed.
    ForOne,
    /// The new clone fits only if the outdated data directory is removed first, and an operator
    /// must approve that.
    Ask,
    /// The new clone does not fit even without the outdated data directory. Contains the number of
    /// missing bytes.
    Short(u64),
}

/// Decides whether a new clone fits on one file system. `copies` is the number of healthy copies on
/// other instances, and `discard` is true if an operator has allowed removing the outdated data
/// directory.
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
