//! Parses the plan of a failover drill from a TOML file.

use regent_core::time::WallMs;
use regent_rpc::convert::drills::{DRILL_STEP_ACTIONS, plan_from_proto};
use regent_rpc::pb::v1;
use toml::de::{DeTable, DeValue};

use super::reader::{TomlReader, TomlSection};
use crate::error::{CliError, CliResult};
use crate::instant;

/// The example plan that `regent drill template` prints.
pub const TEMPLATE: &str = include_str!("drill.toml");

/// Parses and validates a drill plan. `file` is the file name to show in error messages.
///
/// # Errors
/// Lists the problems, each with its line, field and suggested fix.
pub fn parse(file: &str, text: &str) -> CliResult<v1::DrillPlan> {
    let failed = || CliError::usage(format!("{file} is not a valid drill plan"));
    let document = DeTable::parse(text)
        .map_err(|error| failed().with_cause_text(error.to_string().trim_end()))?;
    let mut reader = TomlReader::new(text);
    let plan = read(&mut reader, document.get_ref());
    if reader.has_no_problems() {
        let Err(invalid) = plan_from_proto(&plan, WallMs(instant::now_ms())) else {
            return Ok(plan);
        };
        reader.add_problem(invalid.field, invalid.problem, invalid.fix);
    }
    let error = reader.format_problems(file).into_iter().fold(failed(), CliError::with_cause_text);
    Err(error.hint("`regent drill template` prints an example plan"))
}

fn read<'t>(reader: &mut TomlReader<'t>, table: &DeTable<'t>) -> v1::DrillPlan {
    let top =
        reader.enter_table("", table, &["name", "service", "window", "targets", "guards", "steps"]);
    let mut part = |key, keys: &[&'static str]| {
        reader.get_table(&top, key).map(|table| reader.enter_table(key, table, keys))
    };
    let window = part("window", &["days", "from", "to", "zone"]);
    let targets = part("targets", &["rto_ms", "rpo_ms"]);
    let guards = part("guards", &["lag_ms", "probe_errors_percent", "probe_gap_ms"]);
    let steps = reader.get_array(&top, "steps").into_iter().flatten().enumerate();
    v1::DrillPlan {
        name: reader.get_string(&top, "name").unwrap_or_default(),
        service: reader.get_string(&top, "service").unwrap_or_default(),
        window: window.map(|it| v1::Weekly {
            days: reader.get_string_array(&it, "days", "a day in quotes").unwrap_or_default(),
            from: reader.get_string(&it, "from").unwrap_or_default(),
            to: reader.get_string(&it, "to").unwrap_or_default(),
            time_zone: reader.get_string(&it, "zone").unwrap_or_default(),
        }),
        targets: targets.map(|it| v1::RecoveryTargets {
            rto_ms: reader.get_unsigned(&it, "rto_ms"),
            rpo_ms: reader.get_unsigned(&it, "rpo_ms"),
        }),
        guards: guards.map(|it| v1::DrillGuards {
            lag_ms: reader.get_unsigned(&it, "lag_ms"),
            probe_errors_percent: reader.get_unsigned(&it, "probe_errors_percent"),
            probe_gap_ms: reader.get_unsigned(&it, "probe_gap_ms"),
        }),
        steps: steps
            .filter_map(|(at, item)| {
                let path = format!("steps[{at}]");
                reader.record_position(&path, item.span().start);
                match item.get_ref() {
                    DeValue::Table(table) => step(reader, TomlSection { path, table }),
                    other => {
                        reader.record_wrong_type(path, other, "a table such as { do = \"home\" }")
                    }
                }
            })
            .collect(),
    }
}

/// Parses one step, and rejects keys that belong to another kind of step. Otherwise a `kill` step
/// that specifies its target with `to` could kill the primary.
fn step<'t>(reader: &mut TomlReader<'t>, part: TomlSection<'_, 't>) -> Option<v1::DrillStep> {
    let action = reader.get_string(&part, "do").unwrap_or_default();
    let keys: &[&str] = match action.as_str() {
        "switchover" => &["do", "to", "to_region", "unprotected"],
        "stay" => &["do", "seconds"],
        "home" => &["do"],
        "restore" => &["do", "recipe"],
        "kill" => &["do", "instance"],
        "cut" | "cut_replication" => &["do", "instance", "seconds"],
        "lose_zone" | "lose_region" => &["do", "answer_seconds", "unprotected"],
        other => {
            reader.add_problem(
                part.field_path("do"),
                format!("there is no step {other:?}"),
                format!("use one of {}", DRILL_STEP_ACTIONS.join(", ")),
            );
            return None;
        }
    };
    let part = reader.enter_table(part.path, part.table, keys);
    Some(v1::DrillStep {
        action,
        instance: reader
            .get_string(&part, "to")
            .or_else(|| reader.get_string(&part, "instance"))
            .unwrap_or_default(),
        to_region: reader.get_string(&part, "to_region").unwrap_or_default(),
        recipe: reader.get_string(&part, "recipe").unwrap_or_default(),
        seconds: reader.get_u32(&part, "seconds").unwrap_or(0),
        answer_seconds: reader.get_u32(&part, "answer_seconds").unwrap_or(0),
        unprotected: reader.get_bool(&part, "unprotected").unwrap_or(false),
    })
}

#[cfg(test)]
mod tests {
    use regent_core::drill::DrillAbortMetrics;
    use regent_rpc::convert::drills::safety_limits_from_proto;

    use super::*;

    #[test]
    fn the_template_runs_with_all_its_steps_and_names_the_usual_guards() {
        let plan = parse("f", &TEMPLATE.replace("# {", "{")).expect("it is valid");
        assert_eq!(
            (plan.steps.len(), safety_limits_from_proto(plan.guards)),
            (DRILL_STEP_ACTIONS.len() - 1, DrillAbortMetrics::DEFAULT)
        );
    }

    #[test]
    fn a_bad_plan_names_its_line_and_field() {
        for (right, wrong, said) in [
            ("\"stay\"", "\"sleep\"", "f:11: steps[1].do: there is no step \"sleep\""),
            (", seconds = 300", "", "f:11: steps[1].seconds: it is missing"),
            ("\"home\"", "\"kill\", to = \"pg2\"", "f:12: steps[2].to: there is no such key"),
            (
                "\"stay\"",
                "\"cut\"",
                "f:11: steps[1].seconds: the duration of the network partition is",
            ),
            ("05:00", "03:00", "f:6: window: the window would never open"),
            ("[\"sat\"]", "[]", "f:6: window: the window would never open"),
            ("05:00", "25:00", "f:6: window.to"),
            ("Berlin", "Bonn", "f:6: window.zone: there is no time zone"),
        ] {
            let error = parse("f", &TEMPLATE.replace(right, wrong)).expect_err(wrong);
            assert!(error.causes[0].starts_with(said), "{error}");
        }
    }
}
