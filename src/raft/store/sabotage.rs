//! Deliberate bugs that tests can enable in the store. The crash-state enumeration must catch each
//! one, which shows that it can find real bugs. Outside tests they are disabled at compile time.

/// A bug that a test can deliberately enable in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sabotage {
    /// Records are acknowledged before they are synced.
    AckBeforeSync,
    /// Write batches that contain only votes are not synced.
    VoteNotSynced,
    /// A torn write batch at the end of the log is read as if it were complete.
    TornTailAccepted,
    /// Wrong body checksums are ignored.
    CrcIgnored,
    /// The directory is not synced after a segment was added.
    DirNotSynced,
    /// Recovered data is not synced before it is used.
    RecoveredNotSynced,
    /// The end marker is written before the recovered data is synced.
    MarkedBeforeSynced,
}

#[cfg(test)]
thread_local! {
    static ACTIVE: std::cell::Cell<Option<Sabotage>> = const { std::cell::Cell::new(None) };
}

/// True if a test has enabled this bug on the current thread.
#[cfg(test)]
pub(super) fn is(fault: Sabotage) -> bool {
    ACTIVE.with(|active| active.get() == Some(fault))
}

/// Always false outside tests.
#[cfg(not(test))]
#[inline(always)]
pub(super) fn is(_fault: Sabotage) -> bool {
    false
}

/// Runs `work` with a deliberate bug enabled on the current thread.
#[cfg(test)]
pub(super) fn with<T>(fault: Option<Sabotage>, work: impl FnOnce() -> T) -> T {
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            ACTIVE.with(|active| active.set(None));
        }
    }
    ACTIVE.with(|active| active.set(fault));
    let _restore = Restore;
    work()
}
