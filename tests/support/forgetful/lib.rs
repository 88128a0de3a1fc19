//! A FUSE file system that loses unsynced data, for testing power failures and failing disks;
//! `kill -9` cannot test durability, because the page cache survives it. It keeps the state that
//! processes see, and a durable state with each file's content and each directory's entries as of
//! their own last fsync (the minimum that POSIX promises; real file systems usually lose less). A
//! power cut restores the durable state and makes every later call fail.
//!
//! A [`Disk`] holds both states and the fault switches, and a [`Mount`] exposes it at a path.
//! Differences from a real file system:
//! - Owners, modes and timestamps are durable immediately.
//! - `sync` and `syncfs` make nothing durable, because Linux does not pass them to FUSE servers.
//! - The kernel locks a file or directory during its fsync. A slow fsync therefore also delays
//!   writes to that file, or listings, new entries and uncached lookups in that directory.
//! - File content bypasses the page cache, so shared mappings fail.
//!
//! It needs `/dev/fuse` and permission to mount (root). If either is missing, tests run without it
//! only when `REGENT_NO_FUSE=1` is set.

mod calls;
mod cut;
mod device;
mod disk;
mod file;
mod fill;
mod inode;
mod mount;
mod tree;
mod unmount;

pub use cut::Forgotten;
pub use device::{Counters, Stall};
pub use disk::Disk;
pub use mount::{Mount, go_without};
pub use unmount::{SOURCE, unmount_leftover};
