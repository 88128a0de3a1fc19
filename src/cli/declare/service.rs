//! Parses and validates the TOML declaration of one service.

use regent_core::id::{InstanceName, Locality, NameError, PartitionName, ServiceName};
use regent_core::spec::{
    DeclarationValue, EngineKind, InstanceSpec, POLICY_KEYS, Policy, PolicyKeyType, ReadWeights,
    ReplicationMode, ServiceSettings, ServiceSpec, TopologyKind,
};
use regent_core::timing::RaftTimingProfile;
use toml::de::{DeTable, DeValue};

use super::reader::{TomlReader, TomlSection};
use super::settings;
use crate::error::{CliError, CliResult};

/// An example declaration that contains every key. `make fix` generates its policy section from
/// [`POLICY_KEYS`].
pub const TEMPLATE: &str = include_str!("template.toml");

const TOP_LEVEL_KEYS: [&str; 8] = [
    "name",
    "description",
    "engine",
    "topology",
    "instances",
    "partitions",
    "policy",
    "postgresql",
];
const INSTANCE_KEYS: [&str; 7] =
    ["name", "locality", "address", "priority", "never_sync", "clone_source", "parameters"];
const LOCALITY_KEYS: [&str; 3] = ["region", "zone", "host"];
/// Order in which error hints list the keys of `[policy]`. Any other keys come last.
const HINT_ORDER: &str = "mode ttl_ms sync_standbys min_sync_standbys on_too_few_sync on_lowered_sync \
    on_coordinator_loss loss_bound max_failover_scope survive restart_grace_ms failover_cooldown_ms \
    await_routers sync_scope hold_limit_ms rpo_ms on_rpo primary_regions data_regions tier approvals \
    read_weights tags detection check verify";

/// Timing of the fastest possible cluster, used to check the TTL against the lease timing budget
/// rule (C6). Only the cluster knows its real Raft timing, so the CLI uses these values to avoid
/// rejecting a TTL that the cluster would accept.
const FASTEST_TIMING: RaftTimingProfile = RaftTimingProfile {
    heartbeat_ms: 1,
    election_min_ms: 3,
    election_max_ms: 4,
    commit_tick_ms: 1,
    round_ms: 1,
    dial_ms: 1,
};

/// The content of a service declaration file.
#[derive(Clone, Debug)]
pub struct Declaration {
    pub spec: ServiceSpec,
    /// Settings of the service's PostgreSQL servers.
    pub settings: ServiceSettings,
}

/// Parses and validates a service declaration. `file` is the file name to show in error messages.
///
/// # Errors
/// Lists every problem, each with its line, field and suggested fix.
pub fn parse(file: &str, text: &str) -> CliResult<Declaration> {
    let failed = || CliError::usage(format!("{file} is not a valid service declaration"));
    let document = DeTable::parse(text)
        .map_err(|error| failed().with_cause_text(error.to_string().trim_end().to_owned()))?;
    let mut reader = TomlReader::new(text);
    let declared = read(&mut reader, document.get_ref());
    match declared {
        Some(declared) if reader.has_no_problems() => {
            reader.add_problems(declared.spec.validate(&FASTEST_TIMING));
            reader.add_problems(declared.settings.validate(&declared.spec));
            if reader.has_no_problems() {
                return Ok(declared);
            }
        }
        _ => {}
    }
    let error = reader.format_problems(file).into_iter().fold(failed(), CliError::with_cause_text);
    Err(error.hint("`regent services template` prints an example declaration"))
}

/// Reads a declaration from the top-level table. Returns `None` only after recording a problem in
/// `reader`.
pub(super) fn read<'t>(reader: &mut TomlReader<'t>, table: &DeTable<'t>) -> Option<Declaration> {
    let top = reader.enter_table("", table, &TOP_LEVEL_KEYS);
    let name = required_name(reader, &top, "name", ServiceName::parse, "orders");
    let policy = policy(reader, &top);
    let mut settings = settings::settings(reader, &top);
    let instances = instances(reader, &top, &mut settings);
    let partitions = partitions(reader, &top);
    let spec = ServiceSpec {
        description: reader.get_string(&top, "description").unwrap_or_default(),
        engine: reader
            .get_choice(&top, "engine", EngineKind::WORDS)
            .unwrap_or(EngineKind::Postgres),
        topology: reader
            .get_choice(&top, "topology", TopologyKind::WORDS)
            .unwrap_or(TopologyKind::ActivePassive),
        instances,
        partitions,
        name: name?,
        policy: policy?,
    };
    Some(Declaration { spec, settings })
}

