//! Reads TOML tables key by key, and collects every problem with its line number, so that the user
//! can fix them all at once.

use std::collections::BTreeMap;
use std::str::FromStr;

use regent_core::reason::Reason;
use regent_core::spec::SpecError;
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use regent_rpc::suggest;

/// Reads typed values from TOML tables. A getter returns `None` for a missing key; for an invalid
/// value it also records a problem.
pub struct TomlReader<'t> {
    text: std::marker::PhantomData<&'t str>,
    /// Byte offset of each newline in the file.
    newline_offsets: Vec<usize>,
    /// Line number of each field seen so far, used to locate problems that validation finds later.
    field_lines: BTreeMap<String, usize>,
    problems: Vec<SpecError>,
}

/// A TOML table together with its path in the file.
pub struct TomlSection<'a, 't> {
    /// Path of the table, such as `policy` or `instances[1]`. Empty for the top level.
    pub path: String,
    pub table: &'a DeTable<'t>,
}

impl TomlSection<'_, '_> {
    /// Returns the full path of `key` in this table, such as `policy.mode`.
    pub fn field_path(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }
}

impl<'t> TomlReader<'t> {
    pub fn new(text: &'t str) -> Self {
        let newline_offsets = text.match_indices('\n').map(|(at, _)| at).collect();
        Self {
            text: std::marker::PhantomData,
            newline_offsets,
            field_lines: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// True if no problem has been recorded.
    pub fn has_no_problems(&self) -> bool {
        self.problems.is_empty()
    }

    /// Records a problem with `field`, together with a suggested fix.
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

    /// Records problems that were found elsewhere, such as by validation.
    pub fn add_problems(&mut self, problems: Vec<SpecError>) {
        self.problems.extend(problems);
    }

    /// Formats each problem as `file:line: field: what; fix`, sorted by line number.
    pub fn format_problems(mut self, file: &str) -> Vec<String> {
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

    /// Starts reading a table: records the line of each key, and reports the keys that are not in
    /// `known`.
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
                let fix = match suggest::closest_known_word(name, known.iter().copied()) {
                    Some(near) => format!("did you mean {near:?}?"),
                    None => format!("known keys here are {}", known.join(", ")),
                };
                self.add_problem(field, "there is no such key", fix);
            }
        }
        part
    }

    /// Returns the string at `key`, or `None` if it is missing or invalid.
    pub fn get_string(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<String> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::String(text) => Some(text.to_string()),
            other => self.record_wrong_type(part.field_path(key), other, "a string in quotes"),
        }
    }

    /// Returns the non-negative integer at `key`, or `None` if it is missing or invalid.
    pub fn get_unsigned(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<u64> {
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
            other => {
                self.record_wrong_type(part.field_path(key), other, "a whole number without quotes")
            }
        }
    }

    /// Returns the integer at `key`, or `None` if it is missing or not a valid `u32`.
    pub fn get_u32(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<u32> {
        let number = self.get_unsigned(part, key)?;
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

    /// Parses the string at `key`, which must be one of `words`. Returns `None` if it is missing or
    /// invalid.
    pub fn get_choice<T: FromStr>(
        &mut self,
        part: &TomlSection<'_, 't>,
        key: &str,
        words: &'static [&'static str],
    ) -> Option<T> {
        let word = self.get_string(part, key)?;
        if words.contains(&word.as_str()) {
            return word.parse().ok();
        }
        let fix = match suggest::closest_known_word(&word, words.iter().copied()) {
            Some(near) => format!("did you mean {near:?}?"),
            None => format!("use one of {}", words.join(", ")),
        };
        self.add_problem(part.field_path(key), format!("{word:?} is not a valid value"), fix);
        None
    }

    /// Returns the boolean at `key`, or `None` if it is missing or invalid.
    pub fn get_bool(&mut self, part: &TomlSection<'_, 't>, key: &str) -> Option<bool> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Boolean(flag) => Some(*flag),
            other => self.record_wrong_type(part.field_path(key), other, "true or false"),
        }
    }

    /// Returns the nested table at `key`, or `None` if it is missing or invalid.
    pub fn get_table<'a>(
        &mut self,
        part: &TomlSection<'a, 't>,
        key: &str,
    ) -> Option<&'a DeTable<'t>> {
        let value = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Table(table) => Some(table),
            other => {
                self.record_wrong_type(part.field_path(key), other, &format!("a table, [{key}]"))
            }
        }
    }

    /// Returns the array at `key`, or `None` if it is missing or invalid.
    pub fn get_array<'a>(
        &mut self,
        part: &TomlSection<'a, 't>,
        key: &str,
    ) -> Option<&'a DeArray<'t>> {
        let value: &Spanned<DeValue<'t>> = part.table.get(key)?;
        match value.get_ref() {
            DeValue::Array(list) => Some(list),
            other => self.record_wrong_type(part.field_path(key), other, "a list"),
        }
    }

    /// Returns the strings in the array at `key`, or `None` if there is no such array. `what`
    /// describes a valid element in error messages.
    pub fn get_string_array(
        &mut self,
        part: &TomlSection<'_, 't>,
        key: &str,
        what: &str,
    ) -> Option<Vec<String>> {
        let list = self.get_array(part, key)?;
        let mut texts = Vec::new();
        for (at, item) in list.iter().enumerate() {
            let field = format!("{}[{at}]", part.field_path(key));
            self.record_position(field.clone(), item.span().start);
            match item.get_ref() {
                DeValue::String(text) => texts.push(text.to_string()),
                other => {
                    self.record_wrong_type::<()>(field, other, what);
                }
            }
        }
        Some(texts)
    }

    /// Records that `field` has the wrong type, and returns `None`.
    pub fn record_wrong_type<T>(
        &mut self,
        field: String,
        got: &DeValue<'_>,
        want: &str,
    ) -> Option<T> {
        let kind = got.type_str();
        let article = if kind.starts_with(['a', 'i']) { "an" } else { "a" };
        self.add_problem(field, format!("it is {article} {kind}"), format!("write {want}"));
        None
    }

    /// Records the line number of `field`, given its byte offset `at`.
    pub fn record_position(&mut self, field: impl Into<String>, at: usize) {
        let line = self.line(at);
        self.field_lines.insert(field.into(), line);
    }

    fn line(&self, at: usize) -> usize {
        1 + self.newline_offsets.partition_point(|end| *end < at)
    }
}

/// Returns the line of `field` or, if the key is missing from the file, the line of the nearest
/// enclosing table.
fn line_of(lines: &BTreeMap<String, usize>, field: &str) -> Option<usize> {
    let mut path = field;
    loop {
        if let Some(line) = lines.get(path) {
            return Some(*line);
        }
        path = &path[..path.rfind(['.', '['])?];
    }
}
