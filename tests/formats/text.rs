//! Flattens the `{:?}` output of a value into one line of text for each primitive value inside it.

use std::collections::BTreeSet;

/// A list, a struct or a variant that is still open.
struct Open {
    /// Its own name, behind those of all around it.
    path: String,
    /// Things without a name in it so far.
    unnamed: usize,
}

impl Open {
    /// Where `text` stands in here: a field has its name, anything else its place.
    fn place(&mut self, text: &str) -> String {
        let is_name = |name: &str| {
            name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        };
        let field = text.split_once(": ").map(|(name, _)| name).or(text.strip_suffix(':'));
        if field.is_some_and(is_name) {
            return format!("{} {text}", self.path);
        }
        self.unnamed += 1;
        format!("{} {}. {text}", self.path, self.unnamed)
    }
}

/// One line for each plain value in `text`, which `{:?}` printed. `without` names fields to leave out.
pub(crate) fn leaves(text: &str, without: &[&str]) -> BTreeSet<String> {
    let mut open = vec![Open { path: String::new(), unnamed: 0 }];
    let mut leaves = BTreeSet::new();
    let (mut word, mut quoted, mut escaped) = (String::new(), false, false);
    for c in text.chars() {
        if quoted || c == '"' {
            word.push(c);
            quoted = !quoted || escaped || c != '"';
            escaped = quoted && c == '\\' && !escaped;
            continue;
        }
        let inner = open.last_mut().expect("the outermost is never closed");
        match c {
            '{' | '(' | '[' => {
                let path = inner.place(word.trim());
                open.push(Open { path, unnamed: 0 });
                word.clear();
            }
            ',' | '}' | ')' | ']' => {
                if !word.trim().is_empty() {
                    leaves.insert(inner.place(word.trim()));
                }
                word.clear();
                if c != ',' && open.len() > 1 {
                    open.pop();
                }
            }
            _ => word.push(c),
        }
    }
    if !word.trim().is_empty() {
        leaves.insert(word.trim().to_owned());
    }
    let is_left_out =
        |leaf: &String| without.iter().any(|name| leaf.contains(&format!(" {name}: ")));
    leaves.into_iter().filter(|leaf| !is_left_out(leaf)).collect()
}

/// Replaces each new name in `text` with its old one. Quoted text is a value, and is left unchanged.
pub(crate) fn with_old_names(text: &str, names: &[(&str, &str)]) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let rename = |word: &str| {
        let known = names.iter().find(|(_, new)| *new == word);
        known.map_or(word, |(old, _)| old).to_owned()
    };
    let (mut out, mut word) = (String::new(), String::new());
    let (mut quoted, mut escaped) = (false, false);
    for c in text.chars() {
        if !quoted && is_word(c) {
            word.push(c);
            continue;
        }
        out += &rename(&std::mem::take(&mut word));
        out.push(c);
        quoted ^= c == '"' && !escaped;
        escaped = quoted && c == '\\' && !escaped;
    }
    out + &rename(&word)
}
