//! Checks that every configuration key is documented in `docs/config.md`.

use std::collections::BTreeSet;
use std::fs;

/// For each kind of file: the sources that read it, the heading of its part of the reference, and the
/// fewest keys that it can have. With fewer keys the search does not fit the sources any more.
const FILES: &[(&str, &str, usize)] = &[
    ("src/node/config/", "The coordinator's file", 40),
    ("src/agent/config.rs", "The agent's file", 25),
    ("src/agent/config/http.rs", "The agent's file", 7),
    ("src/cli/declare/", "The service's declaration", 25),
    ("src/cli-base/config.rs", "The client's file", 5),
];

/// The keys that a source file reads: fields of structs, by their names in TOML, and lists of words.
fn keys(text: &str) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    for item in text.split("#[derive(").skip(1) {
        let Some((derived, item)) = item.split_once(")]") else { continue };
        let Some((head, body)) = item.split_once(" {\n") else { continue };
        if !derived.contains("Deserialize") || !head.contains("pub struct ") {
            continue;
        }
        let mut renamed = None;
        for line in body.lines().take_while(|line| *line != "}").map(str::trim_start) {
            if let Some((_, name)) = line.split_once("rename = \"") {
                renamed = name.split('"').next();
            }
            if let Some((name, _)) = line.strip_prefix("pub ").and_then(|it| it.split_once(':')) {
                found.insert(renamed.take().unwrap_or(name));
            }
        }
    }
    // A declaration is read without serde, by lists such as `const TOP: [&str; 7] = ["name"];`.
    for item in text.split("const ").skip(1) {
        let Some((head, words)) = item.split_once('=') else { continue };
        if head.contains(": [&str; ") {
            let words = words.split(';').next().unwrap_or_default();
            found.extend(words.split('"').skip(1).step_by(2));
        }
    }
    found
}

/// What a part of the reference has in backticks outside of its examples: of `tls.cert` the last name.
fn documented(part: &str) -> BTreeSet<&str> {
    let prose = part.split("```").step_by(2);
    let marked = prose.flat_map(|text| text.split('`').skip(1).step_by(2));
    marked.filter_map(|name| name.rsplit('.').next()).collect()
}

#[test]
fn every_configuration_key_is_documented() {
    let reference = fs::read_to_string(super::root().join("docs/config.md")).expect("there");
    let sources = super::sources();
    let mut found = Vec::new();
    for (place, heading, fewest) in FILES {
        let mut parts = reference.split("\n## ");
        let part = parts.find(|part| part.starts_with(heading)).unwrap_or_default();
        let names = documented(part);
        let files = sources.iter().filter(|source| source.path.starts_with(place));
        let keys: BTreeSet<_> = files.flat_map(|source| keys(&source.text)).collect();
        assert!(keys.len() >= *fewest, "only {} keys were found in {place}", keys.len());
        let missing = keys.difference(&names);
        found.extend(missing.map(|key| format!("`{key}` of {place}, in the part {heading:?}")));
    }
    super::report("keys that docs/config.md does not have", &found);
}
