//! Checks that every command in the CLI reference is either exercised by the lifecycle test
//! `jepsen/run life` or has a stated reason why not.

use std::collections::BTreeSet;
use std::fs;

const REASONS: &str = "jepsen/life/without-step.txt";
/// Commands that do something themselves, beside their subcommands.
const GROUPS_THAT_RUN: [&str; 2] = ["agent", "routes"];

/// The commands of `docs/cli.md` that can be run.
fn commands(reference: &str) -> Vec<&str> {
    let headings = reference.lines().filter(|line| line.starts_with('#'));
    let all: Vec<_> =
        headings.filter_map(|it| it.split_once("`regent ")?.1.strip_suffix('`')).collect();
    let is_group = |name: &str| all.iter().any(|other| other.starts_with(&format!("{name} ")));
    all.iter().copied().filter(|name| GROUPS_THAT_RUN.contains(name) || !is_group(name)).collect()
}

/// Whether the code has a command line that begins with this command.
fn is_run(code: &str, command: &str) -> bool {
    [" {", " -", "\""].iter().any(|next| code.contains(&format!("(\"{command}{next}")))
        || command.contains(' ') && code.contains(&format!("(\"{command} "))
}

fn unexplained(reference: &str, code: &str, reasons: &str) -> Vec<String> {
    let lines = reasons.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let (mut listed, mut found) = (BTreeSet::new(), Vec::new());
    for line in lines {
        match line.split_once(": ") {
            Some((names, reason)) if reason.ends_with('.') => listed.extend(names.split(", ")),
            _ => found.push(format!("{REASONS} has no reason in: {line}")),
        }
    }
    let all = commands(reference);
    let lacks = |name: &&&str| !listed.contains(**name) && !is_run(code, name);
    found.extend(all.iter().filter(lacks).map(|name| format!("`regent {name}` has no step")));
    let gone = listed.iter().filter(|name| !all.contains(name));
    found.extend(gone.map(|name| format!("{REASONS} names `regent {name}`, which does not exist")));
    found
}

#[test]
fn each_command_has_a_step_of_a_life_or_a_reason() {
    let read =
        |path: &str| fs::read_to_string(super::root().join(path)).expect("it is in the tree");
    let sources = super::sources().into_iter().filter(|it| it.path.starts_with("jepsen/life/"));
    // Without their indentation, because a long call has its command line on a line of its own.
    let code: String = sources
        .flat_map(|it| it.product().map(|(_, line)| line.trim().to_owned()).collect::<Vec<_>>())
        .collect();
    let found = unexplained(&read("docs/cli.md"), &code, &read(REASONS));
    super::report("commands that no life runs; add a step, or a line to without-step.txt", &found);
}

#[test]
fn a_new_command_and_a_line_without_a_reason_are_found() {
    let reference =
        "## `regent pause`\n## `regent moves`\n### `regent moves list`\n### `regent moves skip`";
    let code = "world.regent(&format!(\"pause {service}\"))";
    assert_eq!(unexplained(reference, code, "moves list, moves skip: A reason."), [""; 0]);
    assert_eq!(
        unexplained(reference, code, "moves list: A reason."),
        ["`regent moves skip` has no step"]
    );
    assert_eq!(
        unexplained(reference, code, "moves list, moves skip, gone: A reason.\npause").len(),
        2
    );
}
