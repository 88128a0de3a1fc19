//! Tests that a second service on the same host, configured from a copy of the first agent's
//! configuration file, does not disturb the first service.

use std::fs;
use std::process::Command;

use regent_core::spec::ReplicationMode;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::REGENT;

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_file_takes_nothing_from_the_first_service() {
    let rig = Rig::up("neighbours", ReplicationMode::Quorum).await;
    let (primary, load) = (rig.redundant().await, Load::start(&rig).await);
    let first = &rig.instances()[primary];
    let (config, passwords) = (first.dir.join("billing.toml"), fs::read(first.passfile()).unwrap());
    let mut text = fs::read_to_string(first.config_file()).unwrap();
    // Changes these keys, in addition to the earlier ones.
    let mut init = |changes: &[(&str, &str)]| {
        for (key, value) in changes {
            let line = text.lines().find(|it| it.starts_with(&format!("{key} = "))).expect(key);
            text = text.replace(line, &format!("{key} = {value}"));
        }
        fs::write(&config, &text).unwrap();
        let out = Command::new(REGENT).args(["agent", "init", "--config"]).arg(&config).output();
        let out = out.unwrap();
        (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
    };
    let (is_made, said) = init(&[("service", "'billing'"), ("data_dir", "'billing'")]);
    assert!(!is_made && said.contains("belongs to orders/"), "{said}");
    let (is_made, said) = init(&[("state_dir", "'billing-state'")]);
    assert!(!is_made && said.contains("another server already uses port"), "{said}");
    let port = regent_lab::ports::find_free(1).unwrap()[0].to_string();
    let (is_made, said) = init(&[("port", &port)]);
    assert!(is_made, "{said}");
    assert_eq!(fs::read(first.passfile()).unwrap(), passwords);
    load.progress(10).await;
    load.all_kept(&rig).await;
    assert_eq!(rig.redundant().await, primary);
}
