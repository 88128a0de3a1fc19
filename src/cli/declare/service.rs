//! One service's declaration.

use regent_core::id::{InstanceName, Locality, NameError, PartitionName, ServiceName};
use regent_core::spec::{
    Approvals, AwaitRouters, Check, CoordinatorLoss, Detection, Engine, InstanceSpec, LossBound,
    LoweredSync, Mode, OnRpo, OnViolation, Placement, Policy, ReadWeights, Scope, ServiceSpec,
    Settings, Survive, SyncScope, TooFewSync, TopologyKind, VerifyPolicy,
};
use regent_core::timing::Timing;
use regent_core::verify::Effort;
use toml::de::{DeTable, DeValue};

use super::reader::{Part, Reader};
use super::settings;
use crate::error::{CliError, Outcome};

/// A declaration to begin with; every key is in it.
pub const TEMPLATE: &str = include_str!("template.toml");

const TOP: [&str; 8] = [
    "name",
    "description",
    "engine",
    "topology",
    "instances",
    "partitions",
    "policy",
    "postgresql",
];
const INSTANCE: [&str; 7] =
    ["name", "locality", "address", "priority", "never_sync", "clone_source", "parameters"];
const LOCALITY: [&str; 3] = ["region", "zone", "host"];
const POLICY: [&str; 26] = [
    "mode",
    "ttl_ms",
    "sync_standbys",
    "min_sync_standbys",
    "on_too_few_sync",
    "on_lowered_sync",
    "on_coordinator_loss",
    "loss_bound",
    "max_failover_scope",
    "survive",
    "restart_grace_ms",
    "failover_cooldown_ms",
    "await_routers",
    "sync_scope",
    "hold_limit_ms",
    "rpo_ms",
    "on_rpo",
    "primary_regions",
    "data_regions",
    "tier",
    "approvals",
    "read_weights",
    "tags",
    "detection",
    "check",
    "verify",
];
const VERIFY: [&str; 4] = ["every_ms", "after_failover", "deep", "max_mib_s"];
const DETECTION: [&str; 3] = ["silent_host_ms", "stalled_disk_ms", "no_login_ms"];
const CHECK: [&str; 4] = ["user", "database", "query", "timeout_ms"];
const APPROVALS: [&str; 4] = ["needed", "approvers", "two_person", "expire_ms"];
const AWAIT_ROUTERS: [&str; 2] = ["percent", "within_ms"];
const LOSS_BOUND: [&str; 3] = ["max_bytes", "max_ms", "on_violation"];

/// Which ttl is long enough (C6) depends on the cluster's Raft profile, and only the cluster knows
/// it: here the ttl is judged by the fastest cluster there could be, so that nothing is refused
/// which a cluster would allow.
const FASTEST: Timing = Timing {
    heartbeat_ms: 1,
    election_min_ms: 3,
    election_max_ms: 4,
    commit_tick_ms: 1,
    round_ms: 1,
    dial_ms: 1,
};

/// What a file declares.
#[derive(Clone, Debug)]
pub struct Declaration {
    /// The service.
    pub spec: ServiceSpec,
    /// The settings of its PostgreSQL servers.
    pub settings: Settings,
}

/// Reads, checks and judges a declaration. `file` is its name for people.
///
/// # Errors
/// Every problem, each with line, field and fix.
pub fn parse(file: &str, text: &str) -> Outcome<Declaration> {
    let failed = || CliError::usage(format!("{file} declares no service that can be run"));
    let document = DeTable::parse(text)
        .map_err(|error| failed().because(error.to_string().trim_end().to_owned()))?;
    let mut reader = Reader::new(text);
    let declared = read(&mut reader, document.get_ref());
    match declared {
        Some(declared) if reader.is_clean() => {
            reader.problems(declared.spec.validate(&FASTEST));
            reader.problems(declared.settings.validate(&declared.spec));
            if reader.is_clean() {
                return Ok(declared);
            }
        }
        _ => {}
    }
    let error = reader.report(file).into_iter().fold(failed(), CliError::because);
    Err(error.hint("`regent services template` prints a declaration to begin with"))
}

