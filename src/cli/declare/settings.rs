//! Parses the PostgreSQL settings in a declaration: the `[postgresql]` table and the per-instance
//! overrides.

use regent_core::spec::{InstanceSettings, Parameters, ServiceSettings};
use toml::de::DeValue;

use super::reader::{TomlReader, TomlSection};

const POSTGRESQL_KEYS: [&str; 3] = ["parameters", "access", "ident"];

/// Reads the `[postgresql]` table, or returns the defaults if it is missing.
pub(super) fn settings<'t>(
    reader: &mut TomlReader<'t>,
    top: &TomlSection<'_, 't>,
) -> ServiceSettings {
    let Some(table) = reader.get_table(top, "postgresql") else {
        return ServiceSettings::default();
    };
    let part = reader.enter_table("postgresql", table, &POSTGRESQL_KEYS);
    ServiceSettings {
        parameters: parameters(reader, &part),
        access: access(reader, &part),
        ident: reader
            .get_string_array(&part, "ident", "a line of pg_ident.conf in quotes")
            .filter(|all| !all.is_empty()),
        ..ServiceSettings::default()
    }
}

/// Reads the settings of a single instance. Returns `None` if they are all defaults.
pub(super) fn instance_settings<'t>(
    reader: &mut TomlReader<'t>,
    part: &TomlSection<'_, 't>,
) -> Option<InstanceSettings> {
    let own = InstanceSettings {
        parameters: parameters(reader, part),
        never_sync: reader.get_bool(part, "never_sync").unwrap_or_default(),
        clone_source: reader.get_bool(part, "clone_source").unwrap_or_default(),
    };
    (own != InstanceSettings::default()).then_some(own)
}

/// Reads a `parameters` table. Any name is accepted here, because PostgreSQL defines the names. A
/// value can be a string, a number or a boolean.
fn parameters<'t>(reader: &mut TomlReader<'t>, part: &TomlSection<'_, 't>) -> Parameters {
    let Some(table) = reader.get_table(part, "parameters") else { return Parameters::new() };
    let mut parameters = Parameters::new();
    for (key, value) in table {
        // Parameter names are case-insensitive, and PostgreSQL itself prints some in mixed case,
        // such as `TimeZone`.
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
                reader.record_wrong_type::<()>(field, other, "a string, a number, true or false");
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
    reader.get_string_array(part, "access", "a line of pg_hba.conf in quotes")
}