pub(super) fn required_name<'t, T>(
    reader: &mut TomlReader<'t>,
    part: &TomlSection<'_, 't>,
    key: &str,
    parse: impl Fn(&str) -> Result<T, NameError>,
    example: &str,
) -> Option<T> {
    if part.table.get(key).is_none() {
        reader.add_problem(
            part.field_path(key),
            "it is missing",
            format!("write {key} = {example:?}"),
        );
        return None;
    }
    let text = reader.get_string(part, key)?;
    match parse(&text) {
        Ok(name) => Some(name),
        Err(error) => {
            reader.add_problem(
                part.field_path(key),
                error.to_string(),
                format!("use a name like {example:?}"),
            );
            None
        }
    }
}

fn instances<'t>(
    reader: &mut TomlReader<'t>,
    top: &TomlSection<'_, 't>,
    settings: &mut ServiceSettings,
) -> Vec<InstanceSpec> {
    let Some(list) = reader.get_array(top, "instances") else { return Vec::new() };
    let mut instances = Vec::new();
    for (at, item) in list.iter().enumerate() {
        let path = format!("instances[{at}]");
        reader.record_position(path.clone(), item.span().start);
        let DeValue::Table(table) = item.get_ref() else {
            reader.record_wrong_type::<()>(path, item.get_ref(), "a table, [[instances]]");
            continue;
        };
        let part = reader.enter_table(path, table, &INSTANCE_KEYS);
        let name = required_name(reader, &part, "name", InstanceName::parse, "pg1");
        let locality = locality(reader, &part);
        let address = reader.get_string(&part, "address").unwrap_or_default();
        let priority = reader.get_u32(&part, "priority").unwrap_or(DEFAULT_PRIORITY);
        let own = settings::instance_settings(reader, &part);
        if let Some(name) = name {
            settings.instances.extend(own.map(|own| (name.clone(), own)));
            instances.push(InstanceSpec { name, locality, address, priority });
        }
    }
    instances
}

/// Failover priority of an instance that declares none. The value is arbitrary, except that 0 would
/// mean "never promote".
const DEFAULT_PRIORITY: u32 = 100;

fn locality<'t>(reader: &mut TomlReader<'t>, part: &TomlSection<'_, 't>) -> Locality {
    let Some(table) = reader.get_table(part, "locality") else { return Locality::default() };
    let place = reader.enter_table(part.field_path("locality"), table, &LOCALITY_KEYS);
    Locality {
        region: reader.get_string(&place, "region").unwrap_or_default(),
        zone: reader.get_string(&place, "zone").unwrap_or_default(),
        host: reader.get_string(&place, "host").unwrap_or_default(),
    }
}

fn partitions<'t>(reader: &mut TomlReader<'t>, top: &TomlSection<'_, 't>) -> Vec<PartitionName> {
    let Some(list) = reader.get_array(top, "partitions") else { return Vec::new() };
    let mut partitions = Vec::new();
    for (at, item) in list.iter().enumerate() {
        let path = format!("partitions[{at}]");
        reader.record_position(path.clone(), item.span().start);
        match item.get_ref() {
            DeValue::String(text) => match PartitionName::parse(text) {
                Ok(name) => partitions.push(name),
                Err(error) => reader.add_problem(path, error.to_string(), "use a name like \"eu\""),
            },
            other => {
                reader.record_wrong_type::<()>(path, other, "a string in quotes");
            }
        }
    }
    partitions
}

