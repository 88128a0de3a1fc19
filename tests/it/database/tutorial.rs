//! The commands of docs/tutorial.md and docs/regions.md do what the pages say, in their order.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use super::rig::turn;
use crate::cluster::{PATIENCE, REGENT, Scratch};

const PAGE: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/tutorial.md"));
const REGIONS: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/regions.md"));

/// A shell with the program on its path, as the page asks for.
pub fn shell(line: &str, scratch: &Path) -> Output {
    let programs = Path::new(REGENT).parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
    let line = line.replace("/tmp/", &format!("{}/", scratch.display()));
    Command::new("bash").args(["-c", &line]).env("PATH", path).output().unwrap()
}

/// Ends the labs of a test that failed half-way.
pub struct Labs(pub Scratch);

impl Drop for Labs {
    fn drop(&mut self) {
        for lab in ["lab", "net"] {
            if self.0.path().join(lab).exists() {
                shell(&format!("regent lab down --dir /tmp/{lab}"), self.0.path());
            }
        }
    }
}

/// The commands of the blocks that are marked so.
pub fn commands(page: &'static str, mark: &str) -> Vec<&'static str> {
    let begin = format!("```{mark}\n");
    let blocks = page.split(&begin).skip(1).filter_map(|rest| rest.split("```").next());
    blocks.flat_map(str::lines).collect()
}

fn run(commands: &[&str]) {
    let labs = Labs(Scratch::new("tutorial"));
    for line in commands {
        let out = shell(line, labs.0.path());
        let said = String::from_utf8_lossy(&out.stdout);
        let errors = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success(), "{line}\n{said}{errors}");
        if line.starts_with("kill") {
            // A reader needs longer than this failover to type the next command.
            let began = Instant::now();
            let shown = "regent lab exec --dir /tmp/lab -- operations show orders";
            while !shell(shown, labs.0.path()).stdout.starts_with(b"operation") {
                assert!(began.elapsed() < PATIENCE, "no failover followed");
            }
        }
    }
}

#[tokio::test]
async fn the_commands_of_the_tutorial_work_in_its_order() {
    let _turn = turn().await;
    let commands = commands(PAGE, "sh");
    assert!(commands.len() > 10, "the page marks its commands in another way now");
    run(&commands);
}

#[tokio::test]
async fn the_tutorial_cuts_a_network_as_root() {
    if !rustix::process::geteuid().is_root() {
        eprintln!("NOT RUN: a network of its own needs root");
        return;
    }
    let _turn = turn().await;
    let commands = commands(PAGE, "sh root");
    assert!(commands.len() > 3, "the page marks its commands in another way now");
    run(&commands);
}

#[tokio::test]
async fn the_guide_to_two_regions_works_as_one_script() {
    if !super::cut::can_cut() {
        return;
    }
    let _turn = turn().await;
    let (labs, script) = (Labs(Scratch::new("guide")), commands(REGIONS, "sh root").join("\n"));
    // The loops of the page wait without an end.
    let bounded = "set -ex; sleep() { [ $SECONDS -lt 240 ] && command sleep 0.3; }";
    let out = shell(&format!("{bounded}\n{script}"), labs.0.path());
    let (said, errors) =
        (String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr));
    println!("{said}{errors}");
    assert!(
        out.status.success()
            && said.contains("nothing is fenced yet")
            && said.contains("an approval named the unproven fence")
    );
}
