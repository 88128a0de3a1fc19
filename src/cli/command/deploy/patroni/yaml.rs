//! Parses a Patroni YAML file into a flat map with dotted keys. Like Patroni, it supports anchors
//! and merge keys, and uses the last of two duplicate keys. Scalars stay strings, because values
//! such as `on` and `0777` must reach PostgreSQL unchanged.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle};
use serde_json::{Map, Value};

/// Patroni settings keyed by dotted path. A list is a single value, and keys without a value are
/// omitted.
pub type PatroniSettings = BTreeMap<String, Value>;

/// Limit on the copies that anchors and aliases cause. Like the limits below, it keeps a small file
/// from exhausting the memory or the stack, and is far above what a Patroni file needs.
const MAX_ALIASED_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 32;
/// Limit on the file, because the parser may hold a token for each of its bytes.
const MAX_FILE_BYTES: usize = 1 << 20;
const MAX_VALUES: usize = 50_000;
/// Limit on a dotted path, because every key below it repeats it.
const MAX_PATH_BYTES: usize = 256;

pub fn read(text: &str) -> Result<PatroniSettings, String> {
    if text.len() > MAX_FILE_BYTES {
        return Err("it is larger than 1 MiB; is it the right file?".to_owned());
    }
    let (mut anchors, mut aliased_bytes, mut keys) =
        (BTreeMap::<usize, Value>::new(), 0, PatroniSettings::new());
    // Stack of the unfinished sequences and mappings, each with its anchor. The bottom entry
    // collects the documents.
    let mut open = vec![(0, Vec::new())];
    let mut value_count = 0;
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|it| format!("line {}: {}", it.marker().line(), it.info()))?;
        let wrong = |why: &str| format!("line {}: {why}", span.start.line());
        let is_alias = matches!(event, Event::Alias(_));
        let (anchor, value) = match event {
            Event::MappingStart(anchor, _) | Event::SequenceStart(anchor, _) => {
                open.push((anchor, Vec::new()));
                if open.len() > MAX_DEPTH {
                    return Err(wrong("the values are nested too deeply"));
                }
                continue;
            }
            Event::Scalar(text, ScalarStyle::Plain, anchor, _) if is_null(&text) => {
                (anchor, Value::Null)
            }
            // In YAML 1.1, which Patroni reads, `1_000` is the number 1000.
            Event::Scalar(text, ScalarStyle::Plain, anchor, _) if is_number(&text) => {
                (anchor, text.replace('_', "").into())
            }
            Event::Scalar(text, _, anchor, _) => (anchor, text.into()),
            Event::Alias(anchor) => (0, anchors.get(&anchor).cloned().unwrap_or_default()),
            Event::SequenceEnd => {
                open.pop().map(|(at, items)| (at, items.into())).unwrap_or_default()
            }
            Event::MappingEnd => {
                let (anchor, items) = open.pop().unwrap_or_default();
                let unfilled = "a key is not a string, as happens with unfilled template \
                    variables; render a template before you import it";
                (anchor, build_mapping(&items).ok_or_else(|| wrong(unfilled))?.into())
            }
            _ => continue,
        };
        value_count += 1;
        if value_count > MAX_VALUES {
            return Err(wrong(&format!("the file has more than {MAX_VALUES} keys and values")));
        }
        if is_alias || anchor > 0 {
            aliased_bytes += value.to_string().len();
            if aliased_bytes > MAX_ALIASED_BYTES {
                return Err(wrong("the YAML anchors and aliases expand to more than 1 MiB"));
            }
        }
        if anchor > 0 {
            anchors.insert(anchor, value.clone());
        }
        if let Some((_, items)) = open.last_mut() {
            items.push(value);
        }
    }
    let documents = open.into_iter().flat_map(|(_, all)| all).filter(|it| !it.is_null());
    match &Vec::from_iter(documents)[..] {
        [document @ Value::Object(_)] => flatten("", document, &mut keys)?,
        [] => return Err("it is empty".to_owned()),
        [_] => return Err("the file is not a YAML mapping of keys to values".to_owned()),
        _ => return Err("the file contains more than one YAML document".to_owned()),
    }
    Ok(keys)
}

fn is_null(text: &str) -> bool {
    ["", "~", "null", "Null", "NULL"].contains(&text)
}

fn is_number(text: &str) -> bool {
    let digits = text.trim_start_matches(['-', '+']);
    digits.starts_with(|c: char| c.is_ascii_digit())
        && digits.chars().all(|c| c.is_ascii_digit() || "_.".contains(c))
        && digits.matches('.').count() <= 1
}

/// Builds a mapping from alternating keys and values, resolving merge keys. Returns `None` if a key
/// is not a string.
fn build_mapping(items: &[Value]) -> Option<Map<String, Value>> {
    let (mut merged, mut own) = (Map::new(), Map::new());
    for pair in items.as_chunks::<2>().0 {
        match (pair[0].as_str()?, &pair[1]) {
            ("<<", Value::Array(all)) => {
                merged.extend(all.iter().rev().filter_map(Value::as_object).flat_map(Map::clone));
            }
            ("<<", Value::Object(one)) => merged.extend(one.clone()),
            (key, value) => drop(own.insert(key.to_owned(), value.clone())),
        }
    }
    merged.extend(own);
    Some(merged)
}

fn flatten(path: &str, value: &Value, keys: &mut PatroniSettings) -> Result<(), String> {
    if path.len() > MAX_PATH_BYTES {
        return Err(format!(
            "a key, with the keys above it, is longer than {MAX_PATH_BYTES} bytes"
        ));
    }
    match value {
        Value::Null => {}
        Value::Object(table) => {
            for (key, inner) in table {
                let dot = if path.is_empty() { "" } else { "." };
                // PostgreSQL ignores the case of a parameter's name.
                let is_parameter =
                    path.ends_with(".parameters") || path.ends_with(".recovery_conf");
                let key = if is_parameter { key.to_lowercase() } else { key.clone() };
                flatten(&format!("{path}{dot}{key}"), inner, keys)?;
            }
        }
        other => drop(keys.insert(path.to_owned(), other.clone())),
    }
    Ok(())
}
