//! Lints for the source tree: layering, file length, module headers, banned names and markers, and
//! documents that must match the code. The checks read files as text and write nothing, unless
//! `UPDATE=1` is set to regenerate a document.

#![cfg(test)]

mod assurances;
mod circles;
mod commands;
mod config;
mod imports;
mod manifests;
mod manual;
mod metrics;
mod reasons;
mod retired_words;
mod runbooks;
mod texts;
mod writes;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Maximum number of lines in a file, not counting its tests.
const MAX_LINES: usize = 600;
const MAX_COLUMNS: usize = 110;

/// What each folder must not name. The compiler keeps crates apart; this keeps vocabularies apart.
const LAYERS: &[(&str, &[&str])] = &[
    (
        "src/core",
        &[
            "tokio::",
            "tonic::",
            "prost::",
            "sled::",
            "tracing::",
            "openraft::",
            "std::time::Instant",
            "SystemTime",
            "std::fs",
            "std::env",
            "std::net::Tcp",
            "std::net::Udp",
            "std::net::ToSocketAddrs",
            "HashMap",
            "HashSet",
            "rand::",
            "f64",
            "f32",
        ],
    ),
    ("src/rpc", &["openraft::", "sled::"]),
    ("src/raft", &["tonic::", "sled::", "regent_rpc"]),
    ("src/node", &["openraft::"]),
    ("src/xds", &["regent_rpc", "regent_node", "Instant", "SystemTime", "std::fs", "std::env"]),
    ("src/dns", &["tonic::", "regent_rpc", "regent_node", "SystemTime", "std::fs", "std::env"]),
    ("src/fencer", &["tokio::", "SystemTime"]),
    // Its clocks are the lease's, which count a suspend.
    ("src/fencer/init", &["Instant"]),
    ("src/engine", &["tonic::", "openraft::", "sled::", "regent_rpc", "regent_fencer"]),
    ("src/driver", &["regent_core", "regent_rpc", "regent_fencer", "regent_engine"]),
    ("src/driver/valkey", &["tokio::"]),
    ("src/cli", &["openraft::", "sled::"]),
    ("src/lab", &["openraft::", "sled::"]),
    ("tests/sim", &["tonic::", "sled::", "SystemTime", "HashMap", "HashSet"]),
];

/// Folders outside which a name must not appear.
const ONLY_IN: &[(&str, &str)] = &[
    ("sled::", "src/node/history"),
    ("openraft::", "src/raft"),
    ("rustls::", "src/rpc"),
    ("hickory_proto::", "src/dns"),
];

/// The only sources of the agent that may name the engine's PostgreSQL.
const CHOOSE_POSTGRES: [&str; 4] =
    ["src/agent/start.rs", "src/agent/config.rs", "src/agent/lib.rs", "src/agent/postgres/"];

const BANNED_NAMES: &[&str] = &["Manager", "Helper", "Util", "Misc"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn files(dir: &Path, ending: &str, into: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() {
            if name != "target" && name != ".git" && name != "generated" {
                files(&path, ending, into);
            }
        } else if path.to_string_lossy().ends_with(ending) {
            into.push(path);
        }
    }
}

struct Source {
    /// Path from the root, with forward slashes.
    path: String,
    text: String,
}

impl Source {
    /// The lines of product code: what stands before the file's own test module.
    fn product(&self) -> impl Iterator<Item = (usize, &str)> {
        let tests = self.path.contains("/tests/") || self.path.ends_with("_test.rs");
        let lines: Vec<&str> = self.text.lines().collect();
        // A module of tests in another file does not end the product's code.
        let begins =
            |two: &[&str]| two[0].trim() == "#[cfg(test)]" && !two[1].ends_with("mod tests;");
        let end = lines.windows(2).position(begins).filter(|_| !tests).unwrap_or(lines.len());
        (1..).zip(lines).take(end)
    }
}

fn sources() -> Vec<Source> {
    let root = root();
    let mut paths = Vec::new();
    for dir in ["src", "tests", "jepsen"] {
        files(&root.join(dir), ".rs", &mut paths);
    }
    paths.sort();
    paths
        .into_iter()
        .map(|path| Source {
            text: fs::read_to_string(&path).expect("a source file is readable"),
            path: path.strip_prefix(&root).expect("below the root").to_string_lossy().into_owned(),
        })
        .filter(|source| source.path != "tests/tidy/lib.rs")
        .collect()
}

fn report(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n  {}", found.join("\n  "));
}

#[test]
fn every_file_says_what_it_is() {
    let found: Vec<_> = sources()
        .iter()
        .filter(|s| !s.text.starts_with("//!"))
        .map(|s| format!("{} does not begin with a //! header", s.path))
        .collect();
    report("files without a header", &found);
}

#[test]
fn no_file_is_a_god_file() {
    let found: Vec<_> = sources()
        .iter()
        .filter_map(|s| {
            let count = s.product().count();
            (count > MAX_LINES && !s.path.contains("/tests/"))
                .then(|| format!("{} has {count} lines, the most is {MAX_LINES}", s.path))
        })
        .collect();
    report("files too long", &found);
}

