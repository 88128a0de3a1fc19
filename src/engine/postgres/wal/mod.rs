//! Inspects and manages the WAL on disk: records, timelines, checkpoints and the `restore_command`.

pub(super) mod checkpoint;
pub(super) mod disk_probe;
pub(super) mod interrupted_promotion;
pub(super) mod pg_wal;
pub(super) mod restore_command;
pub(super) mod restore_script;
pub(super) mod shutdown_checkpoint;
pub(super) mod switch_wal;
pub(super) mod timeline_history;
pub(super) mod unreplayed;
pub(super) mod waldump;