fn policy<'t>(reader: &mut TomlReader<'t>, top: &TomlSection<'_, 't>) -> Option<Policy> {
    if top.table.get("policy").is_none() {
        reader.add_problem("policy.mode", "it is missing", MISSING_MODE_HINT);
        return None;
    }
    let table = reader.get_table(top, "policy")?;
    let mut names = policy_keys_in("");
    names.sort_by_key(|name| HINT_ORDER.split(' ').take_while(|it| it != name).count());
    let part = reader.enter_table("policy", table, &names);
    let mode = reader.get_choice(&part, "mode", ReplicationMode::WORDS);
    if part.table.get("mode").is_none() {
        reader.add_problem("policy.mode", "it is missing", MISSING_MODE_HINT);
    }
    // Read the other keys even if the mode is invalid, so that their problems are reported too.
    let mut policy = Policy::default_for(mode.unwrap_or(ReplicationMode::Quorum));
    policy_table(reader, &part, "", &mut policy);
    mode.map(|_| policy)
}

fn policy_keys_in(table: &str) -> Vec<&'static str> {
    POLICY_KEYS.iter().map(|key| key.path()).filter(|it| it.0 == table).map(|it| it.1).collect()
}

/// Reads the keys of `[policy]` if `table` is empty, and otherwise the keys of the subtable with
/// that name.
fn policy_table<'t>(
    reader: &mut TomlReader<'t>,
    part: &TomlSection<'_, 't>,
    table: &str,
    policy: &mut Policy,
) {
    for key in POLICY_KEYS.iter().filter(|key| key.path().0 == table && key.name != "mode") {
        let name = key.path().1;
        let value = match key.kind {
            PolicyKeyType::Number(_) => {
                reader.get_unsigned(part, name).map(DeclarationValue::Number)
            }
            PolicyKeyType::Small(_) => {
                reader.get_u32(part, name).map(|it| DeclarationValue::Number(it.into()))
            }
            PolicyKeyType::Flag(_) => reader.get_bool(part, name).map(DeclarationValue::Flag),
            PolicyKeyType::Text(_) => reader.get_string(part, name).map(DeclarationValue::Text),
            PolicyKeyType::Word(_) => {
                reader.get_choice(part, name, key.allowed_values()).map(DeclarationValue::Text)
            }
            PolicyKeyType::List(_, item) => {
                reader.get_string_array(part, name, item).map(DeclarationValue::List)
            }
            PolicyKeyType::Weights => {
                policy.read_weights = read_weights(reader, part);
                continue;
            }
            PolicyKeyType::Table | PolicyKeyType::Optional(..) => {
                let Some(inner) = reader.get_table(part, name) else { continue };
                if let PolicyKeyType::Optional(_, add) = key.kind {
                    add(policy);
                }
                let inner = reader.enter_table(part.field_path(name), inner, &policy_keys_in(name));
                policy_table(reader, &inner, name, policy);
                continue;
            }
        };
        // The result can be ignored, because each value was read as the type that its key requires.
        _ = value.and_then(|value| key.set_in_policy(policy, value));
    }
}

fn read_weights<'t>(reader: &mut TomlReader<'t>, policy: &TomlSection<'_, 't>) -> ReadWeights {
    let mut weights = ReadWeights::default();
    let Some(table) = reader.get_table(policy, "read_weights") else { return weights };
    let part = TomlSection { path: "policy.read_weights".to_owned(), table };
    for key in table.keys() {
        let name: &str = key.get_ref();
        reader.record_position(part.field_path(name), key.span().start);
        match InstanceName::parse(name) {
            Ok(instance) => {
                weights.0.extend(reader.get_u32(&part, name).map(|weight| (instance, weight)))
            }
            Err(error) => reader.add_problem(
                part.field_path(name),
                error.to_string(),
                "use the name of an instance",
            ),
        }
    }
    weights
}

const MISSING_MODE_HINT: &str =
    "write [policy] mode = \"quorum\" (synchronous replication) or \"lease\" (asynchronous)";

#[cfg(test)]
mod tests {
    use regent_core::spec::SurvivalTarget;

    use super::*;

    fn problems(text: &str) -> String {
        let error = parse("orders.toml", text).expect_err("it is wrong");
        assert_eq!(error.kind.exit_code(), 2);
        error.to_string()
    }

