//! Describes a lifecycle test, which is one service and the steps applied to it, and its result
//! record, which is the same file plus the outcome. `shape` and `step` define what can be
//! generated, `coverage` tracks the tested pairwise combinations, and `tables` renders the results
//! page.

pub mod coverage;
pub mod record;
pub mod shape;
pub mod step;
pub mod tables;

pub use coverage::Coverage;
pub use record::{Ended, Life, Move, Record, Wrong};
pub use shape::{Layout, Origin, Shape};
pub use step::{Condition, Pause, Step};
