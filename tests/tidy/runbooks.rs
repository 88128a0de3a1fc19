//! Checks that every message quoted in the runbooks exists in the code, so that searching for a log
//! line finds its runbook entry. The quotes are the code spans on lines that start with
//! `**Message`.

use std::fs;

const PAGES: [&str; 2] = ["docs/runbooks.md", "docs/runbooks-coordinators.md"];

/// Quotes that no source has: an error of the operating system, and column titles with a value.
const NOT_MESSAGES: [&str; 3] = ["Too many open files", "ARMED weak", "SYNC 1 of pg2, pg3"];

/// Words that stand for a value in a quote. So does each word with a digit.
const PLACEHOLDERS: [&str; 3] = ["...", "N", "ZONE"];

/// The product's code without comments and tests, and the sentences of its reasons.
fn product_text() -> String {
    let mut text = String::new();
    let is_product = |path: &str| path.starts_with("src/") && !path.contains("test");
    for source in super::sources().iter().filter(|it| is_product(&it.path)) {
        let lines = source.product().map(|(_, line)| line.trim_start());
        text.extend(lines.filter(|line| !line.starts_with("//")).flat_map(|line| [line, "\n"]));
    }
    let mut lists = Vec::new();
    for dir in ["src/core/reason", "src/core/state/legacy/sentences"] {
        super::files(&super::root().join(dir), ".txt", &mut lists);
    }
    text.extend(lists.iter().map(|path| fs::read_to_string(path).expect("a list is readable")));
    text.replace("\\\n", "")
}

/// The fixed parts of a quote. A colon ends a part, because the product joins messages there.
fn fixed_parts(quote: &str) -> Vec<String> {
    let is_value =
        |word: &&str| PLACEHOLDERS.contains(word) || word.contains(|c: char| c.is_ascii_digit());
    let mut parts = Vec::new();
    for clause in quote.split(": ") {
        let words: Vec<_> = clause.split(' ').collect();
        parts.extend(words.split(is_value).map(|words| words.join(" ")));
    }
    parts
}

#[test]
fn every_message_that_the_runbooks_quote_exists() {
    let read = |name| fs::read_to_string(super::root().join(name)).expect("the runbooks");
    let pages = PAGES.map(read).concat();
    let lines = pages.lines().filter(|line| line.starts_with("**Message"));
    let quotes: Vec<_> = lines.flat_map(|line| line.split('`').skip(1).step_by(2)).collect();
    assert!(!quotes.is_empty(), "the runbooks quote no message");
    let product = product_text();
    let found: Vec<_> = quotes
        .into_iter()
        .filter(|quote| !NOT_MESSAGES.contains(quote))
        .filter(|quote| fixed_parts(quote).iter().any(|part| !product.contains(part)))
        .map(str::to_owned)
        .collect();
    super::report("quotes of the runbooks that the product never prints", &found);
}
