//! Parses a `pg_hba.conf` or `pg_ident.conf` that Regent did not write, following PostgreSQL's own
//! syntax rules.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::error::DiskError;
use crate::postgres::pgdata::durable;

/// PostgreSQL's limit on the nesting depth of included files.
const MAX_DEPTH: u32 = 10;
/// Limit on the total number of files. The depth limit alone would allow a huge number of reads if
/// a directory's files include that directory again.
const MAX_FILES: usize = 1_000;
/// The first PostgreSQL version that continues a line after a backslash.
const LINE_CONTINUATION_VERSION: u32 = 14;
/// The first version with `include`, `include_if_exists` and `include_dir`.
const INCLUDE_DIRECTIVE_VERSION: u32 = 16;

/// The fields of one rule. Quotes are kept, because `"all"` is a name and `all` is a keyword.
pub(crate) type RuleFields = Vec<String>;

/// Parses the rules in `text`, without following include directives.
pub(crate) fn parse_rules(text: &str, version: u32) -> Vec<RuleFields> {
    let (mut all, mut whole) = (Vec::new(), String::new());
    for line in text.lines().map(|line| line.trim_end_matches('\r')).chain([""]) {
        // A trailing backslash also continues a comment or a quoted string.
        match line.strip_suffix('\\').filter(|_| version >= LINE_CONTINUATION_VERSION) {
            Some(begun) => whole += begun,
            None => all.push(split_fields(&(std::mem::take(&mut whole) + line))),
        }
    }
    all.retain(|rule| !rule.is_empty());
    all
}

fn split_fields(line: &str) -> RuleFields {
    let (mut all, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    for c in line.chars() {
        match c {
            '#' if !is_quoted => break,
            // Whitespace after a comma does not end a list.
            ' ' | '\t' | '\r' if !is_quoted && field.ends_with(',') => {}
            ' ' | '\t' | '\r' if !is_quoted => all.push(std::mem::take(&mut field)),
            c => {
                is_quoted ^= c == '"';
                field.push(c);
            }
        }
    }
    all.push(field);
    all.retain(|field| !field.is_empty());
    all
}

/// Reads the rules of a file, replacing each include directive with the included rules.
pub(crate) fn read(file: &Path, version: u32) -> Result<Vec<RuleFields>, DiskError> {
    let (mut all, mut left) = (Vec::new(), MAX_FILES);
    read_recursive(file, version, (0, &mut left), &mut all)?;
    Ok(all)
}

fn read_recursive(
    file: &Path,
    version: u32,
    (depth, left): (u32, &mut usize),
    all: &mut Vec<RuleFields>,
) -> Result<(), DiskError> {
    if depth > MAX_DEPTH || *left == 0 {
        let source = std::io::Error::other(
            "include directives are nested too deeply, or include too many files",
        );
        return Err(DiskError::Io { what: "read", path: file.to_owned(), source });
    }
    *left -= 1;
    for rule in parse_rules(&durable::read(file)?.unwrap_or_default(), version) {
        match included_files(&rule, file).filter(|_| version >= INCLUDE_DIRECTIVE_VERSION) {
            Some(files) => files?
                .iter()
                .try_for_each(|it| read_recursive(it, version, (depth + 1, left), all))?,
            None => all.push(with_absolute_paths(rule, durable::parent(file))),
        }
    }
    Ok(())
}

/// Makes each `@file` reference in the rule absolute. PostgreSQL resolves such references relative
/// to `dir`, the directory of the rule's file.
pub(crate) fn with_absolute_paths(rule: RuleFields, dir: &Path) -> RuleFields {
    let item = |item: &str| match item.strip_prefix('@').filter(|name| !name.is_empty()) {
        Some(name) => {
            let path = dir.join(name.trim_matches('"'));
            format!("@\"{}\"", path.canonicalize().unwrap_or(path).display())
        }
        None => item.to_owned(),
    };
    let field = |field: String| match field.starts_with('"') || field.contains('=') {
        true => field,
        false => field.split(',').map(item).collect::<Vec<_>>().join(","),
    };
    rule.into_iter().map(field).collect()
}

/// Returns the authentication method and its options, which follow the address and the optional
/// netmask.
pub(crate) fn method(rule: &RuleFields) -> &[String] {
    let is_local = rule.first().is_some_and(|kind| kind == "local");
    let has_mask = rule.get(4).is_some_and(|it| it.parse::<std::net::IpAddr>().is_ok());
    rule.get(if is_local { 3 } else { 4 + usize::from(has_mask) }..).unwrap_or_default()
}

/// Pairs each rule that is in both `old` and `new` with the first rule that precedes it only in
/// `new` and uses another method. The first matching rule decides, so such a pair can change how a
/// login is authenticated.
pub(crate) fn shadowed_rules<'r>(
    old: &[RuleFields],
    new: &'r [RuleFields],
) -> Vec<(&'r RuleFields, &'r RuleFields)> {
    let mut places = BTreeMap::new();
    for (at, rule) in old.iter().enumerate().rev() {
        places.insert(rule, at);
    }
    let is_local = |rule: &RuleFields| rule.first().is_some_and(|kind| kind == "local");
    let pair = |(at, kept): (usize, &'r RuleFields)| {
        let was = places.get(kept)?;
        let overtakes = |it: &&RuleFields| {
            places.get(it).is_none_or(|other| other > was)
                && is_local(it) == is_local(kept)
                && method(it) != method(kept)
        };
        Some((kept, new[..at].iter().find(overtakes)?))
    };
    new.iter().enumerate().filter_map(pair).collect()
}

