//! Renders reasons as text.
//!
//! Each reason has two wordings. The **current** one comes from `english.txt` and is shown to
//! users. The **recorded** one comes from the frozen templates in `state/legacy`, and is used for
//! hashes and older releases. A code without a template is rendered as `code (field: value)`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::LazyLock;

use super::{Reason, ReasonRepr, Value};
use crate::state::legacy::sentences::FROZEN_TEMPLATES;

/// Message templates, keyed by reason code.
pub(crate) type TemplateCatalog = BTreeMap<&'static str, &'static str>;

pub(crate) const ENGLISH: &str = include_str!("english.txt");

static RECORDED_TEMPLATES: LazyLock<TemplateCatalog> =
    LazyLock::new(|| FROZEN_TEMPLATES.into_iter().flat_map(parse_templates).collect());
static CURRENT_TEMPLATES: LazyLock<TemplateCatalog> = LazyLock::new(|| {
    FROZEN_TEMPLATES.into_iter().chain([ENGLISH]).flat_map(parse_templates).collect()
});

/// Parses the `code = "template"` lines of a message file.
pub(crate) fn parse_templates(
    text: &'static str,
) -> impl Iterator<Item = (&'static str, &'static str)> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (code, quoted) = line.split_once(" = \"")?;
        Some((code, quoted.strip_suffix('"')?))
    })
}

pub(super) fn render_current(reason: &Reason) -> String {
    #[cfg(any(test, feature = "mutants"))]
    assert!(
        reason.code().is_none() || !guard::is_applying(),
        "apply reads the sentence of {reason:?}"
    );
    render_with_catalog(&CURRENT_TEMPLATES, reason)
}

pub(super) fn render_recorded(reason: &Reason) -> String {
    render_with_catalog(&RECORDED_TEMPLATES, reason)
}

/// Returns the frozen template for the reason's code, or an empty string. For a code without
/// fields, the template is the complete text.
pub(crate) fn recorded_template(reason: &Reason) -> &'static str {
    reason.code().and_then(|code| RECORDED_TEMPLATES.get(code).copied()).unwrap_or_default()
}

pub(super) fn recorded_value(value: &Value) -> String {
    let mut text = String::new();
    write_value(&mut text, &RECORDED_TEMPLATES, value, "");
    text
}

pub(super) fn render_with_catalog(catalog: &TemplateCatalog, reason: &Reason) -> String {
    let mut text = String::new();
    write_reason(&mut text, catalog, reason);
    text
}

fn write_reason(to: &mut String, catalog: &TemplateCatalog, reason: &Reason) {
    if let ReasonRepr::Text(text) = &reason.0 {
        return to.push_str(text);
    }
    let code = reason.code().unwrap_or_default();
    let Some(mut rest) = catalog.get(code).copied() else {
        return write_fields(to, catalog, reason);
    };
    while let Some((words, after)) = rest.split_once('{') {
        let (place, after) = after.split_once('}').unwrap_or((after, ""));
        let (name, style) = place.split_once(':').unwrap_or((place, ""));
        to.push_str(words);
        if let Some(value) = reason.field(name) {
            write_value(to, catalog, value, style);
        }
        rest = after;
    }
    to.push_str(rest);
}

fn write_fields(to: &mut String, catalog: &TemplateCatalog, reason: &Reason) {
    to.push_str(reason.code().unwrap_or_default());
    for (index, (name, value)) in reason.fields().enumerate() {
        to.extend([if index == 0 { " (" } else { ", " }, name, ": "]);
        write_value(to, catalog, value, "");
    }
    if reason.fields().len() > 0 {
        to.push(')');
    }
}

/// Appends `value` in the style that the template specifies:
///
/// - `?` puts text in quotes.
/// - `# ms|no bound` formats a number that may be unknown, and `, |none` a list that may be empty.
/// - `row/rows` adds a singular or plural noun to a number.
/// - Any other style is the separator of a list.
fn write_value(to: &mut String, catalog: &TemplateCatalog, value: &Value, style: &str) {
    if let Some((known, unknown)) = style.split_once('|') {
        return match value {
            Value::Number(number) => to.push_str(&known.replace('#', &number.to_string())),
            Value::List(all) if !all.is_empty() => write_value(to, catalog, value, known),
            Value::Reason(_) | Value::List(_) => to.push_str(unknown),
        };
    }
    match value {
        Value::Number(number) => {
            _ = match style.split_once('/') {
                Some((one, many)) => {
                    write!(to, "{number} {}", if *number == 1 { one } else { many })
                }
                None => write!(to, "{number}"),
            };
        }
        Value::Reason(reason) if style == "?" => {
            _ = write!(to, "{:?}", render_with_catalog(catalog, reason));
        }
        Value::Reason(reason) => write_reason(to, catalog, reason),
        Value::List(values) => {
            for (index, value) in values.iter().enumerate() {
                if index > 0 {
                    to.push_str(if style.is_empty() { ", " } else { style });
                }
                write_value(to, catalog, value, "");
            }
        }
    }
}

/// In tests and in the simulator, panics if `apply` renders a reason in its current wording, which
/// would make replicas of different releases diverge.
#[cfg(any(test, feature = "mutants"))]
pub(crate) mod guard {
    use std::cell::Cell;

    thread_local!(static IS_APPLYING: Cell<bool> = const { Cell::new(false) });

    /// Marks the current thread as applying a log entry until it is dropped.
    pub(crate) struct ApplyGuard(());

    impl ApplyGuard {
        pub(crate) fn begin() -> Self {
            IS_APPLYING.set(true);
            Self(())
        }
    }

    impl Drop for ApplyGuard {
        fn drop(&mut self) {
            IS_APPLYING.set(false);
        }
    }

    pub(super) fn is_applying() -> bool {
        IS_APPLYING.get()
    }
}
