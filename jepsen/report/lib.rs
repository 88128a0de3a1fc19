//! regent-report defines the files of a test run, derives the verdict from them, and renders
//! reports. Files are its only input, so a run can be evaluated again on another machine.
//!
//! - [`records`] defines what a run writes besides its histories, and [`verdict`] applies the
//!   checkers and required minimums.
//! - [`page`] renders `report.html`.
//! - [`series`] and [`results`] describe published runs, and `store` manages their files.
//! - [`releases`] labels the tested source versions, and [`evidence`] generates the result tables
//!   in the manual.

mod ceilings;
pub mod evidence;
mod floors;
pub mod life;
pub mod page;
pub mod records;
pub mod releases;
pub mod results;
pub mod series;
mod store;
mod tables;
pub mod timeline;
pub mod verdict;

pub use records::{Ceilings, FileError, Floors, Hit, Run, Sighting};
pub use verdict::{Outcome, Verdict, judge};
