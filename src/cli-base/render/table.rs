//! Renders plain text tables that are easy to read and to split with awk. Each column is as wide as
//! its widest cell, with two spaces between columns and no borders.

use std::fmt;

/// Assumed screen width in characters.
pub const SCREEN_WIDTH: usize = 100;
/// Minimum width of a wrapped column, because sentences in a narrower one are hard to read.
const MIN_WRAPPED_WIDTH: usize = 24;

/// A plain text table, built row by row and printed through `Display`.
#[derive(Clone, Debug, Default)]
pub struct TextTable {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
    is_fitted: bool,
}

impl TextTable {
    /// Creates a table with these column titles.
    pub fn new<const N: usize>(head: [&str; N]) -> Self {
        Self { head: head.iter().map(|title| title.to_uppercase()).collect(), ..Self::default() }
    }

    /// Creates a table without a header, for name and value pairs.
    pub fn pairs() -> Self {
        Self::default()
    }

    /// Limits the table to the screen width. The last column that fits wraps between words, and
    /// later columns move below their row. Continuation lines begin with a space, and words are
    /// never split.
    #[must_use]
    pub fn fit_to_screen(self) -> Self {
        Self { is_fitted: true, ..self }
    }

    /// Adds a row.
    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| sanitize_cell(&cell)).to_vec());
    }

    /// Adds a row with a name and a value.
    pub fn pair(&mut self, name: &str, value: impl fmt::Display) {
        self.row([name.to_owned(), value.to_string()]);
    }
}

/// Replaces control characters, because cell contents are untrusted and must not control the
/// terminal. An empty cell becomes `-`.
fn sanitize_cell(cell: &str) -> String {
    if cell.is_empty() {
        return "-".to_owned();
    }
    cell.replace(super::is_terminal_control, "\u{fffd}")
}

impl fmt::Display for TextTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = || (!self.head.is_empty()).then_some(&self.head).into_iter().chain(&self.rows);
        let columns = lines().map(Vec::len).max().unwrap_or(0);
        let mut widths = vec![0; columns];
        for line in lines() {
            for (width, cell) in widths.iter_mut().zip(line) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let limit = if self.is_fitted { SCREEN_WIDTH } else { usize::MAX };
        let fits = |at: &usize| {
            let words = lines().filter_map(|line| line.get(*at)).flat_map(|cell| cell.split(' '));
            let least = words.map(|word| word.chars().count()).fold(MIN_WRAPPED_WIDTH, usize::max);
            let start: usize = widths[..*at].iter().map(|width| width + 2).sum();
            self.head.is_empty() || start + least.min(widths[*at]) <= limit
        };
        let last = (0..columns).rfind(fits).unwrap_or(0);
        for (nth, line) in lines().enumerate() {
            let mut start = String::new();
            for (cell, width) in line.iter().zip(&widths).take(last) {
                start.push_str(&format!("{cell:<width$}  "));
            }
            write_wrapped(f, &start, line.get(last).map_or("", String::as_str), limit)?;
            let below = self.head.iter().zip(line).skip(last + 1);
            for (title, cell) in below.filter(|(_, cell)| nth > 0 && *cell != "-") {
                write_wrapped(f, &format!("    {}: ", title.to_lowercase()), cell, limit)?;
            }
        }
        Ok(())
    }
}

/// Writes `start` followed by `text`, wrapping at `limit` and aligning continuation lines with the
/// first word of `text`.
fn write_wrapped(f: &mut fmt::Formatter<'_>, start: &str, text: &str, limit: usize) -> fmt::Result {
    let indent = start.chars().count();
    let (mut line, mut width) = (start.to_owned(), indent);
    for word in text.split(' ') {
        let length = word.chars().count();
        if width > indent && width + length > limit {
            writeln!(f, "{}", line.trim_end())?;
            (line, width) = (" ".repeat(indent), indent);
        }
        line.extend([word, " "]);
        width += length + 1;
    }
    writeln!(f, "{}", line.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up_and_empty_cells_are_visible() {
        let mut table = TextTable::new(["id", "zone"]);
        table.row(["1".into(), "a".into()]);
        table.row(["1234".into(), String::new()]);
        assert_eq!(table.to_string(), "ID    ZONE\n1     a\n1234  -\n");
    }

    #[test]
    fn a_hostile_cell_cannot_write_to_the_terminal() {
        let mut table = TextTable::new(["label"]);
        table.row(["\u{1b}[2Jgone".into()]);
        assert!(!table.to_string().contains('\u{1b}'));
    }

    #[test]
    fn a_fitted_table_wraps_its_last_column_and_a_plain_one_does_not() {
        let (mut table, words) = (TextTable::new(["id", "why"]), "wörd ".repeat(18));
        table.row(["1".into(), format!("{words}border below")]);
        assert_eq!(table.to_string().lines().count(), 2);
        assert_eq!(
            table.fit_to_screen().to_string(),
            format!("ID  WHY\n1   {words}border\n    below\n")
        );
    }

    #[test]
    fn columns_that_do_not_fit_move_below_their_row() {
        let (mut table, name) =
            (TextTable::new(["name", "by", "why"]).fit_to_screen(), "n".repeat(90));
        table.row([name.clone(), "operator/ann".into(), String::new()]);
        assert_eq!(table.to_string(), format!("NAME\n{name}\n    by: operator/ann\n"));
    }
}