    #[test]
    fn the_template_is_a_good_declaration() {
        let Declaration { spec, settings } = parse("template.toml", TEMPLATE).expect("good");
        assert!(settings.parameters.contains_key("work_mem") && settings.access.is_some());
        assert_eq!(spec.name.as_str(), "orders");
        assert_eq!(spec.instances.len(), 3);
        let mut defaults = Policy {
            survive: SurvivalTarget::Zone,
            ..Policy::default_for(ReplicationMode::Quorum)
        };
        defaults.approvals.explicit_fence_waiver = Some(true);
        assert_eq!(spec.policy, defaults, "the template says that it shows the defaults");
    }

    #[test]
    fn a_parameter_keeps_its_number_in_each_radix_and_its_name_in_each_case() {
        let with = |lines: &str| {
            TEMPLATE
                .replace("[postgresql.parameters]", &format!("[postgresql.parameters]\n{lines}"))
        };
        let text = with("log_file_mode = 0o400\nport_count = 0x1_00\nTimeZone = \"UTC\"");
        let found = parse("orders.toml", &text).expect("good").settings.parameters;
        let values = ["log_file_mode", "port_count", "timezone"].map(|name| found[name].as_str());
        assert_eq!(values, ["256", "256", "UTC"]);
        assert!(problems(&with("TimeZone = \"UTC\"\ntimezone = \"CET\"")).contains("twice"));
    }

    #[test]
    fn an_unknown_key_names_its_line_and_the_nearest_key() {
        let text = TEMPLATE.replace("ttl_ms", "ttl_sm");
        let line = 1 + text.lines().position(|line| line.starts_with("ttl_sm")).expect("there");
        let got = problems(&text);
        let want = format!(
            "orders.toml:{line}: policy.ttl_sm: there is no such key; did you mean \"ttl_ms\"?"
        );
        assert!(got.contains(&want), "{got}");
    }

    #[test]
    fn every_problem_comes_at_once() {
        let text = TEMPLATE
            .replace("mode = \"quorum\"", "mode = \"quorom\"")
            .replace("priority = 100", "priority = \"high\"")
            .replace("name = \"pg2\"", "name = \"pg 2\"");
        let got = problems(&text);
        for want in ["did you mean \"quorum\"?", "priority: it is a string", "instances[1].name"] {
            assert!(got.contains(want), "{want} is missing in {got}");
        }
    }

    #[test]
    fn a_negative_number_and_a_missing_name_are_named() {
        let got = problems("[policy]\nmode = \"lease\"\nttl_ms = -1\n");
        assert!(got.contains("orders.toml:3: policy.ttl_ms: -1 is out of range"), "{got}");
        assert!(got.contains("name: it is missing; write name = \"orders\""), "{got}");
    }

    #[test]
    fn a_check_and_times_of_detection_are_read_and_judged() {
        let check = "[policy.check]\nuser = 'app'\ndatabase = 'shop'\nquery = 'SELECT true'\n";
        let template = TEMPLATE.replace("fence_waiver = true", "fence_waiver = false");
        let text = format!("{}{check}", template.replace("host_ms = 600", "host_ms = 3000"));
        let policy = parse("orders.toml", &text).expect("good").spec.policy;
        assert_eq!((policy.detection.silent_host_ms, policy.required_feature_level()), (3_000, 17));
        assert_eq!(policy.check.expect("declared").timeout_ms, 5_000);
        for (from, to, want) in [
            ("host_ms = 3000", "host_ms = 3001", "600 to 3000; for a higher value, raise ttl_ms"),
            ("no_login_ms = 10000", "no_login_ms = 0", "policy.detection.no_login_ms"),
            ("'app'", "'regent_agent'", "reserved for Regent's own roles"),
            ("query = 'SELECT true'", "", "policy.check.query: it is missing"),
        ] {
            let got = problems(&text.replace(from, to));
            assert!(got.contains(want), "{got}");
        }
    }

    #[test]
    fn what_is_no_toml_is_shown_with_its_place() {
        let got = problems("name = \n");
        assert!(got.contains("line 1"), "{got}");
    }

    #[test]
    fn what_the_core_refuses_is_shown_with_the_line_of_the_field() {
        let got = problems(&TEMPLATE.replace("name = \"pg2\"", "name = \"pg1\""));
        assert!(got.contains("orders.toml:") && got.contains("instances[1]"), "{got}");
    }
}