#[test]
fn lines_fit_a_screen() {
    let mut found = Vec::new();
    for source in sources() {
        for (at, line) in source.text.lines().enumerate() {
            if line.chars().count() > MAX_COLUMNS {
                found.push(format!("{}:{}", source.path, at + 1));
            }
        }
    }
    report(&format!("lines over {MAX_COLUMNS} columns"), &found);
}

#[test]
fn layers_do_not_name_what_is_not_theirs() {
    let mut found = Vec::new();
    for source in sources() {
        let is_test = source.path.contains("/tests/") || source.path.ends_with("_tests.rs");
        for (folder, banned) in LAYERS {
            if !source.path.starts_with(&format!("{folder}/")) {
                continue;
            }
            for (at, line) in source.product() {
                let code = line.split("//").next().unwrap_or_default();
                for word in *banned {
                    if code.contains(word) && !is_test {
                        found.push(format!("{}:{at} names {word}", source.path));
                    }
                }
            }
        }
        for (word, home) in ONLY_IN {
            for (at, line) in source.product() {
                let code = line.split("//").next().unwrap_or_default();
                if code.contains(word)
                    && !code.contains("_rustls")
                    && !source.path.starts_with(home)
                    && !source.path.contains("/tests/")
                {
                    found.push(format!("{}:{at} names {word}, which lives in {home}", source.path));
                }
            }
        }
    }
    report("layering", &found);
}

#[test]
fn no_name_says_nothing() {
    let mut found = Vec::new();
    for source in sources() {
        for (at, line) in source.product() {
            let mut words = line
                .split_whitespace()
                .skip_while(|w| !matches!(*w, "struct" | "enum" | "trait" | "mod" | "type"));
            let (Some(_), Some(name)) = (words.next(), words.next()) else { continue };
            if line.trim_start().starts_with("//") {
                continue;
            }
            for banned in BANNED_NAMES {
                if name.contains(banned) {
                    found.push(format!("{}:{at} {name}", source.path));
                }
            }
        }
    }
    report("names that say nothing", &found);
}

#[test]
fn nothing_is_left_open_or_skipped() {
    let marks = ["todo!(", "unimplemented!(", "#[ignore", "FIXME", "TODO", "XXX"];
    let mut found = Vec::new();
    for source in sources() {
        for (at, line) in source.text.lines().enumerate() {
            for mark in marks {
                if line.contains(mark) {
                    found.push(format!("{}:{} {mark}", source.path, at + 1));
                }
            }
        }
    }
    report("left open", &found);
}

#[test]
fn every_decision_record_is_listed() {
    let dir = root().join("docs/adr");
    let index = fs::read_to_string(dir.join("README.md")).expect("docs/adr/README.md");
    let mut records = Vec::new();
    files(&dir, ".md", &mut records);
    let found: Vec<_> = records
        .iter()
        .filter_map(|path| path.file_name()?.to_str().map(str::to_owned))
        .filter(|name| name != "README.md" && !index.contains(name.as_str()))
        .collect();
    report("decision records missing in docs/adr/README.md", &found);
}

#[test]
fn every_page_of_the_manual_is_in_its_contents() {
    let dir = root().join("docs");
    let contents = fs::read_to_string(dir.join("README.md")).expect("docs/README.md");
    let mut pages = Vec::new();
    files(&dir, ".md", &mut pages);
    let found: Vec<_> = pages
        .iter()
        .filter_map(|path| path.strip_prefix(&dir).ok()?.to_str().map(str::to_owned))
        .filter(|name| name != "README.md" && !name.starts_with("adr/"))
        .filter(|name| !contents.contains(&format!("]({name})")))
        .collect();
    report("pages missing in docs/README.md", &found);
}

/// The anchors of a document: each heading in small letters, with `-` for spaces and no other marks.
fn anchors(text: &str) -> Vec<String> {
    let mut is_code = false;
    let mut found = Vec::new();
    for line in text.lines() {
        is_code ^= line.trim_start().starts_with("```");
        if let Some(heading) = line.strip_prefix('#').filter(|_| !is_code) {
            let heading = heading.trim_start_matches('#').trim().to_lowercase();
            let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            found.push(kept.map(|c| if c == ' ' { '-' } else { c }).collect());
        }
    }
    found
}

