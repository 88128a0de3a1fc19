//! Parses a Patroni YAML file into a flat map with dotted keys. Like Patroni, it supports anchors
//! and merge keys, and uses the last of two duplicate keys. Scalars stay strings, because values
//! such as `on` and `0777` must reach PostgreSQL unchanged.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser, ScalarStyle};
use serde_json::{Map, Value};

/// Patroni settings keyed by dotted path. A list is a single value, and keys without a value are
/// omitted.
pub type PatroniSettings = BTreeMap<String, Value>;

/// Limits on alias expansion and nesting depth, which could otherwise exhaust the memory or the
/// stack.
const MAX_ALIASED_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 32;

pub fn read(text: &str) -> Result<PatroniSettings, String> {
    let (mut anchors, mut aliased_bytes, mut keys) =
        (BTreeMap::<usize, Value>::new(), 0, PatroniSettings::new());
    // Stack of the unfinished sequences and mappings, each with its anchor. The bottom entry
    // collects the documents.
    let mut open = vec![(0, Vec::new())];
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|it| format!("line {}: {}", it.marker().line(), it.info()))?;
        let wrong = |why: &str| format!("line {}: {why}", span.start.line());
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
            Event::Scalar(text, _, anchor, _) => (anchor, text.into()),
            Event::Alias(anchor) => {
                let value = anchors.get(&anchor).cloned().unwrap_or_default();
                aliased_bytes += value.to_string().len();
                if aliased_bytes > MAX_ALIASED_BYTES {
                    return Err(wrong("the YAML aliases expand to more than 1 MiB"));
                }
                (0, value)
            }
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
        if anchor > 0 {
            anchors.insert(anchor, value.clone());
        }
        open.last_mut().into_iter().for_each(|(_, items)| items.push(value.clone()));
    }
    let documents = open.into_iter().flat_map(|(_, all)| all).filter(|it| !it.is_null());
    match &Vec::from_iter(documents)[..] {
        [document @ Value::Object(_)] => flatten("", document, &mut keys),
        [] => return Err("it is empty".to_owned()),
        [_] => return Err("the file is not a YAML mapping of keys to values".to_owned()),
        _ => return Err("the file contains more than one YAML document".to_owned()),
    }
    Ok(keys)
}

fn is_null(text: &str) -> bool {
    ["", "~", "null", "Null", "NULL"].contains(&text)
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

fn flatten(path: &str, value: &Value, keys: &mut PatroniSettings) {
    match value {
        Value::Null => {}
        Value::Object(table) => {
            for (key, inner) in table {
                flatten(
                    &format!("{path}{}{key}", if path.is_empty() { "" } else { "." }),
                    inner,
                    keys,
                );
            }
        }
        other => drop(keys.insert(path.to_owned(), other.clone())),
    }
}
