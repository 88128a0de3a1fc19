//! Why an agent did not start, or ended.

use regent_engine::DiskError;

use crate::guard::GuardError;

/// Why the agent did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// PostgreSQL's programs or the data directory.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The fencer.
    #[error(transparent)]
    Guard(#[from] GuardError),
    /// The notebook. Without it the agent does not know what it promised.
    #[error("cannot read or write the agent's files in state_dir")]
    Notes(#[source] std::io::Error),
    /// The certificates or the addresses of the nodes.
    #[error("{0}")]
    Client(String),
    /// The driver, or the table `driver` or `program`.
    #[error("{0}")]
    Engine(String),
    /// The fencer ended, and what it guarded with it: start the agent again.
    #[error(
        "Regent's watchdog process (the fencer) has exited; when the agent restarts, it will \
         check what happened to PostgreSQL"
    )]
    FencerGone,
    /// A cutover has replaced the data directory. The caller starts the agent again at once.
    #[error(
        "a restore or upgrade has replaced the data directory; the agent must restart to use it"
    )]
    DataReplaced,
    /// A restart has stopped the server under an outdated fencer. The caller starts the agent again at once.
    #[error(
        "Regent's watchdog process (the fencer) is outdated; the agent replaces it when it \
        restarts"
    )]
    FencerOutdated,
    /// A server that Regent did not start. The agent does nothing to the directory while it runs.
    #[error(
        "PostgreSQL is already running here as process {pid}, and Regent did not start it: run \
         `regent agent adopt` to let Regent manage it"
    )]
    Foreign {
        /// Its first process.
        pid: i32,
    },
    /// The port for health checks.
    #[error("cannot listen on {address}")]
    Http {
        /// Where.
        address: String,
        /// Why.
        #[source]
        source: std::io::Error,
    },
}