/// `None` only together with a problem.
pub(super) fn read<'t>(reader: &mut Reader<'t>, table: &DeTable<'t>) -> Option<Declaration> {
    let top = reader.enter("", table, &TOP);
    let name = name(reader, &top, "name", ServiceName::parse, "orders");
    let policy = policy(reader, &top);
    let mut settings = settings::settings(reader, &top);
    let instances = instances(reader, &top, &mut settings);
    let partitions = partitions(reader, &top);
    let spec = ServiceSpec {
        description: reader.text(&top, "description").unwrap_or_default(),
        engine: reader.choice(&top, "engine", Engine::WORDS).unwrap_or(Engine::Postgres),
        topology: reader
            .choice(&top, "topology", TopologyKind::WORDS)
            .unwrap_or(TopologyKind::ActivePassive),
        instances,
        partitions,
        name: name?,
        policy: policy?,
    };
    Some(Declaration { spec, settings })
}

pub(super) fn name<'t, T>(
    reader: &mut Reader<'t>,
    part: &Part<'_, 't>,
    key: &str,
    parse: impl Fn(&str) -> Result<T, NameError>,
    example: &str,
) -> Option<T> {
    if part.table.get(key).is_none() {
        reader.problem(part.field(key), "it is missing", format!("write {key} = {example:?}"));
        return None;
    }
    let text = reader.text(part, key)?;
    match parse(&text) {
        Ok(name) => Some(name),
        Err(error) => {
            reader.problem(
                part.field(key),
                error.to_string(),
                format!("use a name like {example:?}"),
            );
            None
        }
    }
}

fn instances<'t>(
    reader: &mut Reader<'t>,
    top: &Part<'_, 't>,
    settings: &mut Settings,
) -> Vec<InstanceSpec> {
    let Some(list) = reader.list(top, "instances") else { return Vec::new() };
    let mut instances = Vec::new();
    for (at, item) in list.iter().enumerate() {
        let path = format!("instances[{at}]");
        reader.place(path.clone(), item.span().start);
        let DeValue::Table(table) = item.get_ref() else {
            reader.wrong_type::<()>(path, item.get_ref(), "a table, [[instances]]");
            continue;
        };
        let part = reader.enter(path, table, &INSTANCE);
        let name = name(reader, &part, "name", InstanceName::parse, "pg1");
        let locality = locality(reader, &part);
        let address = reader.text(&part, "address").unwrap_or_default();
        let priority = reader.small(&part, "priority").unwrap_or(DEFAULT_PRIORITY);
        let own = settings::of_instance(reader, &part);
        if let Some(name) = name {
            settings.instances.extend(own.map(|own| (name.clone(), own)));
            instances.push(InstanceSpec { name, locality, address, priority });
        }
    }
    instances
}

/// Priority of an instance that does not say one: any but 0, which is "never".
const DEFAULT_PRIORITY: u32 = 100;

fn locality<'t>(reader: &mut Reader<'t>, part: &Part<'_, 't>) -> Locality {
    let Some(table) = reader.table(part, "locality") else { return Locality::default() };
    let place = reader.enter(part.field("locality"), table, &LOCALITY);
    Locality {
        region: reader.text(&place, "region").unwrap_or_default(),
        zone: reader.text(&place, "zone").unwrap_or_default(),
        host: reader.text(&place, "host").unwrap_or_default(),
    }
}

fn partitions<'t>(reader: &mut Reader<'t>, top: &Part<'_, 't>) -> Vec<PartitionName> {
    let Some(list) = reader.list(top, "partitions") else { return Vec::new() };
    let mut partitions = Vec::new();
    for (at, item) in list.iter().enumerate() {
        let path = format!("partitions[{at}]");
        reader.place(path.clone(), item.span().start);
        match item.get_ref() {
            DeValue::String(text) => match PartitionName::parse(text) {
                Ok(name) => partitions.push(name),
                Err(error) => reader.problem(path, error.to_string(), "use a name like \"eu\""),
            },
            other => {
                reader.wrong_type::<()>(path, other, "a text in quotes");
            }
        }
    }
    partitions
}

