//! Backup files of the coordinators' state, and the two procedures that run while no coordinator
//! uses the data directory: a restore from a backup, and recovery after the loss of the majority.

pub mod backup;
pub mod recover;
pub mod restore;
