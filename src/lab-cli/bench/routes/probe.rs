//! Probes a proxy with TCP sessions. New sessions show when the new primary becomes reachable, and
//! one idle session shows when the proxy disconnects the old primary's clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

/// PostgreSQL's `SSLRequest` message. It is the shortest request that the server answers itself and
/// that no proxy answers on its behalf.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Timeout for one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between connection attempts while no instance accepts writes. Most attempts are then
/// refused immediately.
const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// Interval between connection attempts at other times. It is longer because each session costs the
/// server a process.
const SLOW_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Connects to `address`, and returns the stream once a PostgreSQL server has responded on it.
pub async fn connect_to_postgres(address: &str) -> std::io::Result<TcpStream> {
    let late = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    let opened = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        stream.write_all(&SSL_REQUEST).await?;
        stream.read_u8().await?;
        Ok(stream)
    };
    tokio::time::timeout(CONNECT_TIMEOUT, opened).await.map_err(late)?
}

/// Spawns a task that returns the time at which the idle session ends.
pub fn watch_for_disconnect(mut stream: TcpStream) -> JoinHandle<Instant> {
    tokio::spawn(async move {
        let mut byte = [0];
        // An error ends the session as well.
        while stream.read(&mut byte).await.is_ok_and(|read| read > 0) {}
        Instant::now()
    })
}

/// Opens new sessions at a fixed interval, without waiting for earlier attempts to finish.
pub struct ProxyProber {
    use_fast_interval: Arc<AtomicBool>,
    response_times: Arc<Mutex<Vec<Instant>>>,
    task: JoinHandle<()>,
}

impl ProxyProber {
    /// Starts to probe `address` at the slow interval.
    pub fn start(address: String) -> Self {
        let (use_fast_interval, response_times) =
            (Arc::new(AtomicBool::new(false)), Arc::default());
        let (often, kept) = (use_fast_interval.clone(), Arc::clone(&response_times));
        let task = tokio::spawn(async move {
            let mut attempts = tokio::task::JoinSet::new();
            loop {
                let (address, kept): (String, Arc<Mutex<Vec<Instant>>>) =
                    (address.clone(), Arc::clone(&kept));
                attempts.spawn(async move {
                    if connect_to_postgres(&address).await.is_ok() {
                        kept.lock().push(Instant::now());
                    }
                });
                while attempts.try_join_next().is_some() {}
                let rest = if often.load(Ordering::Relaxed) {
                    FAST_PROBE_INTERVAL
                } else {
                    SLOW_PROBE_INTERVAL
                };
                tokio::time::sleep(rest).await;
            }
        });
        Self { use_fast_interval, response_times, task }
    }

    /// Selects the fast probe interval if the argument is true, and the slow interval otherwise.
    pub fn set_fast_probing(&self, dense: bool) {
        self.use_fast_interval.store(dense, Ordering::Relaxed);
    }

    /// Returns the time of the first server response after `since`, if any.
    pub fn first_response_after(&self, since: Instant) -> Option<Instant> {
        self.response_times.lock().iter().copied().filter(|at| *at > since).min()
    }
}

impl Drop for ProxyProber {
    fn drop(&mut self) {
        self.task.abort();
    }
}
