//! The commands of docs/two-sites.md bring a Django project into two sites.

use std::path::Path;

use super::pair::{programs, said};
use crate::cluster::Scratch;
use crate::database::rig::turn;
use crate::database::tutorial::{Labs, commands, shell};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const PAGE: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/two-sites.md"));

#[tokio::test]
async fn the_guide_to_two_sites_works_as_one_script() {
    let Some(programs) = programs() else { return };
    let python = Path::new(ROOT).join("target/tools/venv/bin");
    assert!(python.join("django-admin").exists(), "Django is missing: run `make setup`");
    let _turn = turn().await;
    let (labs, script) = (Labs(Scratch::new("two-sites")), commands(PAGE, "sh").join("\n"));
    let begin = format!(
        "set -ex; cd '{ROOT}'; export REGENT_POSTGRES_BIN='{programs}' PATH='{}':$PATH",
        python.display()
    );
    let out = shell(&format!("{begin}\n{script}"), labs.0.path());
    let said = said(&out);
    println!("{said}");
    assert!(out.status.success());
    for words in [
        "\n2\n",
        "partition emea is written in orders-eu",
        "['desk', 'lamp']",
        "\nfine\n",
        "no difference",
    ] {
        assert!(said.contains(words), "{words}");
    }
}
