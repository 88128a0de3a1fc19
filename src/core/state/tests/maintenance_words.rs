//! Parses the settings and maintenance commands of the test scripts, and formats maintenance state
//! for the scripts' output.

use std::fmt::Write as _;

use super::script::{Words, list};
use super::service;
use crate::command::{Expect, MaintenanceCommand, RoleCommand, ServiceSpecCommand, StateCommand};
use crate::id::{Revision, ServiceName};
use crate::role::{MaintenanceKind, RollingRestartTurn};
use crate::spec::{InstanceSettings, Parameters, ServiceSettings};
use crate::state::maintenance::Maintenance;

fn parameters(text: &str) -> Parameters {
    let pairs = list(text).into_iter().filter_map(|pair| pair.split_once(':'));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The command of a verb, if it is one of these.
pub(super) fn command(verb: &str, words: &mut Words<'_>) -> Option<StateCommand> {
    let number = |text: &str| Revision(text.parse().expect("a revision"));
    let command = match verb {
        "declare" => {
            let (name, instances) = (words.next(), list(words.next()));
            let mut settings = ServiceSettings {
                parameters: parameters(words.option("set")),
                ..ServiceSettings::default()
            };
            for instance in list(words.option("never_sync")) {
                let own = InstanceSettings { never_sync: true, ..InstanceSettings::default() };
                settings.instances.insert(instance.parse().unwrap(), own);
            }
            let mut spec = service(name, &instances, &[]);
            super::role_words::policy(&mut spec, words);
            let (spec, settings) = (Box::new(spec), Box::new(settings));
            StateCommand::Spec(ServiceSpecCommand::Put {
                spec,
                expect: Expect::Any,
                settings: Some(settings),
            })
        }
        "work" => {
            let kind = match words.next() {
                "restart" => MaintenanceKind::Restart { in_place: words.option("here") == "yes" },
                "reload" => MaintenanceKind::Reload,
                "reinit" => MaintenanceKind::Reinit { discard: false },
                other => panic!("no work {other}"),
            };
            StateCommand::Work(
                words.next().parse().unwrap(),
                MaintenanceCommand::Begin {
                    kind,
                    instances: list(words.option("on"))
                        .iter()
                        .map(|it| it.parse().unwrap())
                        .collect(),
                    reason: words.option("reason").into(),
                },
            )
        }
        "advance-work" => StateCommand::Work(
            words.next().parse().unwrap(),
            MaintenanceCommand::Advance {
                work: number(words.next()),
                done: list(words.option("done")).iter().map(|it| it.parse().unwrap()).collect(),
                turn: if words.option("turn") == "primary" {
                    RollingRestartTurn::Primary
                } else {
                    RollingRestartTurn::Standbys
                },
            },
        ),
        "end-work" => StateCommand::Work(
            words.next().parse().unwrap(),
            MaintenanceCommand::End {
                work: number(words.next()),
                reason: words.option("reason").into(),
            },
        ),
        "replace" => StateCommand::Role(
            words.next().parse().unwrap(),
            RoleCommand::ReplaceInstance {
                instance: words.next().parse().unwrap(),
                reason: words.option("reason").into(),
            },
        ),
        _ => return None,
    };
    Some(command)
}

/// A row for people.
pub(super) fn row(name: &ServiceName, row: Option<&Maintenance>) -> String {
    let Some(row) = row else { return format!("  upkeep {name} gone\n") };
    let set = row.settings.parameters.iter().map(|(key, value)| format!("{key} = {value}"));
    let mut out = format!("  upkeep {name} [{}]", set.collect::<Vec<_>>().join(", "));
    if let Some(work) = &row.work {
        let left: Vec<_> = work.remaining_instances().map(|name| name.as_str()).collect();
        let end = work.end.clone().unwrap_or_else(|| "open".into());
        let (kind, id, turn) = (work.kind.name(), work.id, work.turn);
        write!(out, " {kind} {id} left [{}] {turn:?} {end}", left.join(", ")).unwrap();
    }
    out + "\n"
}
