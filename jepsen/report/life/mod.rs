//! A life: one service, and the steps that happen to it. Its record is the same file with the outcome.
//!
//! - `shape`, `step`: what can be drawn. `coverage`: which pairs were tried. `tables`: the results page.

pub mod coverage;
pub mod record;
pub mod shape;
pub mod step;
pub mod tables;

pub use coverage::Coverage;
pub use record::{Ended, Life, Move, Record, Wrong};
pub use shape::{Layout, Origin, Shape};
pub use step::{Condition, Pause, Step};
