//! Models fencing in a container (docs/adr/0039-the-fencer-in-a-container.md): the fencer deadline
//! (F1), verified process termination (F6) and inherited fencer lock (F7) rules. [`supervisor`] models
//! one run of a container, and [`succession`] models what a run proves about earlier runs. The
//! second model assumes what the first shows, namely that a fencer writes its own fence
//! acknowledgement only when no process remains.

pub mod succession;
pub mod supervisor;
