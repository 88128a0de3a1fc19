//! protocol.md F1, F6 and F7: the fence of a container (docs/adr/0039-the-fencer-in-a-container.md).
//!
//! [`keeper`] is one run of a container, and [`succession`] is what a run proves about those before it. The
//! second assumes what the first shows: a fencer writes its own receipt only when no process is left.

pub mod keeper;
pub mod succession;
