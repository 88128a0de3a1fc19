//! A file system that forgets what was not synced, for tests of power cuts and failing disks.
//!
//! kill -9 proves nothing about durability, because the page cache survives it. This file system
//! keeps two states. Processes see the first. The second is what a power cut would leave: the
//! content of each file as of its last fsync, and the names in each directory as of that
//! directory's last fsync. A cut restores the second state, and from then on every call fails, as
//! it does without power. That is as little as POSIX promises; real file systems usually lose less.
//!
//! A [`Disk`] holds both states and has the switches for faults. A [`Mount`] shows it at a path.
//!
//! It differs from a real file system in these ways:
//! - Owners, modes and times are durable at once.
//! - `sync` and `syncfs` make nothing durable, because Linux does not pass them to FUSE servers.
//! - The kernel locks a file or directory during its fsync. A slow fsync therefore also delays
//!   writes to that file, or listings, new names and uncached lookups in that directory.
//! - File content bypasses the page cache, so shared mappings fail.
//!
//! It needs `/dev/fuse` and the right to mount (root). Where these are missing, tests run without
//! it only if `REGENT_NO_FUSE=1` is set.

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
