//! Keeps retired words out of Rust identifiers and file names.
//!
//! Each of these words had a private meaning in Regent, and several had three, so a reader could
//! not guess or search for them. Strings and comments are not checked, because most of the words are
//! also ordinary English.

use super::imports::tokens;
use super::{report, sources};

/// Each retired word, with the standard terms to choose from.
const RETIRED: &[(&str, &str)] = &[
    ("abroad", "cross-region"),
    ("annex", "extras"),
    ("beat", "heartbeat or tick"),
    ("calm", "idle"),
    ("dark", "unreachable"),
    ("draft", "transaction"),
    ("flaw", "defect, error or finding"),
    ("hearing", "subscription state"),
    ("keeper", "supervisor, renewer or reconciler"),
    ("lane", "idempotency slot or connection class"),
    ("look", "reconcile pass or poll"),
    ("notebook", "agent state"),
    ("owed", "outstanding"),
    ("pace", "interval, rate or estimate"),
    ("people", "operators or approvers"),
    ("played", "simulated"),
    ("pledge", "promise"),
    ("room", "free space or limit"),
    ("seat", "candidacy, connection slot or placement"),
    ("sense", "probe"),
    ("survey", "scan or inventory"),
    ("tempo", "poll interval"),
    ("told", "reported or received"),
    ("upkeep", "maintenance"),
    ("wanted", "desired, requested or expected"),
];

/// Names that a format or the supported API pins, with the path below which each may appear.
const PINNED: &[(&str, &str)] = &[
    // The supported API.
    ("Told", "src/rpc/client/"),
    ("Wanted", "src/rpc/client/"),
    ("SeatTaken", "src/rpc/client/"),
    ("flaws", "src/rpc/tls/mod.rs"),
    // A field of the message `Operation`, and the name of a phase in that message.
    ("wanted", "src/rpc/convert/"),
    ("wanted", "src/cli/command/"),
    ("wanted", "src/cli-base/render/role.rs"),
    ("Pledge", "src/rpc/convert/"),
    ("Pledge", "src/cli/command/"),
    // A JSON field of the console's API.
    ("pledge", "src/cli/command/console/"),
    // A field of a reason, and two fields of log lines.
    ("wanted", "src/core/state/role/operation_status.rs"),
    ("wanted", "src/agent/engines/driver.rs"),
    ("wanted", "src/node/files.rs"),
    // A family of faults in stored plans and results.
    ("People", "jepsen/plan/"),
];

/// These programs use the API as old releases had it.
const FROZEN: &str = "src/rpc/tests/released_api/";

/// Splits a name in snake case or camel case into lowercase words.
fn words(name: &str) -> Vec<String> {
    let mut spaced = String::new();
    let mut follows_lowercase = false;
    for letter in name.chars() {
        if letter.is_uppercase() && follows_lowercase {
            spaced.push(' ');
        }
        spaced.push(if letter.is_alphabetic() { letter.to_ascii_lowercase() } else { ' ' });
        follows_lowercase = letter.is_lowercase();
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// Returns the terms to use instead, if `name` contains a retired word or its plural.
fn replacement(name: &str) -> Option<&'static str> {
    let words = words(name);
    words.iter().enumerate().find_map(|(index, word)| {
        let singular = word.strip_suffix('s').unwrap_or(word);
        let is_lookup = singular == "look" && words.get(index + 1).is_some_and(|next| next == "up");
        let (_, terms) = RETIRED.iter().find(|(retired, _)| *retired == singular)?;
        (!is_lookup).then_some(*terms)
    })
}

/// Returns a message for each retired word in the path or the code of one file.
fn retired_words_in(path: &str, code: &str) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(terms) = replacement(path) {
        found.push(format!("{path}: use {terms} in the file's name"));
    }
    let tokens = tokens(code);
    let text_of = |index: usize| tokens.get(index).map_or("", |(_, text)| *text);
    for (index, &(line, name)) in tokens.iter().enumerate() {
        let Some(terms) = replacement(name) else { continue };
        // Reason codes are part of the state hash, so they can never be renamed.
        let is_reason_code =
            index >= 3 && text_of(index - 3) == "reason" && text_of(index - 2) == "!";
        let is_pinned =
            PINNED.iter().any(|(pinned, below)| *pinned == name && path.starts_with(below));
        if !is_reason_code && !is_pinned {
            found.push(format!("{path}:{line} {name}: use {terms}"));
        }
    }
    found
}

#[test]
fn no_identifier_or_file_name_contains_a_retired_word() {
    let found: Vec<_> = sources()
        .iter()
        .filter(|source| !source.path.starts_with(FROZEN))
        .flat_map(|source| retired_words_in(&source.path, &source.text))
        .collect();
    report("retired words", &found);
}

#[test]
fn a_retired_word_is_found_in_names_but_not_in_text_or_reason_codes() {
    let code = r#"// A draft.
        struct RoleDraft; const MAX_SEATS: u8 = 1;
        fn look_up(heartbeat: u8) { reason!(next_make_room); "calm" }"#;
    assert_eq!(
        retired_words_in("src/upkeep.rs", code),
        [
            "src/upkeep.rs: use maintenance in the file's name",
            "src/upkeep.rs:2 RoleDraft: use transaction",
            "src/upkeep.rs:2 MAX_SEATS: use candidacy, connection slot or placement",
        ]
    );
}
