//! A page as Markdown. No text of the page may become a tag, a link, a cell, a heading or an emphasis.

use super::{Block, Page, clock, length, visible};

/// A longer cell is not padded for, so that one long reason does not widen each row.
const MAX_PADDED: usize = 44;

pub(super) fn render(page: &Page) -> String {
    let mut parts = vec![
        format!("# {}: {}\n", literal(&page.title), literal(&page.status)),
        page.summary.iter().map(|sentence| line(sentence)).collect(),
        line(&page.byline()),
    ];
    if !page.figures.is_empty() {
        let rows = page.figures.iter().map(|it| [&it.name, &it.value, &it.note].map(String::clone));
        parts.push(block(page, &Block::table(["Figure", "Value", "Note"], rows)));
    }
    for section in &page.sections {
        parts.push(format!("## {}\n", literal(&section.title)));
        parts.extend(section.blocks.iter().map(|it| block(page, it)));
    }
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn block(page: &Page, part: &Block) -> String {
    match part {
        Block::Text(text) => line(text),
        Block::Notice(text) => format!("> {}", line(text)),
        Block::Facts(facts) => {
            let item = |(name, value): &(String, String)| {
                format!("- {}", line(&format!("{name}: {value}")))
            };
            facts.iter().map(item).collect()
        }
        Block::Table(rows) => table(rows),
        Block::Timeline(events) => {
            let rows = events.iter().map(|it| {
                let took = it.took_ms.map(length).unwrap_or_default();
                [clock(it.at_ms, page.began_at_ms), it.name.clone(), took, it.text.clone()]
            });
            block(page, &Block::table(["Time (UTC)", "Event", "Took", "Detail"], rows))
        }
        Block::Picture(_) => String::new(),
    }
}

fn table(rows: &[Vec<String>]) -> String {
    let mut rows: Vec<Vec<_>> =
        rows.iter().map(|row| row.iter().map(|cell| literal(cell)).collect()).collect();
    let Some(head) = rows.first() else { return String::new() };
    let width = |at: usize| {
        let all = rows.iter().filter_map(|row| Some(row.get(at)?.chars().count()));
        all.fold(3, usize::max).min(MAX_PADDED)
    };
    let widths: Vec<_> = (0..head.len()).map(width).collect();
    rows.insert(1, widths.iter().map(|width| "-".repeat(*width)).collect());
    let padded = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, &width)| format!("| {cell:width$} "));
        cells.collect::<String>() + "|\n"
    };
    rows.iter().map(padded).collect()
}

/// Text that begins a line, where `-`, `>` and `1.` have a meaning too.
fn line(text: &str) -> String {
    let mut text = literal(text.trim_matches(' '));
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let at = text.len() - rest.len();
    if rest.starts_with(|c| if at == 0 { "-+>=:" } else { ".)" }.contains(c)) {
        text.insert(at, '\\');
    }
    text + "\n"
}

/// Text within a line. An underscore inside a word is no emphasis, so `lag_ms` stays readable.
fn literal(text: &str) -> String {
    let chars: Vec<char> = visible(text).chars().collect();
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
