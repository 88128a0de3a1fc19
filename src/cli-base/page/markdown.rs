//! Renders a report as Markdown. All text is escaped, so that it cannot create a tag, link, table
//! cell, heading or emphasis.

use super::{ReportBlock, ReportPage, escape_control_chars, format_duration, format_event_time};

/// Maximum width to which table cells are padded, so that one long cell does not widen every row.
const MAX_PADDED_WIDTH: usize = 44;

pub(super) fn render(page: &ReportPage) -> String {
    let mut parts = vec![
        format!("# {}: {}\n", escape_inline(&page.title), escape_inline(&page.status)),
        page.summary.iter().map(|sentence| escape_line(sentence)).collect(),
        escape_line(&page.byline()),
    ];
    if !page.figures.is_empty() {
        let rows = page.figures.iter().map(|it| [&it.name, &it.value, &it.note].map(String::clone));
        parts.push(render_block(page, &ReportBlock::table(["Figure", "Value", "Note"], rows)));
    }
    for section in &page.sections {
        parts.push(format!("## {}\n", escape_inline(&section.title)));
        parts.extend(section.blocks.iter().map(|it| render_block(page, it)));
    }
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn render_block(page: &ReportPage, part: &ReportBlock) -> String {
    match part {
        ReportBlock::Text(text) => escape_line(text),
        ReportBlock::Notice(text) => format!("> {}", escape_line(text)),
        ReportBlock::Facts(facts) => {
            let item = |(name, value): &(String, String)| {
                format!("- {}", escape_line(&format!("{name}: {value}")))
            };
            facts.iter().map(item).collect()
        }
        ReportBlock::Table(rows) => render_table(rows),
        ReportBlock::Timeline(events) => {
            let rows = events.iter().map(|it| {
                let took = it.took_ms.map(format_duration).unwrap_or_default();
                [
                    format_event_time(it.at_ms, page.began_at_ms),
                    it.name.clone(),
                    took,
                    it.text.clone(),
                ]
            });
            render_block(page, &ReportBlock::table(["Time (UTC)", "Event", "Took", "Detail"], rows))
        }
        ReportBlock::Picture(_) => String::new(),
    }
}

fn render_table(rows: &[Vec<String>]) -> String {
    let mut rows: Vec<Vec<_>> =
        rows.iter().map(|row| row.iter().map(|cell| escape_inline(cell)).collect()).collect();
    let Some(head) = rows.first() else { return String::new() };
    let width = |at: usize| {
        let all = rows.iter().filter_map(|row| Some(row.get(at)?.chars().count()));
        all.fold(3, usize::max).min(MAX_PADDED_WIDTH)
    };
    let widths: Vec<_> = (0..head.len()).map(width).collect();
    rows.insert(1, widths.iter().map(|width| "-".repeat(*width)).collect());
    let padded = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("| {cell:width$} "));
        cells.collect::<String>() + "|\n"
    };
    rows.iter().map(padded).collect()
}

/// Escapes text that starts a line, where `-`, `>` and `1.` are also special, and appends a
/// newline.
fn escape_line(text: &str) -> String {
    let mut text = escape_inline(text.trim_matches(' '));
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let at = text.len() - rest.len();
    if rest.starts_with(|c| if at == 0 { "-+>=:" } else { ".)" }.contains(c)) {
        text.insert(at, '\\');
    }
    text + "\n"
}

/// Escapes text within a line. Underscores inside a word do not create emphasis and stay unescaped,
/// so that `lag_ms` remains readable.
fn escape_inline(text: &str) -> String {
    let chars: Vec<char> = escape_control_chars(text).chars().collect();
    let is_letter = |at: usize| chars.get(at).is_some_and(char::is_ascii_alphanumeric);
    let mut escaped = String::with_capacity(text.len());
    for (at, &c) in chars.iter().enumerate() {
        let is_in_word = at > 0 && is_letter(at - 1) && is_letter(at + 1);
        if "\\<[|&*`~#$".contains(c) || c == '_' && !is_in_word {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}
