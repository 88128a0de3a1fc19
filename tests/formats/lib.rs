//! Golden files: what each release stored and sent, kept as bytes, with the values they stand for.
//!
//! A binary format says nothing of its fields, so a reader whose fields have changed places misreads
//! it without an error. Each format therefore has files `testdata/formats/RELEASE/NAME.txt` in the
//! crate that reads it, and one test that calls [`Format::check`]:
//!
//! 1. Today's code reads the bytes of every release to the values that were written.
//! 2. Today's code writes these values as the same bytes, unless the format is [`Format::only_read`].
//! 3. The files show every field and every variant that today's types have. `sample.rs` finds these by
//!    itself, so a new variant fails the test until a new file shows it.
//!
//! No file is ever changed here: `REGENT_NEW_FORMATS=RELEASE` adds new ones. docs/internals/formats.md
//! has the rules for people.

mod file;
pub mod fuzz;
mod renamed;
mod sample;
#[cfg(test)]
mod tests;
mod text;

use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde_json::Value;

use file::{Case, Golden};
use renamed::RENAMED;
use sample::{Part, Sample};

/// Names the release whose new formats are to be written down, as a folder of golden files.
const NEW: &str = "REGENT_NEW_FORMATS";

/// Structs of golden files whose fields stand in the struct around them today. postcard stores no struct's
/// bounds, so that changes no byte.
const INLINED: &[&str] =
    &["sixth: Sixth", "seventh: Seventh", "eighth: Eighth", "ninth: Ninth", "tenth: Tenth"];

/// Values that show each field and each variant of `T`, as samples for [`fuzz`].
pub fn samples<T: DeserializeOwned>() -> Vec<T> {
    sample::all().into_iter().map(|sample| sample.value).collect()
}

/// One format, and how the product reads and writes it.
pub struct Format<'a, T> {
    home: &'a str,
    name: &'a str,
    encode: &'a dyn Fn(&T) -> Vec<u8>,
    decode: &'a dyn Fn(&[u8]) -> Result<T, String>,
    derived: &'a [&'a str],
    is_written: bool,
}

impl<'a, T: Debug> Format<'a, T> {
    /// The format `name` of the crate in the folder `home`, which is `env!("CARGO_MANIFEST_DIR")`.
    /// `encode` and `decode` call what the product itself calls.
    pub fn new(
        home: &'a str,
        name: &'a str,
        encode: &'a dyn Fn(&T) -> Vec<u8>,
        decode: &'a dyn Fn(&[u8]) -> Result<T, String>,
    ) -> Self {
        Self { home, name, encode, decode, derived: &[], is_written: true }
    }

