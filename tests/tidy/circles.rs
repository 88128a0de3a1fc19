//! Detects import cycles (maximal sets of sibling modules that all reach each other) in every
//! folder of the crates in `src` and `jepsen`. A module includes its descendants, so a reference
//! from `a/x.rs` to `b/y.rs` counts as `a` importing `b`, while imports between a module and its
//! own children are ignored. `circles.txt` lists the known cycles, and may only shrink.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::{imports, report, root, sources};

const LIST: &str = "tests/tidy/circles.txt";

/// For each importing and imported sibling, the first place of such an import.
type Arrows = BTreeMap<(String, String), String>;

/// The arrows between the modules of each folder of a crate.
fn arrows(root: &str, read: &dyn Fn(&str) -> Option<String>) -> BTreeMap<String, Arrows> {
    let mut folders = BTreeMap::<String, Arrows>::new();
    for import in imports::of_crate(root, read) {
        let shared = import.from.iter().zip(&import.to).take_while(|(a, b)| a == b).count();
        if let (Some(from), Some(to)) = (import.from.get(shared), import.to.get(shared)) {
            let mut folder = root.rsplit_once('/').map_or("", |(folder, _)| folder).to_owned();
            folder.extend(import.from[..shared].iter().map(|name| format!("/{name}")));
            let of_folder = folders.entry(folder).or_default();
            of_folder.entry((from.clone(), to.clone())).or_insert(import.place);
        }
    }
    folders
}

fn reached<'a>(arrows: &'a Arrows, start: &'a str) -> BTreeSet<&'a str> {
    let (mut found, mut open) = (BTreeSet::new(), vec![start]);
    while let Some(at) = open.pop() {
        let next = arrows.keys().filter(|(from, _)| from == at).map(|(_, to)| to.as_str());
        open.extend(next.filter(|to| found.insert(*to)));
    }
    found
}

fn circles(arrows: &Arrows) -> BTreeSet<BTreeSet<&str>> {
    let starts: BTreeSet<_> = arrows.keys().map(|(from, _)| from.as_str()).collect();
    let reach: BTreeMap<_, _> = starts.into_iter().map(|it| (it, reached(arrows, it))).collect();
    let leads = |from: &str, to: &str| reach.get(from).is_some_and(|all| all.contains(to));
    let around = reach.iter().map(|(one, all)| all.iter().copied().filter(|it| leads(it, one)));
    around.map(BTreeSet::from_iter).filter(|circle| !circle.is_empty()).collect()
}

/// How the circles of `folders` differ from `list`, whose lines are `folder: module module`.
fn differences(folders: &BTreeMap<String, Arrows>, list: &str) -> Vec<String> {
    let entries = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let known: Vec<(&str, BTreeSet<&str>)> = entries
        .map(|line| line.split_once(':').unwrap_or((line, "")))
        .map(|(folder, modules)| (folder, modules.split_whitespace().collect()))
        .collect();
    let line = |folder: &str, circle: &BTreeSet<&str>| {
        format!("{folder}: {}", Vec::from_iter(circle.iter().copied()).join(" "))
    };
    let (mut found, mut gone) = (Vec::new(), known.clone());
    for (folder, arrows) in folders {
        let here = || known.iter().filter(|it| it.0 == folder).map(|it| &it.1);
        for circle in circles(arrows) {
            gone.retain(|(of, old)| of != folder || !old.is_subset(&circle));
            if here().any(|old| *old == circle) {
                continue;
            }
            if here().any(|old| circle.is_subset(old)) {
                found.push(format!("smaller now, so list it as `{}`", line(folder, &circle)));
                continue;
            }
            let mut text = format!("new or grown: `{}`, closed by", line(folder, &circle));
            for ((from, to), place) in arrows {
                let ends = BTreeSet::from([from.as_str(), to.as_str()]);
                if ends.is_subset(&circle) && !here().any(|old| ends.is_subset(old)) {
                    text += &format!("\n      {from} -> {to}: {place}");
                }
            }
            found.push(text);
        }
    }
    let gone = gone.iter().map(|(folder, old)| format!("gone, so remove `{}`", line(folder, old)));
    found.into_iter().chain(gone).collect()
}