#[test]
fn documents_point_at_files_and_headings_that_exist() {
    let root = root();
    let mut docs: Vec<PathBuf> = [
        "README.md",
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "CHANGELOG.md",
        "RELEASING.md",
        "SECURITY.md",
        "tests/README.md",
    ]
    .map(|name| root.join(name))
    .into();
    files(&root.join("deploy"), ".md", &mut docs);
    files(&root.join("jepsen"), ".md", &mut docs);
    files(&root.join("docs"), ".md", &mut docs);
    let mut found = Vec::new();
    for doc in docs {
        let text = fs::read_to_string(&doc)
            .unwrap_or_else(|e| panic!("{} is missing: {e}", doc.display()));
        for piece in text.split("](").skip(1) {
            let link = piece.split(')').next().unwrap_or_default();
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            if target.contains("://") {
                continue;
            }
            let from = doc.parent().expect("a file has a folder");
            let path = if target.is_empty() { doc.clone() } else { from.join(target) };
            let is_there = path.exists()
                && (anchor.is_empty()
                    || fs::read_to_string(&path)
                        .is_ok_and(|text| anchors(&text).iter().any(|one| one == anchor)));
            if !is_there {
                found.push(format!("{} -> {link}", doc.display()));
            }
        }
    }
    report("broken links", &found);
}

/// The comments of a file, with their lines.
fn comments(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate();
    lines.filter_map(|(at, line)| Some((at + 1, line.split_once("//")?.1)))
}

/// Whether a word is the number of a rule, such as `C8` or `S14`. (`A27` is a proposal of gRPC.)
fn is_rule(word: &str) -> bool {
    let most = if word.starts_with(['S', 'I']) { 2 } else { 1 };
    let digits = word.strip_prefix(|c: char| "ABCDEFIKS".contains(c)).unwrap_or_default();
    (1..=most).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit())
}

#[test]
fn every_rule_that_a_comment_cites_is_in_the_protocol() {
    let protocol = fs::read_to_string(root().join("docs/internals/protocol.md")).expect("there");
    let mut found = Vec::new();
    for source in sources() {
        for (at, comment) in comments(&source.text) {
            for word in comment.split(|c: char| !c.is_ascii_alphanumeric() && c != '.') {
                if is_rule(word) && !protocol.contains(&format!("({word}).**")) {
                    found.push(format!("{}:{at} cites {word}", source.path));
                }
            }
            let section = comment.split("protocol.md ").nth(1).and_then(|rest| rest.chars().next());
            if let Some(letter) = section.filter(char::is_ascii_uppercase)
                && !protocol.contains(&format!("\n## {letter}. "))
            {
                found.push(format!("{}:{at} cites section {letter}", source.path));
            }
        }
    }
    report("rules that docs/internals/protocol.md does not have", &found);
}

/// `a/{b,c}.rs` as `a/b.rs` and `a/c.rs`.
fn expanded(path: &str) -> Vec<String> {
    let Some((before, rest)) = path.split_once('{') else { return vec![path.to_owned()] };
    let Some((names, after)) = rest.split_once('}') else { return vec![path.to_owned()] };
    names.split(',').map(|name| format!("{before}{name}{after}")).collect()
}

#[test]
fn every_file_that_the_protocol_names_exists() {
    let root = root();
    let protocol = fs::read_to_string(root.join("docs/internals/protocol.md")).expect("there");
    let mut found = Vec::new();
    for (nth, word) in protocol.split('`').enumerate() {
        let is_path = nth % 2 == 1 && word.contains('/') && !word.contains([' ', '\n']);
        for path in expanded(word).into_iter().filter(|_| is_path) {
            let places = [format!("src/{path}"), format!("src/{path}.rs"), path.clone()];
            if !places.iter().any(|place| root.join(place).exists()) {
                found.push(path);
            }
        }
    }
    report("files that docs/internals/protocol.md names and nobody has", &found);
}

#[test]
fn every_identifier_that_the_design_documents_cite_exists() {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let sources = sources();
    // Strings count, because the documents also cite configuration keys and PostgreSQL's settings.
    let known: BTreeSet<&str> = sources
        .iter()
        .flat_map(|source| source.text.lines())
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split(|letter| !is_word(letter)))
        .collect();
    let mut found = Vec::new();
    for page in ["ARCHITECTURE.md", "docs/internals/protocol.md"] {
        let text = fs::read_to_string(root().join(page)).expect("the page is readable");
        let quoted = text.split('`').skip(1).step_by(2);
        for name in quoted.flat_map(|quote| quote.split("::")) {
            let is_identifier = name.chars().all(is_word)
                && (name.contains('_') || name.starts_with(char::is_uppercase));
            let is_module = sources.iter().any(|it| it.path.ends_with(&format!("/{name}.rs")));
            if is_identifier && !known.contains(name) && !is_module {
                found.push(format!("{page}: {name}"));
            }
        }
    }
    report("identifiers that the code does not have", &found);
}

#[test]
fn the_agent_reaches_its_database_through_traits() {
    let is_bound = |it: &Source| {
        it.path.starts_with("src/agent/")
            && !CHOOSE_POSTGRES.iter().any(|path| it.path.starts_with(path))
    };
    let names_postgres =
        |it: &Source| it.product().any(|(_, line)| line.contains("regent_engine::postgres"));
    let found: Vec<_> =
        sources().into_iter().filter(is_bound).filter(names_postgres).map(|it| it.path).collect();
    report("sources of the agent that go round the engine's traits", &found);
}
