//! The sidecar's logic: what an instance does next, as a pure function of what it was told, what lies
//! on its disk and what runs. Tested without PostgreSQL, run under the simulator and the real agent
//! alike.
//!
//! It must never act as a primary on its own authority, only stop (protocol.md C, E, K).
//!
//! - [`machine`]: the loop, which turns events into effects. It calls the modules below.
//! - [`messages`], [`instruct`]: the words between agent and node, and how a node makes an instruction.
//! - [`notebook`]: what the agent itself keeps on disk, and which directives it takes (B, S4).
//! - [`local`]: what it knows of its database between looks; [`deeds`]: what its own steps change in that;
//!   [`lowered`]: commits that wait for less than they should.
//! - [`world`]: what it knows at one instant.
//! - [`step`]: the next step. Level-triggered: whatever happened before, the same world gives the
//!   same step, so that a crash between two steps costs nothing but time.
//! - `engines`: the next step of a program, and of a database behind a driver (N).
//! - `backoff`: longer timeouts and later kills after repeated failovers.
//! - `starved`: when a standby without a stream is stopped and compared.
//! - [`pause`]: how the fencer loses its deadline under a pause, and gets it back (E5).
//! - [`reports`]: what renewals say of it, and which of that is known to be in the log (C4).
//! - `flushes`: until when each standby has the commits of this primary (K7, H7).
//! - [`calm`]: how seldom it speaks while nothing happens.
//! - [`slots`]: which replication slots it is to have. [`retention`]: how much WAL they may keep.
//! - [`rest`]: when a primary whose disk stalls lets its lease grow old (C1).
//! - [`outside`]: which host of an outside primary it follows (O).
//! - [`room`]: whether a new copy fits on the disk, and what may go for it.
//! - [`right`]: until when it may serve writes, lease (C1) or certificate (K), and be named (S8).
//! - [`terms`]: the part of an instruction that this right depends on. [`hold_record`]: how it survives a
//!   restart (K10).

mod backoff;
pub mod calm;
pub mod conditions;
pub mod deeds;
mod done;
mod engines;
mod flushes;
pub mod hold;
pub mod hold_record;
pub mod instruct;
pub mod leave;
pub mod local;
pub mod lowered;
pub mod machine;
pub mod messages;
pub mod notebook;
pub mod outside;
pub mod ownership;
pub mod patience;
pub mod pause;
pub mod relay;
pub mod reports;
pub mod rest;
pub mod retention;
pub mod right;
pub mod room;
mod seen;
pub mod slots;
mod starved;
pub mod steady;
pub mod step;
mod step_words;
pub mod streams;
pub mod terms;
#[cfg(test)]
pub(crate) mod tests;
pub mod world;

pub use conditions::{Cause, Conditions, Feeling};
pub use done::Done;
pub use hold::Hold;
pub use local::{Found, Local, LogView, SILENT_MS, Seen, SeenReceiver};
pub use lowered::{Lowered, LoweredSession, Override, Wanted};
pub use notebook::{Notebook, Pledge};
pub use pause::Pausing;
pub use reports::Reports;
pub use rest::pace;
pub use right::{Naming, Right, may_stay_shut};
pub use step::{Step, next};
pub use terms::Terms;
pub use world::{Aim, Data, Halt, Lag, OnDisk, World};
