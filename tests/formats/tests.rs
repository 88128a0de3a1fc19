//! Tests which format changes the golden files detect, using several versions of one small type.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Format, sample, text};

/// The type as it was, and as careless changes leave it.
macro_rules! release {
    ($name:ident { $($field:ident: $type:ty),* } $($variant:ident)*) => {
        mod $name {
            use super::*;
            #[derive(Debug, Serialize, Deserialize)]
            pub struct Row { $(pub $field: $type),* }
            #[derive(Debug, Serialize, Deserialize)]
            pub enum Word { $($variant),* }
        }
    };
}
release!(first { from: u64, to: u64, hot: bool, wet: bool, word: Word } Up Down);
release!(swapped { to: u64, from: u64, hot: bool, wet: bool, word: Word } Up Down);
release!(swapped_bools { from: u64, to: u64, wet: bool, hot: bool, word: Word } Up Down);
release!(swapped_words { from: u64, to: u64, hot: bool, wet: bool, word: Word } Down Up);
release!(more_words { from: u64, to: u64, hot: bool, wet: bool, word: Word } Up Down Left);
release!(more_fields { from: u64, to: u64, hot: bool, wet: bool, word: Word, more: u64 } Up Down);

/// A folder for one test.
struct Home(PathBuf);

impl Home {
    fn new(name: &str) -> Self {
        let home =
            std::env::temp_dir().join(format!("regent-formats-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&home);
        Self(home)
    }

    /// What the check of `T` says; nothing when all is well.
    fn check<T>(&self, release: Option<&str>) -> String
    where
        T: Debug + Serialize + DeserializeOwned,
    {
        let home = self.0.to_str().expect("plain text");
        let encode = |value: &T| postcard::to_vec(value).expect("plain data");
        let decode = |bytes: &[u8]| postcard::from_bytes(bytes).map_err(|why| why.to_string());
        let format = Format::<T>::new(home, "row", &encode, &decode);
        let check = || format.check_samples(sample::all(), release.map(str::to_owned));
        let Err(why) = catch_unwind(AssertUnwindSafe(check)) else { return String::new() };
        *why.downcast::<String>().expect("a message")
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn fields_and_variants_that_change_places_are_noticed() {
    let home = Home::new("places");
    let said = home.check::<first::Row>(None);
    assert!(said.contains("no golden file") && said.contains("Row: hot!=wet"), "{said}");
    assert!(home.check::<first::Row>(Some("one")).contains("was written"));
    assert_eq!(home.check::<first::Row>(None), "");
    for said in [
        home.check::<swapped::Row>(None),
        home.check::<swapped_bools::Row>(None),
        home.check::<swapped_words::Row>(None),
    ] {
        assert!(said.contains("misreads"), "{said}");
    }
    let said = home.check::<more_fields::Row>(None);
    assert!(said.contains("cannot read"), "{said}");
}

#[test]
fn a_new_variant_needs_a_new_file_and_the_old_one_stays() {
    let home = Home::new("variant");
    home.check::<first::Row>(Some("one"));
    let old = home.0.join("testdata/formats/one/row.txt");
    let before = std::fs::read(&old).expect("it was written");
    let said = home.check::<more_words::Row>(None);
    assert!(said.contains("Word: Left") && !said.contains("Word: Up"), "{said}");
    let said = home.check::<more_words::Row>(Some("one"));
    assert!(said.contains("never written again"), "{said}");
    assert!(home.check::<more_words::Row>(Some("two")).contains("was written"));
    assert_eq!(home.check::<more_words::Row>(None), "");
    assert_eq!(std::fs::read(&old).expect("still there"), before);
}

#[test]
fn a_name_that_changed_is_no_other_value() {
    let then = r#"Row { from: 1, names: {Id("\"from, b"): Old { x: [2, 3] }}, word: Up }"#;
    let now = text::with_old_names(then, &[("since", "from"), ("New", "Old")]);
    assert_eq!(now, r#"Row { since: 1, names: {Id("\"from, b"): New { x: [2, 3] }}, word: Up }"#);
    let leaves = text::leaves(then, &["names"]);
    assert_eq!(leaves.len(), 2, "{leaves:?}");
    assert_eq!(text::leaves(then, &[]).len(), 5);
}