    /// Leaves fields with these names out of the comparison: they are computed after reading.
    #[must_use]
    pub fn without(self, derived: &'a [&'a str]) -> Self {
        Self { derived, ..self }
    }

    /// This release still reads the format, and writes a newer one.
    #[must_use]
    pub fn only_read(self) -> Self {
        Self { is_written: false, ..self }
    }

    /// Checks a format whose values serde can make.
    ///
    /// # Panics
    /// When a golden file is misread, written otherwise, or missing.
    pub fn check(&self)
    where
        T: DeserializeOwned,
    {
        self.check_samples(sample::all(), std::env::var(NEW).ok());
    }

    /// Checks a format whose values the test makes, each under a name.
    ///
    /// # Panics
    /// As [`Self::check`].
    pub fn check_cases(&self, cases: Vec<(&str, T)>) {
        let sample = |(name, value)| Sample { value, parts: vec![Part::new("case", name)] };
        self.check_samples(cases.into_iter().map(sample).collect(), std::env::var(NEW).ok());
    }

    /// `release` is named when what is new is to be written down.
    fn check_samples(&self, samples: Vec<Sample<T>>, release: Option<String>) {
        let files = file::read_all(self.home, self.name);
        for golden in &files {
            for case in &golden.cases {
                self.check_case(golden, case);
            }
        }
        let recorded = files.iter().flat_map(|golden| &golden.parts);
        let shown: BTreeSet<Part> = recorded.map(Part::with_old_names).collect();
        let is_new = |sample: &Sample<T>| {
            sample.parts.iter().any(|part| !shown.contains(&part.with_old_names()))
        };
        let new: Vec<Sample<T>> = samples.into_iter().filter(is_new).collect();
        if new.is_empty() {
            return;
        }
        let parts = new.iter().flat_map(|sample| sample.parts.clone());
        let parts: BTreeSet<Part> =
            parts.filter(|part| !shown.contains(&part.with_old_names())).collect();
        let Some(release) = release else { panic!("{}", self.instruction(&parts)) };
        let path = self.write(&release, &new, parts);
        panic!("{} was written. Read it, commit it, test again without {NEW}", path.display());
    }

    /// Today's code must read `case` as it was meant, and write it as it was written.
    fn check_case(&self, golden: &Golden, case: &Case) {
        let place = format!("{}, line {}", golden.path.display(), case.line);
        let value = (self.decode)(&case.bytes).unwrap_or_else(|why| {
            panic!("{place}: this release cannot read what an older one wrote: {why}")
        });
        let then = text::with_old_names(&case.text, RENAMED);
        let now = text::with_old_names(&format!("{value:?}"), RENAMED);
        let inlined = |leaf| {
            INLINED.iter().fold(leaf, |leaf: String, it| leaf.replace(&format!(" {it}"), ""))
        };
        let then: BTreeSet<_> =
            text::leaves(&then, self.derived).into_iter().map(inlined).collect();
        let now = text::leaves(&now, self.derived);
        if !then.is_subset(&now) {
            let list = |found: &BTreeSet<String>, other: &BTreeSet<String>| {
                let lines = found.difference(other).take(12);
                lines.fold(String::new(), |all, line| all + "\n    " + line)
            };
            panic!(
                "{place}: this release misreads what an older one wrote.\n  Written:{}\n  Read:{}\n\
                 Fields of a stored type keep their order and types. Where only a name changed, add it \
                 to RENAMED in tests/formats/renamed.rs",
                list(&then, &now),
                list(&now, &then)
            );
        }
        let bytes = (self.encode)(&value);
        assert!(
            !self.is_written || is_same(&case.bytes, &bytes),
            "{place}: this release writes the value as other bytes, which an older one may misread.\n  \
             Then: {}\n  Now:  {}\nKeep the old layout for clusters below a new feature level, or call \
             `only_read` once no supported release reads the old one",
            case.bytes.escape_ascii(),
            bytes.escape_ascii()
        );
    }

    fn write(&self, release: &str, samples: &[Sample<T>], parts: BTreeSet<Part>) -> PathBuf {
        let case = |sample: &Sample<T>| {
            let bytes = (self.encode)(&sample.value);
            // As it is read back: an encoding may have one form for several values.
            let value = (self.decode)(&bytes).unwrap_or_else(|why| {
                panic!("{}: what was written cannot be read: {why}: {:?}", self.name, sample.value)
            });
            Case { line: 0, bytes, text: format!("{value:?}") }
        };
        let path = file::path(self.home, release, self.name);
        let golden = Golden { path, parts, cases: samples.iter().map(case).collect() };
        golden.write_new(release);
        golden.path
    }

    fn instruction(&self, parts: &BTreeSet<Part>) -> String {
        let mut all = String::new();
        for part in parts.iter().take(20) {
            write!(all, "\n    {part}").expect("memory takes it");
        }
        format!(
            "no golden file of the format \"{}\" shows:{all}\nThis is new in what is stored or sent. \
             First make sure that older releases never meet it: docs/internals/formats.md. Then add a \
             file, and leave the old ones as they are:\n    {NEW}=$(date +%F) cargo test \
             -p CRATE formats",
            self.name
        )
    }
}

/// Whether `new` is to a reader what `old` was: the same bytes or, in JSON, the same fields and perhaps
/// more, which older readers pass over.
fn is_same(old: &[u8], new: &[u8]) -> bool {
    fn holds(new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(old)) => {
                old.iter().all(|(key, old)| new.get(key).is_some_and(|new| holds(new, old)))
            }
            (Value::Array(new), Value::Array(old)) => {
                new.len() == old.len() && new.iter().zip(old).all(|(new, old)| holds(new, old))
            }
            _ => new == old,
        }
    }
    let json = |bytes| serde_json::from_slice::<Value>(bytes).ok().filter(Value::is_object);
    old == new || json(new).zip(json(old)).is_some_and(|(new, old)| holds(&new, &old))
}
