//! Checks that every `reason!` in non-test code has a message template, and supplies the fields
//! that its templates use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

const FROZEN: [&str; 3] = ["cluster", "declarations", "roles"];
const ENGLISH: &str = "src/core/reason/english.txt";

fn templates_in(path: &str) -> Vec<(String, String)> {
    let text = fs::read_to_string(super::root().join(path)).expect("a list of sentences");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.filter_map(|line| line.split_once(" = \""));
    pairs.map(|(code, rest)| (code.to_owned(), rest[..rest.len() - 1].to_owned())).collect()
}

/// The codes and templates that older releases store.
pub fn frozen() -> Vec<(String, String)> {
    let path = |name| format!("src/core/state/legacy/sentences/{name}.txt");
    FROZEN.into_iter().flat_map(|name| templates_in(&path(name))).collect()
}

fn fields_of(template: &str) -> BTreeSet<String> {
    let name = |place: &str| place.split([':', '}']).next().unwrap_or_default().to_owned();
    template.split('{').skip(1).map(name).collect()
}

/// The code and the field names of the call whose arguments begin `text`.
fn call(text: &str) -> (String, BTreeSet<String>) {
    let (mut depth, mut is_quoted, mut arguments) = (0, false, vec![String::new()]);
    for letter in text.chars() {
        match letter {
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '(' | '[' | '{' => depth += 1,
            ')' if depth == 0 => break,
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => arguments.push(String::new()),
            _ => arguments.last_mut().expect("it begins with one").push(letter),
        }
    }
    let name = |argument: &String| argument.split('=').next().unwrap_or_default().trim().to_owned();
    let mut names = arguments.iter().map(name).filter(|name| !name.is_empty());
    (names.next().unwrap_or_default(), names.collect())
}

/// The place, the code and the fields of each call.
fn calls() -> Vec<(String, String, BTreeSet<String>)> {
    let mut calls = Vec::new();
    for source in super::sources()
        .into_iter()
        .filter(|it| it.path.starts_with("src/") && !it.path.contains("tests"))
    {
        let lines = source.product().map(|(_, line)| line);
        let code = lines
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect::<Vec<_>>()
            .join("\n");
        for (at, found) in code.match_indices("reason!(") {
            if !code[..at].ends_with(['_']) && !code[at..].starts_with("reason!(@") {
                let (name, fields) = call(&code[at + found.len()..]);
                calls.push((source.path.clone(), name, fields));
            }
        }
    }
    calls
}

#[test]
fn each_reason_has_a_sentence_and_gives_its_fields() {
    let mut needed = BTreeMap::<String, BTreeSet<String>>::new();
    for (code, template) in frozen().into_iter().chain(templates_in(ENGLISH)) {
        needed.entry(code).or_default().extend(fields_of(&template));
    }
    let wrong = calls().into_iter().filter_map(|(path, code, given)| match needed.get(&code) {
        None => Some(format!("{path}: {code} has no line in {ENGLISH}")),
        Some(fields) if *fields != given => Some(format!("{path}: {code} needs {fields:?}")),
        Some(_) => None,
    });
    super::report("reasons that do not fit their sentences", &wrong.collect::<Vec<_>>());
}

#[test]
fn each_sentence_of_today_has_a_reason() {
    let used: BTreeSet<_> = calls().into_iter().map(|(_, code, _)| code).collect();
    let codes = templates_in(ENGLISH).into_iter().map(|(code, _)| code);
    let unused: Vec<_> = codes.filter(|code| !used.contains(code)).collect();
    super::report("codes that no source uses", &unused);
}
