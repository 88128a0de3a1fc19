//! Tests that the commands in the manual work and print the output that the manual shows.
//! `tests/system/manual/run_page.py` runs the marked steps of one page, and each test here supplies the
//! programs that its page needs.

use std::path::Path;
use std::process::Command;

use super::cutover::site::programs;
use super::rig::turn;
use crate::cluster::REGENT;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

async fn run_with(page: &str, postgres: Option<&str>) {
    let _turn = turn().await;
    let binaries = Path::new(REGENT).parent().unwrap().display();
    // The virtual environment has Django, which the guide to two sites uses.
    let path =
        format!("{binaries}:{ROOT}/target/tools/venv/bin:{}", std::env::var("PATH").unwrap());
    let mut runner = Command::new(format!("{ROOT}/tests/system/manual/run_page.py"));
    runner.arg(page).current_dir(ROOT).env("PATH", path);
    runner.envs(postgres.map(|directory| ("REGENT_POSTGRES_BIN", directory)));
    assert!(runner.status().unwrap().success(), "{page} does not work as it is written");
}

macro_rules! pages {
    ($($name:ident: $page:literal,)+) => {$(
        #[tokio::test]
        async fn $name() {
            run_with($page, None).await;
        }
    )+};
}

pages! {
    the_readme_shows_the_output_of_the_demo: "README.md",
    the_guide_to_approvals_works: "docs/approvals.md",
    the_guide_to_backups_works: "docs/backups.md",
    the_guide_to_daily_work_works: "docs/postgres.md",
    the_guide_to_doctor_works: "docs/doctor.md",
    the_guide_to_drills_works: "docs/drills.md",
    the_guide_to_regions_works: "docs/regions.md",
    the_guide_to_reports_works: "docs/reports.md",
    the_guide_to_routing_works: "docs/routing.md",
    the_guide_to_support_bundles_works: "docs/support-bundle.md",
    the_guide_to_verification_works: "docs/verify.md",
    the_installation_guide_shows_the_output_of_deploy: "docs/install.md",
    the_runbook_for_a_dead_host_works: "docs/runbooks.md",
    the_tutorial_works: "docs/tutorial.md",
}

#[tokio::test]
async fn the_guide_to_major_upgrades_works() {
    if programs("17").is_some() {
        run_with("docs/postgres-upgrade.md", None).await;
    }
}

#[tokio::test]
async fn the_guide_to_two_sites_works() {
    if let Some(postgres) = programs("18") {
        run_with("docs/two-sites.md", Some(&postgres)).await;
    }
}
