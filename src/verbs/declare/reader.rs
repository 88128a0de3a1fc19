//! Reads a TOML table key by key and remembers every problem with its line, so that people mend a
//! file once and not once per problem.

use std::collections::BTreeMap;
use std::str::FromStr;

use regent_core::reason::Reason;
use regent_core::spec::SpecError;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use regent_rpc::suggest;

/// What was found so far.
pub struct TomlReader<'t> {
    text: std::marker::PhantomData<&'t str>,
    /// Where each line ends.
    newline_offsets: Vec<usize>,
    /// Line of each field seen, for problems that are found later.
    field_lines: BTreeMap<String, usize>,
    problems: Vec<SpecError>,
}

/// A table of the file and its path.
pub struct TomlSection<'a, 't> {
    /// `policy`, `instances[1]`; empty at the top.
    pub path: String,
    /// The table.
    pub table: &'a DeTable<'t>,
}

impl TomlSection<'_, '_> {
    /// The path of one of its keys.
    pub fn field_path(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }
}

impl<'t> TomlReader<'t> {
    /// A reader of this text.
    pub fn new(text: &'t str) -> Self {
        let newline_offsets = text.match_indices('\n').map(|(at, _)| at).collect();
        Self {
            text: std::marker::PhantomData,
            newline_offsets,
            field_lines: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// Whether everything was right so far.
    pub fn is_clean(&self) -> bool {
        self.problems.is_empty()
    }

    /// Remembers a problem.
    pub fn add_problem(
        &mut self,
        field: impl Into<String>,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) {
        self.problems.push(SpecError {
            field: field.into(),
            problem: Reason::from(problem.into()),
            fix: Reason::from(fix.into()),
        });
    }

    /// Remembers problems found by others.
    pub fn add_problems(&mut self, problems: Vec<SpecError>) {
        self.problems.extend(problems);
    }

    /// Every problem as a line `file:line: field: what; fix`, in the order of the file.
    pub fn report(mut self, file: &str) -> Vec<String> {
        let lines = std::mem::take(&mut self.field_lines);
        let mut found: Vec<(usize, String)> = std::mem::take(&mut self.problems)
            .into_iter()
            .map(|problem| match line_of(&lines, &problem.field) {
                Some(line) => (line, format!("{file}:{line}: {problem}")),
                None => (usize::MAX, format!("{file}: {problem}")),
            })
            .collect();
        found.sort_by_key(|(line, _)| *line);
        found.into_iter().map(|(_, text)| text).collect()
    }

    /// Begins with a table: remembers the lines of its keys and refuses those that do not exist.
    pub fn enter_table<'a>(
        &mut self,
        path: impl Into<String>,
        table: &'a DeTable<'t>,
        known: &[&'static str],
    ) -> TomlSection<'a, 't> {
        let part = TomlSection { path: path.into(), table };
        for (key, _) in table {
            let name = key.get_ref().as_ref();
            let field = part.field_path(name);
            self.field_lines.insert(field.clone(), self.line(key.span().start));
            if !known.contains(&name) {
                let fix = match suggest::nearest(name, known.iter().copied()) {
                    Some(near) => format!("did you mean {near:?}?"),
                    None => format!("known keys here are {}", known.join(", ")),
                };
                self.add_problem(field, "there is no such key", fix);
            }
        }
        part
    }

    /// A text, if it is there.
    pub fn text(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<String> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            other => self.wrong_type(part.field_path(key), other, "a string in quotes"),
        }
    }

    /// A whole number, if it is there.
    pub fn number(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<u64> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Integer(number) => {
                match u64::from_str_radix(number.as_str(), number.radix()) {
                    Ok(number) => Some(number),
                    Err(_) => {
                        let problem = format!("{} is out of range", number.as_str());
                        self.add_problem(
                            part.field_path(key),
                            problem,
                            "use a whole number that is 0 or greater",
                        );
                        None
                    }
                }
            }
            other => self.wrong_type(part.field_path(key), other, "a whole number without quotes"),
        }
    }

    /// A number that fits 32 bits, if it is there.
    pub fn number_u32(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<u32> {
        let number = self.number(part, key)?;
        match u32::try_from(number) {
            Ok(number) => Some(number),
            Err(_) => {
                self.add_problem(
                    part.field_path(key),
                    format!("{number} is too large"),
                    "use at most 4294967295",
                );
                None
            }
        }
    }

    /// One of a few words, if it is there.
    pub fn choice<T: FromStr>(
        &mut self,
        part: &TomlSection<'_, 't>,
        key: &str,
        words: &'static [&'static str],
    ) -> Option<T> {
        let word = self.text(part, key)?;
        if words.contains(&word.as_str()) {
            return word.parse().ok();
        }
        let fix = match suggest::nearest(&word, words.iter().copied()) {
            Some(near) => format!("did you mean {near:?}?"),
            None => format!("use one of {}", words.join(", ")),
        };
        self.add_problem(part.field_path(key), format!("{word:?} is not a valid value"), fix);
        None
    }

    /// True or false, if it is there.
    pub fn flag(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<bool> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Boolean(flag) => Some(*flag),
            other => self.wrong_type(part.field_path(key), other, "true or false"),
        }
    }

    /// A table, if it is there.
    pub fn table<'a>(&mut self, part: &TomlSection<'a, 't>, key: &str) -> Option<&'a DeTable<'t>> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Table(table) => Some(table),
            other => self.wrong_type(part.field_path(key), other, &format!("a table, [{key}]")),
        }
    }

    /// A list, if it is there.
    pub fn list<'a>(&mut self, part: &TomlSection<'a, 't>, key: &str) -> Option<&'a DeArray<'t>> {
        let value: &Spanned<DeValue<'t>> = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Array(list) => Some(list),
            other => self.wrong_type(part.field_path(key), other, "a list"),
        }
    }

    /// A list of texts, if it is there. `what` is one of them.
    pub fn string_list(
        &mut self,
        part: &TomlSection<'_, 't>,
        key: &str,
        what: &str,
    ) -> Option<Vec<String>> {
        let list = self.list(part, key)?;
        let mut texts = Vec::new();
        for (at, item) in list.iter().enumerate() {
            let field = format!("{}[{at}]", part.field_path(key));
            self.record_position(field.clone(), item.span().start);
            match item.get_ref() {
                DeValue::String(text) => texts.push(text.to_string()),
                other => {
                    self.wrong_type::<()>(field, other, what);
                }
            }
        }
        Some(texts)
    }

    /// Says that a value has the wrong type.
    pub fn wrong_type<T>(&mut self, field: String, got: &DeValue<'_>, want: &str) -> Option<T> {
        let kind = got.type_str();
        let article = if kind.starts_with(['a', 'i']) { "an" } else { "a" };
        self.add_problem(field, format!("it is {article} {kind}"), format!("write {want}"));
        None
    }

    /// Remembers where a field stands.
    pub fn record_position(&mut self, field: impl Into<String>, at: usize) {
        let line = self.line(at);
        self.field_lines.insert(field.into(), line);
    }

    fn line(&self, at: usize) -> usize {
        1 + self.newline_offsets.partition_point(|end| *end < at)
    }
}

/// The line of a field, or of the nearest table around it: a key that is missing has no line.
fn line_of(lines: &BTreeMap<String, usize>, field: &str) -> Option<usize> {
    let mut path = field;
    loop {
        if let Some(line) = lines.get(path) {
            return Some(*line);
        }
        path = &path[..path.rfind(['.', '['])?];
    }
}
