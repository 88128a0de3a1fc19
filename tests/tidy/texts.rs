//! The sentences that `apply` can put into the replicated state stay as the previous release has them.
//!
//! The golden log of `regent-core` proves that for the refusals that its tests reach. This list has the
//! others too.

use std::collections::BTreeSet;
use std::fs;

/// The sources whose texts reach replies, rows or audit records.
const HASHED: [&str; 5] = [
    "src/core/state/",
    "src/core/spec",
    "src/core/role/",
    "src/core/reply.rs",
    "src/core/timing.rs",
];

/// Literals of the recorded list that no state ever held: texts of a decoder and of a panic.
const NEVER_STORED: [&str; 2] = ["a table", "{} is no command of a role"];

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
    let is_wanted = |source: &super::Source| {
        places.iter().any(|it| source.path.starts_with(it)) && !source.path.contains("tests")
    };
    let of = |source: super::Source| {
        let lines = source.product().map(|(_, line)| line);
        let is_code =
            |line: &&str| !line.trim_start().starts_with("//") && !line.contains(".expect(\"");
        let code: Vec<_> = lines.filter(is_code).collect();
        sentences(&code.join("\n"))
    };
    super::sources().into_iter().filter(is_wanted).flat_map(of).collect()
}

#[test]
fn the_state_machine_keeps_the_sentences_of_the_previous_release() {
    let release = fs::read_to_string(super::root().join("tests/previous")).expect("a file");
    let dir = super::root().join("src/core/testdata/formats").join(release.trim());
    let path = dir.join("sentences.txt");
    if std::env::var_os("REGENT_NEW_FORMATS").is_some() && !path.exists() {
        let lines = sentences_below(&HASHED).into_iter().map(|it| it + "\n");
        fs::create_dir_all(&dir).expect("a folder");
        fs::write(&path, lines.collect::<String>()).expect("a new file");
    }
    let (then, now) = (fs::read_to_string(path).expect("a list"), sentences_below(&["src/core/"]));
    let gone: Vec<_> = then
        .lines()
        .filter(|it| !now.contains(*it) && !NEVER_STORED.contains(it))
        .map(str::to_owned)
        .collect();
    super::report("sentences of the state that changed without a feature level", &gone);
}