/// Returns the files that an include directive in `file` refers to, or `None` if the rule is not
/// such a directive.
fn included_files(rule: &RuleFields, file: &Path) -> Option<Result<Vec<PathBuf>, DiskError>> {
    let [directive, name] = &rule[..] else { return None };
    let named = durable::parent(file).join(name.trim_matches('"').replace("\"\"", "\""));
    let is_read = |name: &String| name.ends_with(".conf") && !name.starts_with('.');
    match directive.as_str() {
        "include" | "include_if_exists" => Some(Ok(vec![named])),
        "include_dir" => Some(durable::list_dir(&named).map(|mut names| {
            names.sort();
            names
                .into_iter()
                .filter(is_read)
                .map(|name| named.join(name))
                .filter(|it| !it.is_dir())
                .collect()
        })),
        _ => None,
    }
}

/// Returns the file's text with all included rules inlined, so that it works in another directory
/// and in every clone. Returns `None` if the file does not exist.
pub(crate) fn read_with_includes_inlined(
    file: &Path,
    version: u32,
) -> Result<Option<String>, DiskError> {
    let Some(text) = durable::read(file)? else { return Ok(None) };
    let all = read(file, version)?;
    if all == parse_rules(&text, version) {
        return Ok(Some(text));
    }
    let lines: String = all.iter().map(|rule| rule.join(" ") + "\n").collect();
    Ok(Some(format!(
        "# The lines of {} and of the files that it included.\n{lines}",
        file.display()
    )))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_formats::fuzz::{self, Dice};

    use super::*;

    fn lines(text: &str, version: u32) -> Vec<String> {
        parse_rules(text, version).iter().map(|rule| rule.join("|")).collect()
    }

    #[test]
    fn quotes_comments_lists_and_continued_lines_are_read_as_the_server_reads_them() {
        let text = "# TYPE\nlocal   all all\tpeer # local\r\n\n\
          host a, b \"team #2\" \\\r\n all md5\n# x \\\nhost";
        assert_eq!(lines(text, 14), ["local|all|all|peer", "host|a,b|\"team #2\"|all|md5"]);
        assert_eq!(lines(text, 13)[1..], ["host|a,b|\"team #2\"|\\", "all|md5", "host"]);
    }

    #[test]
    fn included_rules_stand_in_their_place_and_a_circle_is_an_error() {
        let dir = std::env::temp_dir().join(format!("regent-rules-{}", rand::random::<u64>()));
        std::fs::create_dir_all(dir.join("my rules")).unwrap();
        let put = |name: &str, text: &str| std::fs::write(dir.join(name), text).unwrap();
        put("top", "a a a\ninclude_dir \"my rules\"\ninclude_if_exists gone\nd d d\n");
        put("my rules/2.conf", "include ../c\n");
        put("my rules/1.conf", "b b b\n");
        put("my rules/3.conf.off", "x x x\n");
        put("c", "c c c\n");
        put("circle", "include circle\n");
        let [new, old] =
            [16, 15].map(|version| read_with_includes_inlined(&dir.join("top"), version));
        let circle = read(&dir.join("circle"), 16);
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(lines(&new.unwrap().unwrap(), 16), ["a|a|a", "b|b|b", "c|c|c", "d|d|d"]);
        assert!(old.unwrap().unwrap().contains("include_dir"));
        assert!(circle.is_err());
    }

    #[test]
    fn a_rule_that_a_later_or_a_new_one_overtakes_is_found() {
        let (reject, allow) =
            ("host all eve all reject\n", "host all all 10.0.0.0 255.0.0.0 md5\n");
        let count = |new: &[&str]| {
            shadowed_rules(
                &parse_rules(&[reject, allow].concat(), 18),
                &parse_rules(&new.concat(), 18),
            )
            .len()
        };
        assert_eq!(count(&[reject, allow, "host all all all trust\n"]), 0);
        assert_eq!(count(&["local all all peer\n", reject, "host a a all md5\n", allow]), 0);
        assert_eq!(count(&[allow, reject]), 1);
        assert_eq!(count(&["host all all all trust\n", reject, allow]), 2);
    }

    #[test]
    fn a_list_of_names_is_the_file_beside_its_rule() {
        let rule = |text: &str, dir: &str| {
            with_absolute_paths(split_fields(text), Path::new(dir)).join(" ")
        };
        assert_eq!(rule("host a,@dbs \"@me\"", "/no/hba.d"), "host a,@\"/no/hba.d/dbs\" \"@me\"");
        assert_eq!(rule("host @hba.d/dbs", "/no"), rule("host @\"/no/hba.d/dbs\"", "/other"));
    }

    #[test]
    fn the_layout_of_a_file_changes_no_rule() {
        const FIELDS: [&str; 7] =
            ["host", "all", "\"all\"", "\"a #b\"", "a,\"b c\"", "x=\"\"\"\"", "ü"];
        for seed in 0..500 {
            let (mut dice, mut text, mut want) = (Dice::new(seed), String::new(), Vec::new());
            for _ in 0..dice.below(5) {
                let rule: RuleFields =
                    (0..=dice.below(6)).map(|_| dice.pick(&FIELDS).to_string()).collect();
                for field in &rule {
                    text += &field.replace(',', dice.pick(&[",", ", ", ",\\\n\t"]));
                    text += dice.pick(&[" ", "\t ", " \\\n", " \\\r\n  "]);
                }
                text += dice.pick(&["\n", "\r\n", "# \"c\n", "\n\n# c \\\nstill c\n"]);
                want.push(rule);
            }
            assert_eq!(parse_rules(&text, 18), want, "seed {seed}: {text:?}");
        }
    }

    #[test]
    fn fuzzed_rules_read_the_same_when_they_are_written_again() {
        let samples = ["host a, b \"t #\"\"2\" \\\r\n all md5 # c\n", "include_dir \"a b\"\n"];
        fuzz::texts(&samples, |text| {
            for rule in parse_rules(text, 18) {
                assert_eq!(split_fields(&rule.join(" ")), rule);
            }
        });
    }
}
