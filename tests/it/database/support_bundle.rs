//! Tests that a support bundle has none of the secrets that a real agent and a real PostgreSQL
//! server write to their logs.

use std::fs;

use regent_core::spec::ReplicationMode;

use super::cutover::site::well;
use super::rig::Rig;
use crate::cluster::until;
use crate::support_bundle::{PLANTED, Unpacked};

#[tokio::test(flavor = "multi_thread")]
async fn the_secrets_that_a_hook_and_postgresql_print_are_removed_from_their_logs() {
    let (mut rig, prerequisites) = Rig::laid_out("bundle", ReplicationMode::Quorum).await;
    for instance in rig.instances() {
        let script = "echo $0 $(cut -d: -f5 $1) >&2; exit 1";
        let hook = format!(
            "hooks.role = ['/bin/sh', '-c', '{script}', 'PLANTED-hook', {:?}]\n",
            instance.passfile()
        );
        let config = fs::read_to_string(instance.config_file()).unwrap();
        fs::write(instance.config_file(), hook + &config).unwrap();
        fs::create_dir(instance.dir.join("secrets")).unwrap();
        fs::write(instance.dir.join("secrets/licence"), "PLANTED-file\n").unwrap();
    }
    rig.start(&prerequisites).await;
    let primary = rig.redundant().await;
    let (cluster, instance) = (&rig.cluster, &rig.instances()[primary]);

    let shown = cluster.verb(&["services", "show", "orders", "-o", "toml"]).stdout;
    let (declaration, path) = (String::from_utf8(shown).unwrap(), rig.dir().join("changed.toml"));
    let server_log = || fs::read_to_string(instance.dir.join("data.log")).unwrap();
    for (value, logged) in [("PLANTED-old", "PLANTED-old"), ("${secret:licence}", "PLANTED-file")] {
        let parameter = format!("[postgresql.parameters]\n'app.licence' = '{value}'\n");
        fs::write(&path, format!("{declaration}{parameter}")).unwrap();
        well(&cluster.verb(&["services", "apply", "-f", path.to_str().unwrap()]));
        until("the value in PostgreSQL's log", async || server_log().contains(logged)).await;
    }
    let passfile = fs::read_to_string(instance.passfile()).unwrap();
    let password = passfile.lines().next_back().unwrap().rsplit(':').next().unwrap();
    until("the hook's output in the agent's log", async || rig.log(primary).contains(password))
        .await;

    let archive = rig.dir().join("b.tar.gz");
    let paths = [archive.clone(), instance.config_file(), instance.agent_log_path()];
    let mut words = vec!["doctor", "--include-database-log"];
    for (option, path) in ["--bundle", "--host-config", "--include-log"].into_iter().zip(&paths) {
        words.extend([option, path.to_str().unwrap()]);
    }
    well(&cluster.verb(&words));
    let bundle = Unpacked::read(&archive);
    bundle.assert_lacks(PLANTED);
    bundle.assert_lacks(password);
    let logs = format!("logs/orders-{}", rig.name(primary));
    bundle.assert_has(&format!("{logs}/server.log"), "app.licence");
    bundle.assert_has(&format!("{logs}/fencer.log"), "");
    bundle.assert_has("logs/agent.log", "${hidden}");
}
