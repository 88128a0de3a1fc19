//! Removes secrets from the command output, records and logs of a support bundle.
//!
//! Three searches run on the original text, and everything that any of them finds is hidden:
//!
//! 1. The values that are configured now (`known_secrets`).
//! 2. The values that follow a keyword such as `password=`.
//! 3. The rest of a line after the name of a setting that the allow-list hides. This finds earlier
//!    values, which the audit log and PostgreSQL's log keep after the configuration has changed.

use std::ops::Range;

use aho_corasick::{AhoCorasick, BuildError};
use regent_core::spec::{SECRET_PLACEHOLDER, SettingQuotingContext};
use regent_engine::postgres::is_free_text_parameter;
use serde_json::Value;

use super::allow_list::rule_options_start;
use super::item::{BundleItem, ItemFormat};
use super::known_secrets::KnownSecrets;

/// The rest of a line is hidden after any of these lowercase texts.
const SECRET_MARKERS: [&str; 13] = [
    // The stored text of an audit record has the old value before the name of its setting. The
    // record's structured reason still shows the changes of harmless settings.
    "policy_key_changes (",
    "key_removed (",
    // Keys of a declaration.
    "postgresql.access",
    "postgresql.ident",
    "check.query",
    // Messages of PostgreSQL, Valkey and HTTP clients, and a PEM file on one line.
    "command was:",
    "password '",
    "password e'",
    "requirepass",
    "masterauth",
    "primaryauth",
    "authorization:",
    "private key-----",
];
/// The name of a PostgreSQL parameter follows these texts in Regent's and PostgreSQL's messages. The
/// last two are the forms in PostgreSQL's CSV and JSON logs.
const PARAMETER_PREFIXES: [&str; 4] =
    [".parameters.", "parameter \"", "parameter \"\"", "parameter \\\""];

pub struct Redactor {
    known: AhoCorasick,
}

impl Redactor {
    /// Prepares the search for `secrets`, and for the earlier values that the records in `items`
    /// contain.
    pub fn new(mut secrets: KnownSecrets, items: &[BundleItem]) -> Result<Self, BuildError> {
        let bodies = |format| {
            let selected = items.iter().filter(move |item| item.format == format);
            selected.filter_map(|item| item.body.as_deref().ok())
        };
        for line in bodies(ItemFormat::JsonLines).flat_map(str::lines) {
            let mut record = serde_json::from_str(line).unwrap_or_default();
            hide_changed_values(&mut record, &mut secrets);
        }
        Ok(Self { known: AhoCorasick::new(secrets.into_patterns(bodies(ItemFormat::Toml)))? })
    }

    pub fn redact_item(&self, item: BundleItem) -> BundleItem {
        let body = match item.body {
            Ok(text) => self.redact_body(&text, item.format),
            Err(reason) => Err(self.redact_text(&reason)),
        };
        BundleItem { body, note: item.note.map(|note| self.redact_text(&note)), ..item }
    }

    fn redact_body(&self, text: &str, format: ItemFormat) -> Result<String, String> {
        if format == ItemFormat::Toml {
            return Ok(replace_spans(text, self.known_spans(text)));
        }
        let mut redacted = String::with_capacity(text.len());
        for line in text.lines() {
            redacted += &match format {
                ItemFormat::Json => format!("{:#}", self.redact_json(line)?),
                ItemFormat::JsonLines => self.redact_json(line)?.to_string(),
                _ => self.redact_text(line),
            };
            redacted.push('\n');
        }
        Ok(redacted)
    }

    fn redact_json(&self, line: &str) -> Result<Value, String> {
        let mut value = serde_json::from_str(line).map_err(|_| "the output is not valid JSON")?;
        hide_changed_values(&mut value, &mut KnownSecrets::default());
        self.redact_strings(&mut value);
        Ok(value)
    }

