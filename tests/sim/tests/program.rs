//! Tests the `regent-sim` binary through its command line. This test also makes Cargo build the
//! binary along with the other tests, so that `scripts/test/all` can run it afterwards.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::{Value, json};

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_regent-sim")).args(args).output().expect("it starts")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// What a run hashed to.
fn hash(output: &Output) -> String {
    let text = text(output);
    let hash = text.split("hash ").nth(1).and_then(|rest| rest.split_whitespace().next());
    hash.unwrap_or_else(|| panic!("no hash in {text}")).to_owned()
}

#[test]
fn the_same_seeds_hash_alike_and_others_do_not() {
    for (depth, seconds) in [("agents", "60"), ("nodes", "3")] {
        let run =
            |from| sim(&["--depth", depth, "--seeds", "2", "--from", from, "--seconds", seconds]);
        let (one, two, other) = (run("7"), run("7"), run("9"));
        assert!(one.status.success(), "{}", text(&one));
        assert_eq!(hash(&one), hash(&two), "{depth}");
        assert_ne!(hash(&one), hash(&other), "{depth}");
    }
}

#[test]
fn a_failing_seed_says_how_to_replay_it_and_the_replay_fails_alike() {
    let failing = ["--depth", "agents", "--mutant", "answer-before-commit", "--seeds", "5"];
    let failed = sim(&failing);
    assert_eq!(failed.status.code(), Some(1), "{}", text(&failed));
    let said = text(&failed);
    let (_, replay) = said.split_once("regent-sim -- ").expect("how to replay it");
    let replay: Vec<&str> = replay.lines().next().expect("a line").split_whitespace().collect();
    let again = sim(&replay);
    assert_eq!(again.status.code(), Some(1), "{replay:?}");
    let what = said.lines().nth(1).expect("what failed").trim();
    assert!(text(&again).contains(what), "{replay:?} did not show {what:?}");
}

#[test]
fn a_mutant_that_does_not_exist_is_answered_with_those_that_do() {
    for (depth, one) in [("agents", "no-fence-budget"), ("nodes", "")] {
        let refused = sim(&["--depth", depth, "--mutant", "none-such"]);
        assert_eq!(refused.status.code(), Some(2), "{}", text(&refused));
        assert!(text(&refused).contains("none-such") && text(&refused).contains(one));
    }
}

/// The file of a campaign, removed at the end of its test.
struct Campaign(PathBuf);

impl Campaign {
    fn named(name: &str) -> Self {
        let name = format!("campaign-{name}-{}.json", std::process::id());
        Self(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name))
    }

    fn run(&self, args: &[&str]) -> (Output, Value) {
        let file = self.0.to_str().expect("a path in UTF-8");
        let output = sim(&[&["--depth", "databases", "--campaign", file], args].concat());
        let bytes = std::fs::read(file).expect("the file is there");
        (output, serde_json::from_slice(&bytes).unwrap_or_default())
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[test]
fn a_campaign_meets_its_floors_and_goes_on_from_its_file_only_for_the_same_code() {
    let campaign = Campaign::named("floors");
    let run = |code, role_changes, more: &[&str]| {
        let floors = ["--code", code, "--per-proof", "2", "--role-changes", role_changes];
        let (output, file) = campaign.run(&[&floors, more].concat());
        assert!(output.status.success(), "{}", text(&output));
        file
    };
    let first = run("one", "50", &[]);
    assert_eq!((&first["floors_met"], &first["violations"]), (&json!(true), &json!(0)), "{first}");
    let proofs = first["proofs"].as_object().expect("counts by name");
    assert!(
        proofs.len() == 13 && proofs.values().all(|count| count.as_u64() >= Some(2)),
        "{first}"
    );
    for family in ["out: ", "complete: "] {
        let counts = proofs.iter().filter(|(name, _)| name.starts_with(family));
        let sum: u64 = counts.filter_map(|(_, count)| count.as_u64()).sum();
        assert_eq!(json!(sum), first["role_changes"], "{first}");
    }
    let higher = run("one", "100000", &["--minutes", "0"]);
    assert_eq!((&higher["floors_met"], &higher["proofs"]), (&json!(false), &first["proofs"]));
    assert_eq!(run("two", "50", &["--minutes", "0"])["seeds"], json!(0));
    assert_eq!(run("two", "50", &["--jobs", "1"])["proofs"], first["proofs"]);
}

#[test]
fn a_campaign_stops_at_a_violation_and_its_file_says_how_to_replay_it() {
    let campaign = Campaign::named("violation");
    let (failed, file) = campaign.run(&["--code", "one", "--mutant", "hold-waited"]);
    assert_eq!(failed.status.code(), Some(1), "{}", text(&failed));
    assert_eq!((&file["floors_met"], &file["violations"]), (&json!(false), &json!(1)), "{file}");
    let replay = file["replay"].as_str().and_then(|it| it.split_once(" -- ")).expect("a command");
    assert_eq!(sim(&replay.1.split_whitespace().collect::<Vec<_>>()).status.code(), Some(1));
    let (again, same) = campaign.run(&["--code", "one"]);
    assert_eq!((again.status.code(), &same["seeds"]), (Some(1), &file["seeds"]));
}

#[test]
fn a_campaign_does_not_overwrite_a_file_of_another_kind() {
    let campaign = Campaign::named("other");
    std::fs::write(&campaign.0, "[1]").expect("it is written");
    let (refused, file) = campaign.run(&["--code", "one"]);
    assert_eq!((refused.status.code(), file), (Some(2), json!([1])), "{}", text(&refused));
}
