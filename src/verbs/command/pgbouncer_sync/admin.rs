//! PgBouncer's console.

use std::time::Duration;

use tokio_postgres::{Client, Config, NoTls};

use crate::error::{CliError, CliResult};

/// PgBouncer answers its console in its event loop; PAUSE alone takes longer.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long PAUSE may still take once there is a new primary: sessions of the old one are over.
const PAUSE_GRACE_PERIOD: Duration = Duration::from_millis(50);

/// How to reach it, and for which databases.
#[derive(Clone)]
pub struct AdminConsole {
    config: Config,
    databases: Vec<String>,
}

impl AdminConsole {
    /// From a connection string.
    ///
    /// # Errors
    /// It is none.
    pub fn new(text: &str, databases: Vec<String>) -> CliResult<Self> {
        let mut config: Config = text.parse().map_err(|error: tokio_postgres::Error| {
            CliError::usage("--admin is not a valid connection string").because(error.to_string())
        })?;
        config.dbname("pgbouncer").connect_timeout(CONSOLE_TIMEOUT);
        // The environment may have the password, as with libpq: every user of this machine can see
        // arguments.
        if let (None, Ok(password)) = (config.get_password(), std::env::var("PGPASSWORD")) {
            config.password(password);
        }
        Ok(Self { config, databases })
    }

    async fn open(&self) -> Result<Client, String> {
        let opened = tokio::time::timeout(CONSOLE_TIMEOUT, self.config.connect(NoTls)).await;
        let opened =
            opened.map_err(|_| "PgBouncer's admin console is not responding".to_owned())?;
        let (client, connection) = opened.map_err(|error| error_message(&error))?;
        tokio::spawn(connection);
        Ok(client)
    }

    /// Asks PgBouncer to hold its clients. The returned future ends when all server connections are
    /// free.
    pub async fn pause(&self) -> Result<impl Future<Output = Result<(), String>> + use<>, String> {
        // One connection for each database. The console takes one command at a time on a
        // connection, and a PAUSE that waits must not block the others.
        let opened = self.databases.iter().map(|_| self.open());
        let clients = futures::future::try_join_all(opened).await?;
        let databases = self.databases.clone();
        Ok(async move {
            let pauses = clients.iter().zip(&databases);
            let pauses = pauses.map(|(client, name)| pause_one(client, name));
            futures::future::try_join_all(pauses).await.map(drop)
        })
    }

    /// Makes PgBouncer read its files again.
    pub async fn reload(&self) -> Result<(), String> {
        run_command(&self.open().await?, "RELOAD").await
    }

    /// Lets clients go on.
    pub async fn resume(&self) -> Result<(), String> {
        let client = self.open().await?;
        for name in &self.databases {
            match run_command(&client, &format!("RESUME \"{name}\"")).await {
                // It was never paused, or no client has used it yet.
                Err(why) if why.contains("not paused") => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Ends the clients of each database that still has a server connection in use.
    pub async fn kill_stuck_clients(&self) -> Result<(), String> {
        let client = self.open().await?;
        for name in &self.databases {
            if !self.is_drained(&client, name).await {
                run_command(&client, &format!("KILL \"{name}\"")).await?;
            }
        }
        Ok(())
    }

    /// Whether no client uses a server connection of `name`, now or in a moment.
    async fn is_drained(&self, client: &Client, name: &str) -> bool {
        let until = tokio::time::Instant::now() + PAUSE_GRACE_PERIOD;
        loop {
            let servers =
                tokio::time::timeout(CONSOLE_TIMEOUT, client.simple_query("SHOW SERVERS"));
            let Ok(Ok(rows)) = servers.await else { return false };
            let is_of = |row: &tokio_postgres::SimpleQueryMessage| match row {
                tokio_postgres::SimpleQueryMessage::Row(row) => row.get("database") == Some(name),
                _ => false,
            };
            if !rows.iter().any(is_of) {
                return true;
            }
            if tokio::time::Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn pause_one(client: &Client, name: &str) -> Result<(), String> {
    match client.simple_query(&format!("PAUSE \"{name}\"")).await {
        Ok(_) => Ok(()),
        // Another program paused it, or this one before it was started again.
        Err(error) if error_message(&error).contains("already") => Ok(()),
        Err(error) => Err(error_message(&error)),
    }
}

async fn run_command(client: &Client, command: &str) -> Result<(), String> {
    match tokio::time::timeout(CONSOLE_TIMEOUT, client.simple_query(command)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(format!("{command}: {}", error_message(&error))),
        Err(_) => Err(format!("{command}: no answer")),
    }
}

fn error_message(error: &tokio_postgres::Error) -> String {
    error.as_db_error().map_or_else(|| error.to_string(), |it| it.message().to_owned())
}
