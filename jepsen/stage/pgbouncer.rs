//! Runs PgBouncer in front of the databases, with the configuration printed by
//! `regent routes export` and with `regent pgbouncer-sync`.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use regent_lab::{ports, spawn};

use super::{Stage, said, soon};
use crate::error::{Doing as _, Result};

const START: Duration = Duration::from_secs(10);

impl Stage {
    /// Starts both programs, and returns the port for clients of the database `dbname`.
    pub(super) fn start_pgbouncer(&self, dbname: &str) -> Result<u16> {
        let (dir, databases) = (self.base.join("pool"), self.databases());
        fs::create_dir(&dir)?;
        let port = ports::find_free(1).doing("find a free port")?[0];
        let path = |name: &str| dir.join(name).display().to_string();
        let [list, users, config, passfile] =
            ["databases.ini", "users.txt", "pgbouncer.ini", "pgpass"].map(path);
        let (user, password) = (&databases.user, &databases.password);
        fs::write(&users, format!("\"{user}\" \"{password}\"\n\"regent\" \"{password}\"\n"))?;
        fs::write(&passfile, password)?;
        let (lab, admin) =
            (self.lab().dir, format!("host={} port={port} user=regent", dir.display()));
        let lab = lab.display().to_string();
        // The password stays out of the arguments, which every user can read.
        let mut sync = vec!["-c", r#"PGPASSWORD=$(cat "$0") exec "$@""#, &passfile];
        let binary = self.binary.display().to_string();
        sync.extend([
            &binary,
            "lab",
            "exec",
            "--as",
            "router",
            "--dir",
            &lab,
            "--",
            "pgbouncer-sync",
        ]);
        sync.extend([
            &databases.service,
            "--database",
            dbname,
            "--admin",
            &admin,
            "--databases-file",
            &list,
        ]);
        self.start_beside("pgbouncer-sync", "/bin/sh", &sync)?;
        soon(START, || Path::new(&list).exists())
            .then_some(())
            .doing("get a file from pgbouncer-sync")?;
        let (listen, socket) = (format!("127.0.0.1:{port}"), dir.display().to_string());
        let mut export = vec![
            "routes",
            "export",
            &databases.service,
            "--format",
            "pgbouncer",
            "--write",
            &listen,
        ];
        export.extend(["--databases-file", &list, "--users-file", &users, "--socket", &socket]);
        fs::write(&config, self.verb(&export)? + "log_connections = 0\nlog_disconnections = 0\n")?;
        // PgBouncer does not run as root.
        said(Command::new("chown").args(["-R", "postgres:", &socket]))?;
        said(Command::new("chmod").args(["700", &socket]))?;
        let words = [
            "--reuid=postgres",
            "--regid=postgres",
            "--init-groups",
            "/usr/sbin/pgbouncer",
            &config,
        ];
        self.start_beside("pgbouncer", "setpriv", &words)?;
        Ok(port)
    }

    fn start_beside(&self, name: &str, program: &str, words: &[&str]) -> Result {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        self.keep(
            name,
            spawn::spawn_detached(Path::new(program), &words, &self.base, &self.log(name))?,
        )
    }
}
