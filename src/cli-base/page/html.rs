//! Renders a report as HTML. The template engine's formatter escapes every value, so the template
//! cannot forget to.

use minijinja::value::Serde;
use minijinja::{Environment, Value, context, escape_formatter};

use super::{ReportPage, escape_control_chars, format_duration, format_event_time};

/// The contents of the page's only `<style>` element. A content security policy can allow it by its
/// hash.
pub const STYLE: &str = include_str!("page.css");

pub(super) fn render(page: &ReportPage) -> String {
    let mut templates = Environment::new();
    templates.add_filter("duration", format_duration);
    templates.add_filter("clock", format_event_time);
    templates.set_formatter(|out, state, value| match value.as_str() {
        Some(text) if !value.is_safe() => {
            escape_formatter(out, state, &Value::from(escape_control_chars(text)))
        }
        _ => escape_formatter(out, state, value),
    });
    let values =
        context!(page => Value::from(Serde(page)), byline => page.byline(), style => STYLE);
    // The `.html` suffix of the template name turns on auto-escaping.
    let html = templates.render_named_str("page.html", include_str!("page.html"), values);
    html.expect("the template is fixed, and a test renders each kind of block") + "\n"
}
