//! Client for PgBouncer's admin console, which sends `PAUSE`, `RELOAD`, `KILL` and
//! `RESUME`.

use std::time::Duration;

use tokio_postgres::{Client, Config, NoTls};

use crate::error::{CliError, CliResult};

/// Timeout for connecting and for every command except `PAUSE`. It can be short, because PgBouncer
/// answers directly from its event loop.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a pending `PAUSE` gets to finish once there is a new primary, before clients are
/// killed.
const PAUSE_GRACE_PERIOD: Duration = Duration::from_millis(50);

/// Connection settings for PgBouncer's admin console, and the databases that commands apply to.
#[derive(Clone)]
pub struct AdminConsole {
    config: Config,
    databases: Vec<String>,
}

impl AdminConsole {
    /// Creates a console client from the connection string `text`.
    ///
    /// # Errors
    /// Fails if `text` is not a valid connection string.
    pub fn new(text: &str, databases: Vec<String>) -> CliResult<Self> {
        let mut config: Config = text.parse().map_err(|error: tokio_postgres::Error| {
            CliError::usage("--admin is not a valid connection string")
                .with_cause_text(error.to_string())
        })?;
        config.dbname("pgbouncer").connect_timeout(CONSOLE_TIMEOUT);
        // Like libpq, accept the password from the environment, because every user of the host can
        // read command-line arguments.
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

    /// Connects to the console and returns a future that pauses every database. The future
    /// completes when all server connections have been released.
    pub async fn pause(&self) -> Result<impl Future<Output = Result<(), String>> + use<>, String> {
        // Use one connection per database. The console runs one command at a time per connection,
        // so a waiting `PAUSE` would block the others.
        let opened = self.databases.iter().map(|_| self.open());
        let clients = futures::future::try_join_all(opened).await?;
        let databases = self.databases.clone();
        Ok(async move {
            let pauses = clients.iter().zip(&databases);
            let pauses = pauses.map(|(client, name)| pause_one(client, name));
            futures::future::try_join_all(pauses).await.map(drop)
        })
    }

    /// Makes PgBouncer reload its configuration files.
    pub async fn reload(&self) -> Result<(), String> {
        run_command(&self.open().await?, "RELOAD").await
    }

    /// Resumes the paused clients of every database.
    pub async fn resume(&self) -> Result<(), String> {
        let client = self.open().await?;
        for name in &self.databases {
            match run_command(&client, &format!("RESUME \"{name}\"")).await {
                // The database was never paused, or no client has used it yet.
                Err(why) if why.contains("not paused") => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Disconnects the clients of each database that still has a server connection.
    pub async fn kill_stuck_clients(&self) -> Result<(), String> {
        let client = self.open().await?;
        for name in &self.databases {
            if !self.is_drained(&client, name).await {
                run_command(&client, &format!("KILL \"{name}\"")).await?;
            }
        }
        Ok(())
    }

    /// True if database `name` has no server connections, now or within `PAUSE_GRACE_PERIOD`.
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
        // Another program, or an earlier run of this one, has already paused the database.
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
