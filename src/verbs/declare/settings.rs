//! The settings of PostgreSQL in a declaration: `[postgresql]`, and what single instances have of their own.

use regent_core::spec::{InstanceSettings, Parameters, ServiceSettings};
use toml::de::DeValue;

use super::reader::{TomlReader, TomlSection};

const POSTGRESQL_KEYS: [&str; 3] = ["parameters", "access", "ident"];

/// `[postgresql]`.
pub(super) fn settings<'t>(
    reader: &mut TomlReader<'t>,
    top: &TomlSection<'_, 't>,
) -> ServiceSettings {
    let Some(table) = reader.table(top, "postgresql") else { return ServiceSettings::default() };
    let part = reader.enter_table("postgresql", table, &POSTGRESQL_KEYS);
    ServiceSettings {
        parameters: parameters(reader, &part),
        access: access(reader, &part),
        ident: reader
            .string_list(&part, "ident", "a line of pg_ident.conf in quotes")
            .filter(|all| !all.is_empty()),
        ..ServiceSettings::default()
    }
}

/// What an instance has of its own; `None`: nothing.
pub(super) fn instance_settings<'t>(
    reader: &mut TomlReader<'t>,
    part: &TomlSection<'_, 't>,
) -> Option<InstanceSettings> {
    let own = InstanceSettings {
        parameters: parameters(reader, part),
        never_sync: reader.flag(part, "never_sync").unwrap_or_default(),
        clone_source: reader.flag(part, "clone_source").unwrap_or_default(),
    };
    (own != InstanceSettings::default()).then_some(own)
}

/// Names are PostgreSQL's, so none is unknown here. A value is a text, a number, or true and false.
fn parameters<'t>(reader: &mut TomlReader<'t>, part: &TomlSection<'_, 't>) -> Parameters {
    let Some(table) = reader.table(part, "parameters") else { return Parameters::new() };
    let mut parameters = Parameters::new();
    for (key, value) in table {
        // PostgreSQL ignores the case, and itself writes `TimeZone`.
        let name = key.get_ref().to_ascii_lowercase();
        let field = format!("{}.{name}", part.field_path("parameters"));
        reader.record_position(field.clone(), key.span().start);
        let text = match value.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(number) => {
                match i64::from_str_radix(number.as_str(), number.radix()) {
                    Ok(number) => number.to_string(),
                    Err(_) => {
                        reader.add_problem(
                            field,
                            "the number is too large",
                            "write it as a string in quotes",
                        );
                        continue;
                    }
                }
            }
            DeValue::Float(number) => number.as_str().to_owned(),
            DeValue::Boolean(true) => "on".to_owned(),
            DeValue::Boolean(false) => "off".to_owned(),
            DeValue::Table(_) => {
                let fix = format!("put the name in quotes: \"{name}.NAME\" = ...");
                reader.add_problem(field, "in TOML, a name with a dot is read as a table", fix);
                continue;
            }
            other => {
                reader.wrong_type::<()>(field, other, "a string, a number, true or false");
                continue;
            }
        };
        if parameters.insert(name, text).is_some() {
            reader.add_problem(
                field,
                "the parameter is set twice, with different capitalization",
                "remove one of them",
            );
        }
    }
    parameters
}

fn access<'t>(reader: &mut TomlReader<'t>, part: &TomlSection<'_, 't>) -> Option<Vec<String>> {
    reader.string_list(part, "access", "a line of pg_hba.conf in quotes")
}
