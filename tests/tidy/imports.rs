//! Extracts the imports of a crate's non-test code by scanning its text. An import is any path that
//! begins with `crate`, `super`, `self` or an imported name, whether in a `use` or in code, and a
//! glob imports only its module. Items under `#[cfg(test)]`, comments, strings and method calls are
//! ignored.

use std::collections::BTreeMap;

/// The names from a crate's root to a module or an item.
pub type Route = Vec<String>;

/// A path in the code, with re-exports followed to the module that defines the item.
pub struct Import {
    pub from: Route,
    pub to: Route,
    /// File, line and the path as written.
    pub place: String,
}

/// The modules of a crate that have a file, and what they name.
#[derive(Default)]
struct Tree {
    /// Each module, with the names that its `use` items bring in.
    modules: BTreeMap<Route, BTreeMap<String, Route>>,
    /// Module, path as written, file and line.
    paths: Vec<(Route, Route, String)>,
}

/// The imports of the crate whose root file is `root`. `read` gives the text of a file, if it exists.
pub fn of_crate(root: &str, read: &dyn Fn(&str) -> Option<String>) -> Vec<Import> {
    let mut tree = Tree::default();
    let folder = root.rsplit_once('/').map_or("", |(folder, _)| folder);
    tree.add(&[], root, folder, read);
    let import = |(from, path, place): &(Route, Route, String)| {
        let place = format!("{place} {}", path.join("::"));
        Some(Import { from: from.clone(), to: tree.resolve(from, path, 0)?, place })
    };
    tree.paths.iter().filter_map(import).collect()
}

impl Tree {
    fn add(&mut self, at: &[String], file: &str, dir: &str, read: &dyn Fn(&str) -> Option<String>) {
        let Some(text) = read(file) else { return };
        let (lines, words): (Vec<_>, Vec<_>) = without_tests(&tokens(&text)).into_iter().unzip();
        let mut names = BTreeMap::new();
        // The ends of the open inline modules. They count as parts of their file.
        let mut inline = Vec::new();
        let mut next = 0;
        while next < words.len() {
            let start = next;
            next += 1;
            inline.retain(|end| start < *end);
            let mut found = Vec::new();
            match words[start..] {
                ["mod", name, ";", ..] => {
                    let (child, dir) = ([at, &[name.to_owned()]].concat(), format!("{dir}/{name}"));
                    self.add(&child, &format!("{dir}.rs"), &dir, read);
                    self.add(&child, &format!("{dir}/mod.rs"), &dir, read);
                }
                ["mod", _, "{", ..] => inline.push(end_of_item(&words, start)),
                // `pub(in crate::x)` imports nothing.
                ["(", "in", ..] => {
                    next += words[next..].iter().take_while(|it| **it != ")").count()
                }
                ["use", ..] => next = use_tree(&words, next, Vec::new(), &mut found),
                [_, "::", ..] => {
                    let mut path = vec![words[start].to_owned()];
                    while let ["::", name, ..] = words[next..] {
                        path.push(name.to_owned());
                        next += 2;
                    }
                    found.push((path, None));
                }
                _ => {}
            }
            for (mut path, name) in found {
                let inside = path.iter().take(inline.len()).take_while(|it| *it == "super").count();
                path[..inside].fill("self".to_owned());
                names.extend(name.filter(|_| inline.is_empty()).map(|name| (name, path.clone())));
                self.paths.push((at.to_vec(), path, format!("{file}:{}", lines[start])));
            }
        }
        self.modules.insert(at.to_vec(), names);
    }

    /// The module in which a path ends, or `None` for a path of another crate.
    fn resolve(&self, from: &[String], path: &[String], depth: usize) -> Option<Route> {
        // A function may have the name of its module, as in `use run::run`.
        const MOST_RE_EXPORTS: usize = 8;
        let mut at = from.to_vec();
        for (nth, name) in path.iter().enumerate() {
            let child = [&at[..], std::slice::from_ref(name)].concat();
            match name.as_str() {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => {}
                _ if self.modules.contains_key(&child) => at = child,
                _ => {
                    let used = self.modules.get(&at)?.get(name).filter(|_| depth < MOST_RE_EXPORTS);
                    let Some(used) = used else { return (nth > 0).then_some(at) };
                    return self.resolve(&at, &[used, &path[nth + 1..]].concat(), depth + 1);
                }
            }
        }
        Some(at)
    }
}