fn policy<'t>(reader: &mut Reader<'t>, top: &Part<'_, 't>) -> Option<Policy> {
    if top.table.get("policy").is_none() {
        reader.problem("policy.mode", "it is missing", MODE_FIX);
        return None;
    }
    let table = reader.table(top, "policy")?;
    let part = reader.enter("policy", table, &POLICY);
    let mode = reader.choice(&part, "mode", Mode::WORDS);
    if part.table.get("mode").is_none() {
        reader.problem("policy.mode", "it is missing", MODE_FIX);
    }
    // With a mode that is not known the other keys are still read, for their problems.
    let defaults = Policy::default_for(mode.unwrap_or(Mode::Quorum));
    let loss_bound = loss_bound(reader, &part, defaults.loss_bound);
    let await_routers = await_routers(reader, &part, defaults.await_routers);
    let policy = Policy {
        mode: defaults.mode,
        ttl_ms: reader.number(&part, "ttl_ms").unwrap_or(defaults.ttl_ms),
        sync_standbys: reader.small(&part, "sync_standbys").unwrap_or(defaults.sync_standbys),
        min_sync_standbys: reader
            .small(&part, "min_sync_standbys")
            .unwrap_or(defaults.min_sync_standbys),
        on_too_few_sync: reader
            .choice(&part, "on_too_few_sync", TooFewSync::WORDS)
            .unwrap_or(defaults.on_too_few_sync),
        on_lowered_sync: reader
            .choice(&part, "on_lowered_sync", LoweredSync::WORDS)
            .unwrap_or(defaults.on_lowered_sync),
        on_coordinator_loss: reader
            .choice(&part, "on_coordinator_loss", CoordinatorLoss::WORDS)
            .unwrap_or(defaults.on_coordinator_loss),
        loss_bound,
        max_failover_scope: reader
            .choice(&part, "max_failover_scope", Scope::WORDS)
            .unwrap_or(defaults.max_failover_scope),
        survive: reader.choice(&part, "survive", Survive::WORDS).unwrap_or(defaults.survive),
        restart_grace_ms: reader
            .number(&part, "restart_grace_ms")
            .unwrap_or(defaults.restart_grace_ms),
        failover_cooldown_ms: reader
            .number(&part, "failover_cooldown_ms")
            .unwrap_or(defaults.failover_cooldown_ms),
        await_routers,
        placement: placement(reader, &part, defaults.placement),
        approvals: approvals(reader, &part, defaults.approvals),
        read_weights: read_weights(reader, &part),
        tags: reader.texts(&part, "tags", "a word in quotes").unwrap_or_default(),
        detection: detection(reader, &part, defaults.detection),
        check: check(reader, &part),
        verify: verify(reader, &part),
    };
    mode.map(|_| policy)
}

fn placement<'t>(reader: &mut Reader<'t>, part: &Part<'_, 't>, usual: Placement) -> Placement {
    let region = "the name of a region in quotes";
    Placement {
        sync_scope: reader.choice(part, "sync_scope", SyncScope::WORDS).unwrap_or(usual.sync_scope),
        hold_limit_ms: reader.number(part, "hold_limit_ms").unwrap_or(usual.hold_limit_ms),
        rpo_ms: reader.number(part, "rpo_ms").unwrap_or(usual.rpo_ms),
        on_rpo: reader.choice(part, "on_rpo", OnRpo::WORDS).unwrap_or(usual.on_rpo),
        primary_regions: reader.texts(part, "primary_regions", region).unwrap_or_default(),
        data_regions: reader.texts(part, "data_regions", region).unwrap_or_default(),
        tier: reader.small(part, "tier").unwrap_or(usual.tier),
    }
}

fn approvals<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>, usual: Approvals) -> Approvals {
    let Some(table) = reader.table(policy, "approvals") else { return usual };
    let part = reader.enter("policy.approvals", table, &APPROVALS);
    Approvals {
        needed: reader.small(&part, "needed").unwrap_or(usual.needed),
        approvers: reader
            .texts(&part, "approvers", "the name of a person in quotes")
            .unwrap_or_default(),
        two_person: reader.flag(&part, "two_person").unwrap_or(usual.two_person),
        expire_ms: reader.number(&part, "expire_ms").unwrap_or(usual.expire_ms),
    }
}

fn detection<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>, usual: Detection) -> Detection {
    let Some(table) = reader.table(policy, "detection") else { return usual };
    let part = reader.enter("policy.detection", table, &DETECTION);
    Detection {
        silent_host_ms: reader.number(&part, "silent_host_ms").unwrap_or(usual.silent_host_ms),
        stalled_disk_ms: reader.number(&part, "stalled_disk_ms").unwrap_or(usual.stalled_disk_ms),
        no_login_ms: reader.number(&part, "no_login_ms").unwrap_or(usual.no_login_ms),
    }
}

