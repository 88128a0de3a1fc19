//! A fixture that adds a second service, `copy`, with one instance and no data to the test cluster.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};

use regent_lab::databases::SERVICE_NAME;

use super::site::{Site, ask, give, said, well};
use crate::cluster::{REGENT, until};
use crate::database::timeouts::policy_lines;

/// A drop ends its agent.
pub struct NewService {
    agent: Child,
    socket_dir: PathBuf,
    port: u16,
}

impl NewService {
    /// As [`Site::sql`].
    pub async fn sql(&self, sql: &str) -> String {
        ask(&self.socket_dir, self.port, sql).await
    }
}

impl Drop for NewService {
    fn drop(&mut self) {
        let _ = self.agent.kill();
        let _ = self.agent.wait();
    }
}

impl Site {
    /// Declares the service, and starts its agent. `change` gets the text of the agent's file.
    pub async fn new_service(&self, change: impl FnOnce(String) -> String) -> NewService {
        let rig = &self.rig;
        // Below an instance's directory, so that the lab ends its processes.
        let like = &rig.instances()[2];
        let (dir, pki) = (like.dir.join("copy"), rig.cluster.lab.pki_dir());
        let [port, http] = regent_lab::ports::find_free(2).unwrap()[..] else {
            panic!("two ports")
        };
        for dir in [&dir, &dir.join("agent")] {
            fs::create_dir(dir).unwrap();
            give(dir, &like.dir);
        }
        let passwords =
            ["agent", "replication", "rewind"].map(|it| format!("*:*:*:regent_{it}:other-{it}\n"));
        fs::copy(like.passfile(), dir.join("regent.pgpass")).unwrap();
        fs::write(dir.join("regent.pgpass"), passwords.concat()).unwrap();
        give(&dir.join("regent.pgpass"), &like.dir);
        let mut text = fs::read_to_string(like.config_file()).unwrap();
        for name in ["agent", "data", "regent.pgpass"] {
            text = text
                .replace(&format!("{:?}", like.dir.join(name)), &format!("{:?}", dir.join(name)));
        }
        let text = text
            .replace(&format!("\"{SERVICE_NAME}\""), "\"copy\"")
            .replace(&format!("{SERVICE_NAME}+"), "copy+");
        let text = change(text.replace(&like.http, &format!("127.0.0.1:{http}")));
        fs::write(
            dir.join("agent.toml"),
            text.replace(&format!("port = {}", like.port), &format!("port = {port}")),
        )
        .unwrap();
        well(
            &Command::new(REGENT)
                .args(["pki", "issue", "agent", "copy/pg3", "--dir"])
                .arg(pki)
                .output()
                .unwrap(),
        );
        let timeouts = policy_lines();
        let service = format!(
            "name = \"copy\"\n[policy]\nmode = \"lease\"\n{timeouts}[[instances]]\nname = \"pg3\"\n\
         address = \"127.0.0.1:{port}\"\nlocality = {{ region = \"eu\", zone = \"a\", host = \"h\" }}"
        );
        fs::write(dir.join("service.toml"), service).unwrap();
        well(&rig.cluster.verb(&[
            "services",
            "apply",
            "-f",
            dir.join("service.toml").to_str().unwrap(),
        ]));
        let log = fs::File::create(dir.join("agent.log")).unwrap();
        let mut agent = Command::new(REGENT);
        let agent = agent
            .args(["agent", "--config"])
            .arg(dir.join("agent.toml"))
            .stderr(log)
            .spawn()
            .unwrap();
        let plan = ["database", "restore", "copy", "--of", SERVICE_NAME, "--to", "end"];
        let service = NewService { agent, socket_dir: like.dir.clone(), port };
        until("its agent", async || {
            !said(&rig.cluster.verb(&plan)).contains("agents have never started")
        })
        .await;
        service
    }
}
