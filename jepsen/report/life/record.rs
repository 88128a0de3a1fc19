//! The file formats of a lifecycle test and of the record of one run. A record can be replayed
//! without modification.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::shape::Shape;
use super::step::{Condition, Step};
use crate::records::{self, FORMAT, FileError};
use crate::store;
use crate::verdict::Outcome;

/// The series of the published records, in `jepsen/results`.
const SERIES: &str = "lives";

/// One service, and what happens to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Life {
    /// The seed that it was drawn from. It also chooses the moment of the last restore.
    #[serde(default)]
    pub seed: u64,
    /// The service.
    #[serde(default)]
    pub shape: Shape,
    /// In their order.
    pub steps: Vec<Move>,
}

/// One step of a life.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The step.
    #[serde(rename = "do")]
    pub step: Step,
    /// The conditions in force. One that the step before has too goes on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub under: Vec<Condition>,
    /// It chooses among the step's variants: the instance, the moment, the mistake.
    #[serde(default)]
    pub pick: u64,
}

/// How a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ended {
    /// Its effect is there.
    Done,
    /// Regent has refused or aborted it, and a drawn condition explains that.
    Refused,
    /// It had nothing to work on, so it counts for no pair.
    Skipped,
    /// A judge has ended the life in it.
    Failed,
}

/// What a judge has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wrong {
    /// The rule, such as `rows` or `pause`.
    pub rule: String,
    /// The step with its conditions, or the question at the end.
    pub at: String,
    /// What was seen.
    pub text: String,
}

/// One run of a life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// [`FORMAT`] of its writer.
    pub format: u32,
    /// The life.
    #[serde(flatten)]
    pub life: Life,
    /// What `regent --version` says: release and commit.
    pub program: String,
    /// The program is the previous release, and the run is to show that the judges can fail.
    pub of_previous: bool,
    /// The steps that the draw was limited to; empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub among: Vec<Step>,
    /// When its round began, in seconds since 1970; 0 for a single life.
    pub round: u64,
    /// When it began, in seconds since 1970.
    pub began: u64,
    /// How long it took.
    pub seconds: u64,
    /// For each step that began.
    pub ended: Vec<Ended>,
    /// Empty in a pass.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub found: Vec<Wrong>,
    /// Why the suite could not go on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub broken: String,
    /// Written by a maintainer: the cause in Regent, which a later commit has mended.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mended: String,
    /// Written by a maintainer: the commit that fixes that cause. Without it, the failure stays open.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mended_by: String,
    /// Written by a maintainer: the established cause of the failure, and why that cause needs no fix.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub explained: String,
    /// Written by a maintainer: what is known of a failure that stays open.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub known: String,
    /// Written by a maintainer: the mistake of the suite, which a later commit has corrected.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub false_alarm: String,
}

impl Life {
    /// Why it cannot be run.
    pub fn defect(&self) -> Option<String> {
        let shape = &self.shape;
        let misfit = |it: &&Move| {
            !it.step.fits(shape) || !it.under.iter().all(|condition| condition.fits(shape))
        };
        let misfit = self
            .steps
            .iter()
            .find(misfit)
            .map(|it| format!("{it} does not fit the shape ({shape})"));
        shape.defect().map(str::to_owned).or(misfit)
    }
}

impl Record {
    /// Reads a record, or a file that has only a life.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let record: Self = records::read(path)?;
        if record.format > FORMAT {
            return Err(FileError::Format { path: path.to_owned(), found: record.format });
        }
        Ok(record)
    }

    /// The published records of `jepsen/results`, oldest first.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn published(results: &Path) -> Result<Vec<Self>, FileError> {
        let mut all: Vec<Self> = store::read(results, SERIES)?;
        all.sort_by_key(|record| (record.began, record.life.seed));
        // A file of the earlier layout may repeat a record. The copy in the current layout wins.
        all.dedup_by(|one, other| {
            (one.began, &one.program, &one.life, &one.found, &one.broken)
                == (other.began, &other.program, &other.life, &other.found, &other.broken)
        });
        Ok(all)
    }

    /// Adds it to the published records.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn publish(&self, results: &Path) -> Result<(), FileError> {
        store::append(results, SERIES, self)
    }

    /// Its verdict.
    pub fn outcome(&self) -> Outcome {
        match (self.found.is_empty(), self.broken.is_empty()) {
            (false, _) => Outcome::Violation,
            (true, false) => Outcome::Broken,
            (true, true) => Outcome::Pass,
        }
    }

    /// The steps that count for pairs.
    pub fn tried(&self) -> Vec<Move> {
        let began = self.life.steps.iter().zip(&self.ended);
        began.filter(|(_, ended)| **ended != Ended::Skipped).map(|(it, _)| it.clone()).collect()
    }
}

impl fmt::Display for Move {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let under: Vec<_> = self.under.iter().map(Condition::to_string).collect();
        let word = if under.is_empty() { "" } else { " under " };
        write!(to, "{}{word}{}", self.step, under.join(" and "))
    }
}