fn check<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>) -> Option<Box<Check>> {
    let table = reader.table(policy, "check")?;
    let part = reader.enter("policy.check", table, &CHECK);
    Some(Box::new(Check {
        user: reader.text(&part, "user").unwrap_or_default(),
        database: reader.text(&part, "database").unwrap_or_default(),
        query: reader.text(&part, "query").unwrap_or_default(),
        timeout_ms: reader.number(&part, "timeout_ms").unwrap_or(Check::USUAL_TIMEOUT_MS),
    }))
}

fn verify<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>) -> Option<VerifyPolicy> {
    let table = reader.table(policy, "verify")?;
    let part = reader.enter("policy.verify", table, &VERIFY);
    Some(VerifyPolicy {
        every_ms: reader.number(&part, "every_ms").unwrap_or(0),
        after_failover: reader.flag(&part, "after_failover").unwrap_or(false),
        effort: Effort {
            is_deep: reader.flag(&part, "deep").unwrap_or(false),
            max_mib_s: reader.small(&part, "max_mib_s").unwrap_or(VerifyPolicy::USUAL_MIB_S),
        },
    })
}

fn read_weights<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>) -> ReadWeights {
    let mut weights = ReadWeights::default();
    let Some(table) = reader.table(policy, "read_weights") else { return weights };
    let part = Part { path: "policy.read_weights".to_owned(), table };
    for key in table.keys() {
        let name: &str = key.get_ref();
        reader.place(part.field(name), key.span().start);
        match InstanceName::parse(name) {
            Ok(instance) => {
                weights.0.extend(reader.small(&part, name).map(|weight| (instance, weight)))
            }
            Err(error) => reader.problem(part.field(name), error.to_string(), "name an instance"),
        }
    }
    weights
}

const MODE_FIX: &str =
    "write [policy] mode = \"quorum\" (synchronous replication) or \"lease\" (asynchronous)";

fn loss_bound<'t>(reader: &mut Reader<'t>, policy: &Part<'_, 't>, default: LossBound) -> LossBound {
    let Some(table) = reader.table(policy, "loss_bound") else { return default };
    let part = reader.enter("policy.loss_bound", table, &LOSS_BOUND);
    LossBound {
        max_bytes: reader.number(&part, "max_bytes").unwrap_or(default.max_bytes),
        max_ms: reader.number(&part, "max_ms").unwrap_or(default.max_ms),
        on_violation: reader
            .choice(&part, "on_violation", OnViolation::WORDS)
            .unwrap_or(default.on_violation),
    }
}

fn await_routers<'t>(
    reader: &mut Reader<'t>,
    policy: &Part<'_, 't>,
    default: AwaitRouters,
) -> AwaitRouters {
    let Some(table) = reader.table(policy, "await_routers") else { return default };
    let part = reader.enter("policy.await_routers", table, &AWAIT_ROUTERS);
    AwaitRouters {
        percent: reader.small(&part, "percent").unwrap_or(default.percent),
        within_ms: reader.number(&part, "within_ms").unwrap_or(default.within_ms),
    }
}

#[cfg(test)]
mod tests {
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
        let defaults = Policy { survive: Survive::Zone, ..Policy::default_for(Mode::Quorum) };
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
        assert!(got.contains("orders.toml:3: policy.ttl_ms: -1 cannot be"), "{got}");
        assert!(got.contains("name: it is missing; write name = \"orders\""), "{got}");
    }

    #[test]
    fn a_check_and_times_of_detection_are_read_and_judged() {
        let check = "[policy.check]\nuser = 'app'\ndatabase = 'shop'\nquery = 'SELECT true'\n";
        let text = format!("{}{check}", TEMPLATE.replace("host_ms = 600", "host_ms = 3000"));
        let policy = parse("orders.toml", &text).expect("good").spec.policy;
        assert_eq!((policy.detection.silent_host_ms, policy.level()), (3_000, 17));
        assert_eq!(policy.check.expect("declared").timeout_ms, 5_000);
        for (from, to, want) in [
            ("host_ms = 3000", "host_ms = 3001", "use 600 to 3000; for more, raise ttl_ms"),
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
