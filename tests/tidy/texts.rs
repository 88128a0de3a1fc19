//! Checks that the frozen message texts match those that the last release without reason codes
//! writes to the replicated state. The golden log of `regent-core` proves this only for the
//! refusals that its tests reach, while this check also covers the others.

use std::collections::BTreeSet;
use std::fs;

/// Literals of the recorded list that no state ever held: texts of a decoder and of a panic.
const NEVER_STORED: [&str; 2] = ["a table", "{} is no command of a role"];

/// The pieces of a sync set, which the template `sync_set` joins. The golden log has whole sets.
const JOINED: [&str; 2] = ["{} of", ", {}"];

/// The string literals of more than one word, with `{}` for each placeholder.
fn sentences(code: &str) -> Vec<String> {
    let code = code.replace("'\"'", "").replace("\\\"", "'");
    let sentence = |literal: &str| {
        let lines = literal.split("\\\n").map(str::trim_start).collect::<String>();
        let parts = lines.split('{').map(|part| part.split_once('}').map_or(part, |it| it.1));
        parts.collect::<Vec<_>>().join("{}").replace('\n', " ").trim().to_owned()
    };
    code.split('"').skip(1).step_by(2).map(sentence).filter(|it| it.contains(' ')).collect()
}

fn sentences_below(places: &[&str]) -> BTreeSet<String> {
    let is_match = |source: &super::Source| {
        places.iter().any(|it| source.path.starts_with(it)) && !source.path.contains("tests")
    };
    let of = |source: super::Source| {
        let lines = source.product().map(|(_, line)| line);
        let is_code =
            |line: &&str| !line.trim_start().starts_with("//") && !line.contains(".expect(\"");
        let code: Vec<_> = lines.filter(is_code).collect();
        sentences(&code.join("\n"))
    };
    super::sources().into_iter().filter(is_match).flat_map(of).collect()
}

#[test]
fn the_state_machine_keeps_the_sentences_of_the_last_release_without_codes() {
    let path = super::root().join("src/core/testdata/formats/f81f4ce/sentences.txt");
    let mut now = sentences_below(&["src/core/"]);
    let quoted = |(_, template): (String, String)| format!("\"{}\"", template.replace('"', "'"));
    now.extend(super::reasons::frozen().into_iter().map(quoted).flat_map(|it| sentences(&it)));
    let then = fs::read_to_string(path).expect("a list");
    let gone: Vec<_> = then
        .lines()
        .filter(|it| !now.contains(*it) && !NEVER_STORED.contains(it) && !JOINED.contains(it))
        .map(str::to_owned)
        .collect();
    super::report("sentences of the state that changed without a feature level", &gone);
}