    fn redact_strings(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.redact_text(text),
            Value::Array(elements) => elements.iter_mut().for_each(|it| self.redact_strings(it)),
            Value::Object(fields) => {
                for (name, field) in fields {
                    // The name of a changed setting would otherwise be cut at its own marker.
                    if name != "key" || !field.as_str().is_some_and(is_hidden_key) {
                        self.redact_strings(field);
                    }
                }
            }
            _ => {}
        }
    }

    /// Redacts one line or one JSON string.
    pub fn redact_text(&self, text: &str) -> String {
        let mut spans = self.known_spans(text);
        for secret in SettingQuotingContext::Parameter("").secrets(text) {
            let start = secret.as_ptr().addr() - text.as_ptr().addr();
            spans.push(start..start + secret.len());
        }
        spans.extend(hidden_rest_start(text).map(|start| start..text.len()));
        replace_spans(text, spans)
    }

    fn known_spans(&self, text: &str) -> Vec<Range<usize>> {
        self.known.find_overlapping_iter(text).map(|found| found.range()).collect()
    }
}

/// Replaces each group of overlapping or adjacent spans with one placeholder.
fn replace_spans(text: &str, mut spans: Vec<Range<usize>>) -> String {
    spans.sort_by_key(|span| span.start);
    let (mut redacted, mut hidden_end) = (String::new(), None);
    for span in spans.into_iter().filter(|span| !span.is_empty()) {
        if hidden_end.is_none_or(|end| span.start > end) {
            redacted.extend([&text[hidden_end.unwrap_or(0)..span.start], SECRET_PLACEHOLDER]);
        }
        hidden_end = hidden_end.max(Some(span.end));
    }
    redacted + &text[hidden_end.unwrap_or(0)..]
}

/// Returns the offset from which the rest of `text` may be the value of a hidden setting.
fn hidden_rest_start(text: &str) -> Option<usize> {
    let text = text.to_ascii_lowercase();
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_.$".contains(c);
    let mut starts = Vec::new();
    // `contains` is much faster than `find`, and almost no line has a marker.
    for marker in SECRET_MARKERS.into_iter().filter(|marker| text.contains(marker)) {
        starts.extend(text.find(marker).map(|at| at + marker.len()));
    }
    for prefix in PARAMETER_PREFIXES.into_iter().filter(|prefix| text.contains(prefix)) {
        for (at, _) in text.match_indices(prefix) {
            let name = text[at + prefix.len()..].split(|c| !is_name(c)).next().unwrap_or_default();
            starts.extend(is_free_text_parameter(name).then_some(at + prefix.len() + name.len()));
        }
    }
    // An agent reports an overridden setting as `NAME = 'VALUE'`, and a pending one as `NAME is
    // VALUE now, and will be VALUE after a restart`.
    for (suffix, hint) in [(" = '", " = '"), (" is ", " now, and will be ")] {
        for (at, _) in text.contains(hint).then(|| text.match_indices(suffix)).into_iter().flatten()
        {
            let name = text[..at].rsplit(|c| !is_name(c)).next().unwrap_or_default();
            starts.extend(is_free_text_parameter(name).then_some(at));
        }
    }
    let start = starts.into_iter().min()?;
    // Keep one blank, so that the placeholder is not joined to the name.
    Some(start + usize::from(text[start..].starts_with(' ')))
}

/// True if the allow-list hides all or part of the value of this declaration key.
fn is_hidden_key(key: &str) -> bool {
    let parameter = key.split_once(".parameters.").map(|(_, name)| name);
    is_rule_key(key)
        || key.ends_with("check.query")
        || parameter.is_some_and(is_free_text_parameter)
}

fn is_rule_key(key: &str) -> bool {
    key.starts_with("postgresql.access[") || key.starts_with("postgresql.ident[")
}

/// Hides the old and new values in the structured reasons of audit records and approval requests,
/// which have the fields `key`, `from` and `to`, and adds those values to `secrets`.
fn hide_changed_values(value: &mut Value, secrets: &mut KnownSecrets) {
    match value {
        Value::Array(elements) => {
            elements.iter_mut().for_each(|it| hide_changed_values(it, secrets))
        }
        Value::Object(fields) => {
            let key = fields.get("key").and_then(Value::as_str).unwrap_or_default();
            let (is_hidden, is_rule) = (is_hidden_key(key), is_rule_key(key));
            for (name, field) in fields {
                match field {
                    Value::String(text) if is_hidden && (name == "from" || name == "to") => {
                        let start = if is_rule { rule_options_start(text) } else { Some(0) };
                        if let Some(start) = start {
                            secrets.add_hidden_value(text[start..].trim_end_matches("..."));
                            text.replace_range(start.., SECRET_PLACEHOLDER);
                        }
                    }
                    _ => hide_changed_values(field, secrets),
                }
            }
        }
        _ => {}
    }
}
