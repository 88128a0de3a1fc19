//! Parses the declaration of an active-active pair, which is recognized by its `sites` key. A site
//! is one half of the pair.

use regent_core::id::{PartitionName, ServiceName};
use regent_core::spec::{PairSpec, PartitionSpec, TopologyKind};
use toml::de::{DeTable, DeValue};

use super::reader::{TomlReader, TomlSection};
use super::service::required_name;
use crate::error::{CliError, CliResult};

const TOP_LEVEL_KEYS: [&str; 11] = [
    "name",
    "description",
    "topology",
    "sites",
    "database",
    "column",
    "shared",
    "local",
    "partitions",
    "drain_ms",
    "routers_ms",
];

/// Parses and validates the declaration of a pair. Returns `None` if `text` is not TOML with a
/// `sites` key. `file` is the file name to show in error messages.
///
/// # Errors
/// Lists every problem, each with its line, field and suggested fix.
pub fn parse(file: &str, text: &str) -> CliResult<Option<PairSpec>> {
    let document = DeTable::parse(text).ok().filter(|it| it.get_ref().get("sites").is_some());
    let Some(document) = document else { return Ok(None) };
    let mut reader = TomlReader::new(text);
    if let Some(spec) = read(&mut reader, document.get_ref()).filter(|_| reader.has_no_problems()) {
        reader.add_problems(spec.validate());
        if reader.has_no_problems() {
            return Ok(Some(spec));
        }
    }
    let failed = CliError::usage(format!("{file} is not a valid declaration of a pair of sites"));
    Err(reader
        .format_problems(file)
        .into_iter()
        .fold(failed, CliError::with_cause_text)
        .hint("docs/two-sites.md has an example"))
}

/// Reads a pair from the top-level table. Returns `None` only after recording a problem in
/// `reader`.
fn read<'t>(reader: &mut TomlReader<'t>, table: &DeTable<'t>) -> Option<PairSpec> {
    let top = reader.enter_table("", table, &TOP_LEVEL_KEYS);
    let pair = required_name(reader, &top, "name", ServiceName::parse, "shop");
    if reader.get_choice(&top, "topology", TopologyKind::WORDS) != Some(TopologyKind::ActiveActive)
    {
        reader.add_problem(
            "topology",
            "a declaration with `sites` must have the topology active-active",
            "write topology = \"active-active\"",
        );
    }
    let sites = reader.get_string_array(&top, "sites", "the name of a service").unwrap_or_default();
    let sites = sites.iter().map(|site| site.parse().ok()).collect::<Option<Vec<_>>>();
    let sites = sites.and_then(|all| all.try_into().ok());
    if sites.is_none() {
        reader.add_problem(
            "sites",
            "the list must contain exactly two valid service names",
            "write sites = [\"shop-eu\", \"shop-us\"]",
        );
    }
    Some(PairSpec {
        description: reader.get_string(&top, "description").unwrap_or_default(),
        database: reader.get_string(&top, "database").unwrap_or_default(),
        column: reader.get_string(&top, "column").unwrap_or_else(|| "part".to_owned()),
        shared: reader.get_string_array(&top, "shared", "the name of a table").unwrap_or_default(),
        local: reader.get_string_array(&top, "local", "the name of a table").unwrap_or_default(),
        partitions: partitions(reader, &top),
        drain_ms: reader.get_unsigned(&top, "drain_ms").unwrap_or(PairSpec::DEFAULT_DRAIN_MS),
        routers_ms: reader.get_unsigned(&top, "routers_ms").unwrap_or(0),
        name: pair?,
        sites: sites?,
    })
}

fn partitions<'t>(reader: &mut TomlReader<'t>, top: &TomlSection<'_, 't>) -> Vec<PartitionSpec> {
    let mut all = Vec::new();
    for (at, item) in reader.get_array(top, "partitions").into_iter().flatten().enumerate() {
        let path = format!("partitions[{at}]");
        reader.record_position(path.clone(), item.span().start);
        let DeValue::Table(table) = item.get_ref() else {
            reader.record_wrong_type::<()>(
                path,
                item.get_ref(),
                "{ name = \"emea\", value = 1, home = \"shop-eu\" }",
            );
            continue;
        };
        let part = reader.enter_table(path, table, &["name", "value", "home"]);
        let (partition, value) = (
            required_name(reader, &part, "name", PartitionName::parse, "emea"),
            reader.get_u32(&part, "value"),
        );
        let home = required_name(reader, &part, "home", ServiceName::parse, "shop-eu");
        if table.get("value").is_none() {
            reader.add_problem(
                part.field_path("value"),
                "it is missing",
                "write the value that this partition's rows have in the partitioning column",
            );
        }
        if let (Some(name), Some(value), Some(home)) = (partition, value, home) {
            all.push(PartitionSpec { name, value, home });
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::parse;

    const GOOD: &str = r#"name = "shop"
topology = "active-active"
sites = ["eu", "us"]
database = "app"
partitions = [
  { name = "emea", value = 1, home = "eu" },
  { name = "amer", value = 2, home = "us" },
]
"#;

    #[test]
    fn each_problem_of_a_pair_names_its_line() {
        assert!(parse("f", GOOD).is_ok_and(|spec| spec.is_some_and(|it| it.column == "part")));
        assert_eq!(parse("f", "name = \"orders\""), Ok(None));
        for (from, to, said) in [
            ("value = 2", "value = 1", "f:7: partitions[1].value: another partition already has"),
            ("home = \"us\"", "home = \"ap\"", "f:7: partitions[1].home: ap is not a site"),
            ("value = 1, ", "", "f:6: partitions[0].value: it is missing"),
            ("\"eu\", \"us\"]", "\"eu\"]", "f:3: sites: the list must contain"),
            ("\"app\"", "\"postgres\"", "f:4: database: Regent keeps"),
            ("database", "shared = [\"currencies\"]\ndatabase", "f:4: shared: no partition"),
            ("active-active", "active-passive", "f:2: topology"),
        ] {
            let causes = parse("f", &GOOD.replace(from, to)).expect_err(said).causes;
            assert!(causes.iter().any(|it| it.starts_with(said)), "{said}: {causes:?}");
        }
    }
}
