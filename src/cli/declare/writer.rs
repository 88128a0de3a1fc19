//! Writes a declaration as TOML that parses back to the same declaration.

use std::fmt::Write as _;

use regent_core::spec::{DeclarationKeyValues, DeclarationValue, PairSpec, Parameters};

use super::Declaration;
use crate::render::is_terminal_control;

/// Quotes `text` as a single-line TOML string, and escapes terminal control characters.
fn quoted(text: &str) -> String {
    if text.contains(['"', '\\']) && !text.contains(|c| c == '\'' || is_terminal_control(c)) {
        return format!("'{text}'");
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        c if is_terminal_control(c) => format!("\\u{:04X}", u32::from(c)),
        c => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

fn key(name: &str) -> String {
    let is_bare =
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if is_bare { name.to_owned() } else { quoted(name) }
}

fn list(items: impl IntoIterator<Item: ToString>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| quoted(&item.to_string())).collect();
    format!("[{}]", items.join(", "))
}

#[derive(Default)]
struct TomlWriter(String);

impl TomlWriter {
    fn table(&mut self, name: &str) {
        let _ = writeln!(self.0, "\n[{name}]");
    }

    fn line(&mut self, key: &str, value: impl std::fmt::Display) {
        let _ = writeln!(self.0, "{key} = {value}");
    }

    fn text(&mut self, key: &str, value: impl ToString) {
        self.line(key, quoted(&value.to_string()));
    }

    fn keys(&mut self, keys: DeclarationKeyValues) {
        for (key, value) in keys {
            match value {
                DeclarationValue::Text(text) => self.text(key, text),
                DeclarationValue::List(items) => self.line(key, list(items)),
                DeclarationValue::Number(_) | DeclarationValue::Flag(_) => self.line(key, value),
            }
        }
    }

    fn parameters(&mut self, table: &str, parameters: &Parameters) {
        if !parameters.is_empty() {
            self.table(table);
        }
        parameters.iter().for_each(|(name, value)| self.text(&key(name), value));
    }
}

/// Returns the TOML file for a service. Every policy key is written explicitly, so that a later
/// change of a default does not change the file's meaning.
pub fn service(Declaration { spec, settings }: &Declaration) -> String {
    let mut file = TomlWriter::default();
    file.text("name", &spec.name);
    file.text("description", &spec.description);
    file.text("engine", spec.engine);
    file.text("topology", spec.topology);
    if !spec.partitions.is_empty() {
        file.line("partitions", list(&spec.partitions));
    }
    file.table("policy");
    file.keys(spec.policy.key_names_and_values());
    for (name, weight) in &spec.policy.read_weights.0 {
        file.line(&format!("read_weights.{}", key(name.as_str())), weight);
    }
    if settings.access.is_some() || settings.ident.is_some() {
        file.table("postgresql");
    }
    for (name, all) in [("access", &settings.access), ("ident", &settings.ident)] {
        if let Some(all) = all {
            let lines: String = all.iter().map(|line| format!("  {},\n", quoted(line))).collect();
            file.line(name, format!("[\n{lines}]"));
        }
    }
    file.parameters("postgresql.parameters", &settings.parameters);
    for one in &spec.instances {
        file.table("[instances]");
        file.text("name", &one.name);
        file.keys(one.keys());
        if let Some(own) = settings.instances.get(&one.name) {
            file.line("never_sync", own.never_sync);
            file.line("clone_source", own.clone_source);
            file.parameters("instances.parameters", &own.parameters);
        }
    }
    file.0
}

/// Returns the TOML file for an active-active pair.
pub fn pair_toml(spec: &PairSpec) -> String {
    let PairSpec {
        name,
        description,
        sites,
        database,
        column,
        shared,
        local,
        partitions,
        drain_ms,
        routers_ms,
    } = spec;
    let mut file = TomlWriter::default();
    file.text("name", name);
    file.text("description", description);
    file.text("topology", "active-active");
    file.line("sites", list(sites));
    file.text("database", database);
    file.text("column", column);
    file.line("shared", list(shared));
    file.line("local", list(local));
    file.line("drain_ms", drain_ms);
    file.line("routers_ms", routers_ms);
    for one in partitions {
        file.table("[partitions]");
        file.text("name", &one.name);
        file.line("value", one.value);
        file.text("home", &one.home);
    }
    file.0
}

#[cfg(test)]
mod tests {
    use regent_core::spec::InstanceSettings;
    use regent_formats::fuzz::{self, Dice};

    use super::super::{TEMPLATE, parse};
    use super::*;

    const PAIR: &str = "name = 'shop'\ntopology = 'active-active'\nsites = ['eu', 'us']\n\
      database = 'd'\ndescription = '\"'\nshared = ['a.b']\nlocal = ['c']\nrouters_ms = 5\n\
      partitions = [{ name = 'p', value = 0, home = 'eu' }, { name = 'q', value = 2, home = 'us' }]\n";

    /// The template with its optional tables.
    fn whole_template() -> String {
        let is_key = |it: &&str| {
            it.starts_with("[policy.") && !it.contains("]:") || it.split(' ').nth(1) == Some("=")
        };
        let lines =
            TEMPLATE.lines().map(|line| line.strip_prefix("# ").filter(is_key).unwrap_or(line));
        lines
            .collect::<Vec<_>>()
            .join("\n")
            .replace("read_weights = {}", "read_weights = { pg2 = 9 }")
    }

    fn reads_back(declared: &Declaration) {
        let text = service(declared);
        let again = parse("again", &text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert_eq!((&again.spec, &again.settings), (&declared.spec, &declared.settings), "{text}");
        assert!(!text.contains(|c| is_terminal_control(c) && c != '\n'), "{text:?}");
    }

    #[test]
    fn a_declaration_with_any_texts_reads_back_without_a_difference() {
        let parts: Vec<_> = "a| |\"|'|\\|#|\t|\u{1b}|\u{202e}|é|]|'''".split('|').collect();
        let whole = parse("template", &whole_template()).expect("good");
        assert!(whole.spec.policy.check.is_some() && whole.spec.policy.verify.is_some());
        for seed in 0..300 {
            let (mut dice, mut declared) = (Dice::new(seed), whole.clone());
            let mut text = || (0..dice.below(6)).map(|_| dice.pick(&parts)).collect::<String>();
            let parameters = Parameters::from([("app.note".to_owned(), text())]);
            declared.settings.access =
                (seed % 3 > 0).then(|| (1..seed % 3).map(|_| text()).collect());
            declared.settings.parameters.insert("search_path".to_owned(), text());
            let own =
                InstanceSettings { parameters, never_sync: false, clone_source: seed % 2 == 0 };
            declared.settings.instances.insert(declared.spec.instances[0].name.clone(), own);
            reads_back(&declared);
        }
    }

    #[test]
    fn fuzzed_declarations_that_are_accepted_read_back() {
        super::super::pair::parse("pair", PAIR).expect("good").expect("a pair");
        let written = service(&parse("template", &whole_template()).expect("good"));
        fuzz::texts(&[&written, PAIR, TEMPLATE], |text| {
            match super::super::pair::parse("pair", text) {
                Ok(Some(spec)) => {
                    assert_eq!(
                        super::super::pair::parse("again", &pair_toml(&spec)),
                        Ok(Some(spec))
                    )
                }
                _ => parse("service", text).iter().for_each(reads_back),
            }
        });
    }
}
