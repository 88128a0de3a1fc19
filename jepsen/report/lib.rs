//! regent-report: the files of a run, the verdict that follows from them, and pages for people.
//!
//! It reads files and nothing else, so a run can be judged again on another machine.
//!
//! - [`records`]: what a run writes beside its histories. [`verdict`]: checkers and floors.
//! - [`page`]: `report.html`. [`series`] and [`results`]: published runs. `store`: their files.
//! - [`releases`]: the names of their sources. [`evidence`]: their tables in the manual.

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
