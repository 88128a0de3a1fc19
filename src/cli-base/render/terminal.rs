//! Adds colour and line wrapping to terminal output. Piped output gets neither, so that `grep`
//! finds whole sentences.

use super::table::SCREEN_WIDTH;

/// Words to highlight, with their ANSI SGR colour codes. Colour never carries information that the
/// word does not.
const HIGHLIGHTED_WORDS: [(&str, &str); 6] = [
    ("DOWN", "1;31"),
    ("UNKNOWN", "1;33"),
    ("UNPROTECTED", "1;33"),
    ("warning", "33"),
    ("ok", "32"),
    ("Next", "1"),
];

/// Whether the environment allows colour (no-color.org).
pub(super) fn has_colour() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|it| it.is_empty())
        && std::env::var_os("TERM").is_some_and(|it| it != "dumb")
}

/// Wraps long lines between words and highlights status words. Table rows are never wrapped.
pub(super) fn styled(text: &str, has_colour: bool) -> String {
    let mut lines = Vec::new();
    for line in text.lines() {
        let is_row = line.trim_start().contains("  ");
        let (mut shown, mut width) = (String::new(), 0);
        for (at, word) in line.split(' ').enumerate() {
            let length = word.chars().count();
            if at > 0 && !is_row && width + 1 + length > SCREEN_WIDTH {
                shown.push_str("\n    ");
                width = 4;
            } else if at > 0 {
                shown.push(' ');
                width += 1;
            }
            width += length;
            match HIGHLIGHTED_WORDS
                .iter()
                .find(|(it, _)| has_colour && *it == word.trim_end_matches([':', ',']))
            {
                Some((_, code)) => shown.push_str(&format!("\x1b[{code}m{word}\x1b[0m")),
                None => shown.push_str(word),
            }
        }
        lines.push(shown);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentence_breaks_between_words_and_a_row_keeps_its_columns() {
        let words = "word ".repeat(18);
        assert_eq!(
            styled(&format!("  - {words}ends below"), false),
            format!("  - {words}ends\n    below")
        );
        let row = format!("books  DOWN  {words}");
        assert_eq!(styled(&row, false), row);
        assert_eq!(styled(&row, true), format!("books  \x1b[1;31mDOWN\x1b[0m  {words}"));
    }
}