#[test]
fn no_circle_of_imports_is_new_and_each_listed_one_exists() {
    let texts: BTreeMap<_, _> = sources().into_iter().map(|it| (it.path, it.text)).collect();
    let is_root = |path: &&String| {
        (path.ends_with("/lib.rs") || path.ends_with("/main.rs")) && !path.contains("tests/")
    };
    let read = |path: &str| texts.get(path).cloned();
    let mut folders = BTreeMap::<String, Arrows>::new();
    // A library and a program may share a folder.
    for (folder, more) in texts.keys().filter(is_root).flat_map(|root| arrows(root, &read)) {
        folders.entry(folder).or_default().extend(more);
    }
    let list = fs::read_to_string(root().join(LIST)).expect("the list of circles is readable");
    report(&format!("circles of imports that differ from {LIST}"), &differences(&folders, &list));
}

/// The differences for a crate in the folder `c`, with the modules `a`, `b` and `d`.
fn judged(files: &[(&str, &str)], list: &str) -> Vec<String> {
    let root = [("lib.rs", "mod a; mod b; mod d; pub use b::Exported as Renamed;")];
    let read = |path: &str| {
        let file = files.iter().chain(&root).find(|(name, _)| path == format!("c/{name}"));
        file.map(|(_, text)| (*text).to_owned())
    };
    differences(&arrows("c/lib.rs", &read), list)
}

fn closes_a_circle(code_of_a: &str) -> bool {
    !judged(&[("a.rs", code_of_a), ("b.rs", "use crate::a::A;"), ("d.rs", "")], "").is_empty()
}

#[test]
fn each_way_to_name_a_sibling_is_an_import() {
    for code in [
        "use crate::b;",
        "use super::b::*;",
        "use crate::{d::{self, D}, b::{B as _,},};",
        "fn f<'a>(_: &'a u8) { g('\"', '\\'', \"\\\"\", crate::b::f::<u8>()) }",
        "use crate::Renamed;",
        "mod inner { use super::super::b::B; }",
        "#[cfg(test)] mod tests; use crate::b::B;",
        "struct A { #[cfg(test)] a: u8, b: crate::b::B }",
    ] {
        assert!(closes_a_circle(code), "{code}");
    }
}

#[test]
fn tests_comments_strings_and_other_crates_are_no_imports() {
    for code in [
        "#[cfg(test)] mod tests { fn f() {} use crate::b::B; }",
        "#[cfg(test)] fn f<A, B>(_: [u8; 1]) -> crate::b::B {}",
        "#![cfg(test)] use crate::b::B;",
        "/// [`crate::b::B`]\n/* crate::b::B */",
        r##"const A: [&str; 2] = ["crate::b::B", r#"" crate::b::B"#];"##,
        "use other::b::B; use b::C;",
        "mod inner { use super::b::B; }",
        "use crate::{d::D, ItemOfTheRoot};",
    ] {
        assert!(!closes_a_circle(code), "{code}");
    }
}

#[test]
fn a_folder_is_one_module_for_its_siblings_and_has_circles_of_its_own() {
    let files = [
        ("a/mod.rs", "mod x; mod y; use y::Y; #[cfg(test)] mod z;"),
        ("a/x.rs", "use super::Y; use crate::b::B;"),
        ("a/y.rs", "use crate::a::x::X;"),
        ("a/z.rs", "use crate::d::D;"),
        ("b.rs", "use crate::a::y::Y;"),
        ("d.rs", "use crate::a::A;"),
    ];
    assert_eq!(judged(&files, "# Known.\nc: a b\nc/a: x y\n"), [""; 0]);
}

#[test]
fn a_grown_circle_names_its_new_imports_and_a_smaller_one_must_leave_the_list() {
    let mut files =
        [("a.rs", "use crate::b;"), ("b.rs", "use crate::{a, d};"), ("d.rs", "\nuse crate::a::A;")];
    let grown = "new or grown: `c: a b d`, closed by\n      \
        b -> d: c/b.rs:1 crate::d\n      d -> a: c/d.rs:2 crate::a::A";
    assert_eq!(judged(&files, "c: a b"), [grown]);
    files[2].1 = "";
    let smaller = ["smaller now, so list it as `c: a b`", "gone, so remove `c: a b d`"];
    assert_eq!(judged(&files, "c: a b d"), smaller);
    files[0].1 = "";
    assert_eq!(judged(&files, "c: a b"), ["gone, so remove `c: a b`"]);
}
