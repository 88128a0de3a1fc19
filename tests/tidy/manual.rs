//! Checks the manual's wording, and that the command output it shows matches the golden files.

use std::fs;
use std::path::{Path, PathBuf};

use super::{files, report, root};

/// Words and phrases that the manual and the screens no longer use, each with its replacement.
const RETIRED: &[(&str, &str)] = &[
    ("a yes", "an approval"),
    ("anew", "again"),
    ("by itself", "automatically"),
    ("by themselves", "automatically"),
    ("go on", "continue"),
    ("goes on", "continues"),
    ("greet", "accept logins"),
    ("greets", "accepts logins"),
    ("mend", "fix"),
    ("mended", "fixed"),
    ("mends", "fixes"),
    ("node", "coordinator"),
    ("nodes", "coordinators"),
    ("notebook", "the agent's state file"),
    ("pledge", "promise"),
    ("pledges", "promises"),
    ("processor", "CPU"),
    ("processors", "CPUs"),
    ("proven out", "fenced"),
    ("recruit", "candidate"),
    ("recruits", "candidates"),
    ("verb", "command"),
    ("verbs", "commands"),
];

/// Phrases that may contain a retired word: concepts of other products, and a heading of
/// migrate-patroni.md by which scripts find its commands.
const ALLOWED: [&str; 5] =
    ["kubernetes nodes", "kubernetes node", "node.js", "node exporter", "1. start the nodes"];

const SCREENS: &str = "src/cli/testdata/screens";
const PAGE_TESTS: &str = "tests/it/database/manual.rs";
const MAX_GLOSSARY_ENTRIES: usize = 30;

struct Page {
    /// The path from the root.
    name: String,
    text: String,
}

fn read(path: &Path) -> Page {
    let name = path.strip_prefix(root()).expect("below the root").to_string_lossy().into_owned();
    Page { name, text: fs::read_to_string(path).expect("a page is readable") }
}

/// The pages for users. The internals and the decision records are for contributors.
fn user_pages() -> Vec<Page> {
    let mut paths: Vec<PathBuf> =
        ["README.md", "SECURITY.md", "deploy/README.md"].map(|name| root().join(name)).into();
    files(&root().join("docs"), ".md", &mut paths);
    let is_for_users = |page: &Page| {
        !page.name.starts_with("docs/adr/") && !page.name.starts_with("docs/internals/")
    };
    paths.iter().map(|path| read(path)).filter(is_for_users).collect()
}

/// The text without the spans from `open` to `close`.
fn without(text: &str, open: &str, close: &str) -> String {
    let (mut kept, mut rest) = (String::new(), text);
    while let Some((before, inside)) = rest.split_once(open) {
        kept.extend([before, " _ "]);
        rest = inside.split_once(close).map_or("", |(_, after)| after);
    }
    kept + rest
}

/// The retired words in the prose of a text. Code, links and names such as `node-1` are not prose.
fn retired_words(text: &str) -> Vec<(&'static str, &'static str)> {
    let mut prose = text.to_lowercase();
    for (open, close) in [("<!--", "-->"), ("```", "```"), ("`", "`"), ("](", ")")] {
        prose = without(&prose, open, close);
    }
    prose = prose.split_whitespace().collect::<Vec<_>>().join(" ");
    for name in ALLOWED {
        prose = prose.replace(name, "_");
    }
    let is_punctuation = |letter: char| ".,;:!?()[]*\"|".contains(letter);
    let words =
        prose.split(' ').map(|word| word.trim_matches(is_punctuation).trim_end_matches("'s"));
    let prose = format!(" {} ", words.collect::<Vec<_>>().join(" "));
    RETIRED.iter().copied().filter(|(word, _)| prose.contains(&format!(" {word} "))).collect()
}

#[test]
fn the_manual_and_the_screens_use_no_retired_word() {
    let mut screens = vec![root().join("src/core/reason/english.txt")];
    files(&root().join(SCREENS), ".txt", &mut screens);
    let mut found = Vec::new();
    for page in user_pages().into_iter().chain(screens.iter().map(|path| read(path))) {
        for (word, replacement) in retired_words(&page.text) {
            found.push(format!("{}: write \"{replacement}\" instead of \"{word}\"", page.name));
        }
    }
    report("retired words", &found);
}

#[test]
fn a_retired_word_is_found_in_prose_only() {
    assert_eq!(retired_words("It starts by\nitself."), [("by itself", "automatically")]);
    assert_eq!(retired_words("Restart the **node's** host."), [("node", "coordinator")]);
    let allowed = "`node` [link](a.md#node) node-1 --nodes {node} recommend a Kubernetes node";
    assert_eq!(retired_words(allowed), []);
}

/// The lines of a page's blocks "```text screen=NAME" that the golden file of that name does not contain.
/// Three dots stand for omitted text.
fn outdated_lines(page: &str, golden: impl Fn(&str) -> String) -> Vec<String> {
    let mut found = Vec::new();
    for block in page.split("```text screen=").skip(1) {
        let mut lines = block.split("```").next().unwrap_or_default().lines();
        let screen = golden(lines.next().unwrap_or_default());
        let is_outdated = |line: &&str| line.split("...").any(|part| !screen.contains(part.trim()));
        found.extend(lines.filter(is_outdated).map(str::to_owned));
    }
    found
}

#[test]
fn the_screens_in_the_manual_are_those_of_the_golden_files() {
    let golden = |name: &str| read(&root().join(SCREENS).join(format!("{name}.txt"))).text;
    let mut found = Vec::new();
    for page in user_pages() {
        let lines = outdated_lines(&page.text, golden);
        found.extend(lines.iter().map(|line| format!("{}: {line}", page.name)));
    }
    report(&format!("lines that {SCREENS} does not have"), &found);
}

#[test]
fn an_outdated_line_of_a_screen_is_found() {
    let page = "```text screen=well\norders is up ...\n...\norders is fine\n```\nother text";
    assert_eq!(outdated_lines(page, |_| "orders is up again".to_owned()), ["orders is fine"]);
}

#[test]
fn every_page_with_test_steps_is_run_by_a_test() {
    let tests = read(&root().join(PAGE_TESTS)).text;
    let has_steps =
        |page: &Page| ["```sh test", "<!-- test"].iter().any(|mark| page.text.contains(mark));
    let is_run = |page: &Page| tests.contains(&format!("\"{}\"", page.name));
    let pages = user_pages().into_iter().filter(|page| has_steps(page) && !is_run(page));
    report(
        &format!("pages without a test in {PAGE_TESTS}"),
        &pages.map(|page| page.name).collect::<Vec<_>>(),
    );
}

#[test]
fn the_glossary_for_users_stays_short() {
    let glossary = read(&root().join("docs/glossary.md")).text;
    let count = glossary.lines().filter(|line| line.starts_with("| **")).count();
    assert!((1..=MAX_GLOSSARY_ENTRIES).contains(&count), "the glossary has {count} entries");
}
