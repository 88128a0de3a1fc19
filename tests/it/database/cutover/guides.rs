//! The commands with which the pages on backups, upgrades and verifications begin run in a lab.

use super::site::{programs, said};
use crate::cluster::Scratch;
use crate::database::rig::turn;
use crate::database::tutorial::{Labs, commands, shell};

const BACKUPS: &str = include_str!("../../../../docs/backups.md");
const UPGRADES: &str = include_str!("../../../../docs/postgres-upgrade.md");
const VERIFY: &str = include_str!("../../../../docs/verify.md");

#[tokio::test]
async fn the_labs_of_the_guides_work_as_scripts() {
    if programs("17").is_none() {
        return;
    }
    let _turn = turn().await;
    for (page, words) in [
        (BACKUPS, "1000 deleted"),
        (UPGRADES, "were equal in the pause"),
        (VERIFY, "no difference"),
    ] {
        let (labs, script) = (Labs(Scratch::new("guides")), commands(page, "bash").join("\n"));
        let out = shell(&format!("set -ex\n{script}"), labs.0.path());
        println!("{}", said(&out));
        assert!(out.status.success() && said(&out).contains(words));
    }
}
