//! Valkey support for lifecycle tests: the application's writer, and the queries that the checks
//! send to the servers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_checkers::Kind;
use regent_checkers::ledger::{Ledger, Write};
use regent_clients::sql::Scope;
use regent_clients::valkey::history;
use regent_lab::writer::DatabaseAccess;
use regent_lab::writer::valkey::Session;
use tokio::time::sleep;

use crate::error::Result;
use crate::run::unix_ms;

const WITHIN: Duration = Duration::from_secs(2);
/// The set with the numbers of the rows.
pub const ROWS: &str = "ledger";

/// Adds a number to the set after each pause, on the host that is primary.
pub async fn write(
    access: Arc<Mutex<DatabaseAccess>>,
    scope: Scope,
    ledger: Arc<Mutex<Ledger>>,
    pause: Duration,
) {
    for turn in 0..=usize::MAX {
        sleep(pause).await;
        let access = access.lock().clone();
        let at = turn % access.hosts.len();
        let Ok(mut session) = Session::log_in(&access, at, WITHIN / 2).await else { continue };
        let name = scope.instances.iter().find(|(host, _)| *host == access.hosts[at].0);
        while let Some(((_, name), _)) = name.zip(history(&mut session).await) {
            let number = {
                let writes = &mut ledger.lock().writes;
                writes.push(Write { begun_ms: unix_ms(), at: name.clone(), ..Write::default() });
                writes.len() - 1
            };
            let (kind, error) = match session
                .run(&["SADD", ROWS, &number.to_string()], WITHIN)
                .await
            {
                Ok(_) => (Kind::Ok, String::new()),
                // The judge takes a code of five letters for a refusal by the server.
                Err(error) if error.code().is_some() => (Kind::Fail, format!("{error} (REPLY)")),
                Err(error) => (Kind::Info, error.to_string()),
            };
            {
                let write = &mut ledger.lock().writes[number];
                (write.ended_ms, write.kind, write.error) = (unix_ms(), kind, error);
            }
            sleep(pause).await;
        }
    }
}

/// Runs one command on the first host.
pub async fn ask(access: &DatabaseAccess, words: &[&str]) -> Result<Vec<String>> {
    Ok(Session::log_in(access, 0, WITHIN).await?.run(words, WITHIN).await?)
}