/// Collects each path of a `use` with the name that it gets. Returns the position after the tree.
fn use_tree(
    words: &[&str],
    mut at: usize,
    mut path: Route,
    into: &mut Vec<(Route, Option<String>)>,
) -> usize {
    let mut name = None;
    loop {
        match words[at..] {
            ["{", ..] => {
                while matches!(words.get(at), Some(&"{" | &",")) {
                    at += 1;
                    if words.get(at) != Some(&"}") {
                        at = use_tree(words, at, path.clone(), into);
                    }
                }
                return at + 1;
            }
            [] | ["," | "}" | ";", ..] => break,
            ["as", alias, ..] => (name, at) = (Some(alias.to_owned()), at + 1),
            ["::", ..] => {}
            ["self", ..] if !path.is_empty() => {}
            [word, ..] => path.push(word.to_owned()),
        }
        at += 1;
    }
    let name = name.or_else(|| path.last().cloned());
    into.push((path, name));
    at
}

/// The position after the item, field or statement that begins at `start`.
fn end_of_item(words: &[&str], start: usize) -> usize {
    let (mut depth, mut is_item) = (0, false);
    for (at, word) in words.iter().enumerate().skip(start) {
        match (*word, depth) {
            (")" | "]" | "}", 0) => return at,
            (";", 0) | ("}", 1) => return at + 1,
            // In an item a comma may separate type parameters.
            (",", 0) if !is_item => return at + 1,
            ("fn" | "impl" | "struct" | "enum" | "type" | "const" | "static", 0) => is_item = true,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    words.len()
}

fn without_tests<'a>(tokens: &[(usize, &'a str)]) -> Vec<(usize, &'a str)> {
    let words: Vec<_> = tokens.iter().map(|(_, word)| *word).collect();
    let (mut kept, mut at) = (Vec::new(), 0);
    while at < words.len() {
        at = match words[at..] {
            ["#", "!", "[", "cfg", "(", "test", ")", ..] => words.len(),
            ["#", "[", "cfg", "(", "test", ")", ..] => end_of_item(&words, at),
            _ => {
                kept.push(tokens[at]);
                at + 1
            }
        };
    }
    kept
}

/// Words and marks with their lines, without comments, strings and characters.
pub fn tokens(text: &str) -> Vec<(usize, &str)> {
    let (mut found, mut rest, mut line) = (Vec::new(), text, 1);
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let mark = if rest.starts_with("::") { 2 } else { first.len_utf8() };
        let skipped = length_of_text(rest);
        let (token, after) = rest.split_at(skipped.unwrap_or(word.max(mark)));
        if skipped.is_none() && !first.is_whitespace() {
            found.push((line, token));
        }
        line += token.matches('\n').count();
        rest = after;
    }
    found
}

/// The length of the comment, string or character at the beginning of `code`.
fn length_of_text(code: &str) -> Option<usize> {
    let through = |from: usize, end: &str| {
        Some(code[from..].find(end).map_or(code.len(), |at| from + at + end.len()))
    };
    match code.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'r', ..] | [b'b', b'r', ..] => {
            let after = code.split_once('r')?.1;
            let body = after.trim_start_matches('#').strip_prefix('"')?;
            let hashes = &after[..after.len() - body.len() - 1];
            through(code.len() - body.len(), &format!("\"{hashes}"))
        }
        [b'"', inside @ ..] => {
            let mut at = 0;
            while *inside.get(at)? != b'"' {
                at += if inside[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 2)
        }
        [b'\'', b'\\', ..] => through(3, "'"),
        // A lifetime has no second quote.
        [b'\'', ..] => code.char_indices().nth(2).filter(|it| it.1 == '\'').map(|it| it.0 + 1),
        _ => None,
    }
}
