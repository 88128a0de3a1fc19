//! regent-names: a host name resolver that keeps working during a DNS outage.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! DNS can fail together with a primary, and a failover must not wait for it. So the process caches
//! the last addresses of each name, and uses them while lookups fail or are slow. An address proves
//! no identity, so callers still verify TLS certificates against the name.

mod threads;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub use crate::threads::BlockingPool;

/// Age after which a cached name is looked up again when it is used.
const REFRESH_AFTER: Duration = Duration::from_secs(1);
/// Age after which a prefetched name, which may be needed later, is looked up again.
const PREFETCH_REFRESH_AFTER: Duration = Duration::from_secs(30);
/// How long the caller that starts a lookup waits for it before using the cached addresses.
const REFRESH_WAIT: Duration = Duration::from_millis(50);

type LookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;
/// The result of a lookup, or `None` while it is still running.
type LookupOutcome = Option<io::Result<()>>;

#[derive(Default)]
struct CachedHost {
    addresses: Vec<IpAddr>,
    /// Start time of the latest lookup, and a channel that delivers its result.
    latest_lookup: Option<(Instant, watch::Receiver<LookupOutcome>)>,
}

struct CachingResolver {
    entries: Arc<Mutex<BTreeMap<String, CachedHost>>>,
    lookup: Arc<LookupFn>,
}

static THREADS: BlockingPool = BlockingPool::new("lookup");
static RESOLVER: LazyLock<CachingResolver> = LazyLock::new(|| CachingResolver {
    entries: Arc::default(),
    lookup: Arc::new(|host| Ok((host, 0).to_socket_addrs()?.map(|it| it.ip()).collect())),
});

impl CachingResolver {
    fn cached_addresses(&self, host: &str) -> Vec<IpAddr> {
        self.entries.lock().get(host).map(|it| it.addresses.clone()).unwrap_or_default()
    }

    /// Starts a lookup, unless one is running or began less than `age` ago. Returns the result
    /// channel of the latest lookup, and whether this call started it.
    fn refresh(
        &self,
        host: &str,
        age: Duration,
    ) -> io::Result<(watch::Receiver<LookupOutcome>, bool)> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(host.to_owned()).or_default();
        if let Some((began, outcome)) = &entry.latest_lookup
            && (outcome.borrow().is_none() || began.elapsed() < age)
        {
            return Ok((outcome.clone(), false));
        }
        let (tell, outcome) = watch::channel(None);
        let (all, lookup, name) =
            (Arc::clone(&self.entries), Arc::clone(&self.lookup), host.to_owned());
        // The system's resolver blocks, and cannot be cancelled.
        THREADS.run(move || {
            let found = lookup(&name).map(|it| all.lock().entry(name).or_default().addresses = it);
            tell.send_replace(Some(found));
        })?;
        entry.latest_lookup = Some((Instant::now(), outcome.clone()));
        Ok((outcome, true))
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        if self.cached_addresses(host).is_empty() {
            let (mut outcome, _) = self.refresh(host, Duration::ZERO)?;
            let ended = outcome.wait_for(Option::is_some).await.map_err(io::Error::other)?;
            if let Some(Err(error)) = &*ended {
                let same = error.raw_os_error().map(io::Error::from_raw_os_error);
                return Err(same.unwrap_or_else(|| io::Error::new(error.kind(), error.to_string())));
            }
        } else if let Ok((mut outcome, true)) = self.refresh(host, REFRESH_AFTER) {
            let _ = tokio::time::timeout(REFRESH_WAIT, outcome.wait_for(Option::is_some)).await;
        }
        Ok(self.cached_addresses(host))
    }
}

/// Returns the addresses of a host name, from the cache if DNS fails or is slow. An IP address is
/// returned as it is.
///
/// # Errors
/// Returns the resolver's error only if this process has never resolved the name.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    RESOLVER.resolve(host).await
}

/// Returns the cached addresses of a host name without a lookup. The result is empty for an unknown
/// name or an IP address.
pub fn cached_addresses(host: &str) -> Vec<IpAddr> {
    RESOLVER.cached_addresses(host)
}

fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Resolves the host of `host:port` in the background, for a later connection. It is cheap to call
/// often.
pub fn prefetch(address: &str) {
    if let Some((host, _)) =
        split_host_port(address).filter(|(host, _)| host.parse::<IpAddr>().is_err())
    {
        // A failure is ignored, because connecting repeats the lookup.
        let _ = RESOLVER.refresh(host, PREFETCH_REFRESH_AFTER);
    }
}

/// Connects to `host:port`, trying each of the host's addresses in turn.
///
/// # Errors
/// Fails if the name cannot be resolved, or with the last address's connection error.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    // Parse a socket address first, because only `SocketAddr` keeps the zone id of an IPv6 address.
    if let Ok(address) = address.parse::<SocketAddr>() {
        return TcpStream::connect(address).await;
    }
    let wrong = || io::Error::new(io::ErrorKind::InvalidInput, "the address is not host:port");
    let (host, port) = split_host_port(address).ok_or_else(wrong)?;
    let all: Vec<_> =
        resolve(host).await?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    TcpStream::connect(all.as_slice()).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn the_last_addresses_serve_while_dns_hangs_or_fails_and_new_ones_replace_them() {
        let (answer, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        let lookup = Arc::new(move |_: &str| answers.lock().recv().unwrap_or(Ok(Vec::new())));
        let names = CachingResolver { entries: Arc::default(), lookup };
        let ip = |last: u8| vec![IpAddr::from([10, 0, 0, last])];
        let away = || Err(io::Error::other("no answer"));
        assert_eq!(names.resolve("10.0.0.9").await.unwrap(), ip(9));

        answer.send(away()).unwrap();
        assert_eq!(names.resolve("db").await.unwrap_err().to_string(), "no answer");
        answer.send(Ok(ip(1))).unwrap();
        assert_eq!(names.resolve("db").await.unwrap(), ip(1));
        for (outcome, then) in [(away(), 1), (Ok(ip(2)), 2)] {
            let (mut lookup, is_new) = names.refresh("db", Duration::ZERO).unwrap();
            assert!(is_new && !names.refresh("db", Duration::ZERO).unwrap().1, "one at a time");
            assert_eq!(names.resolve("db").await.unwrap(), ip(1), "the lookup hangs");
            answer.send(outcome).unwrap();
            drop(lookup.wait_for(Option::is_some).await.unwrap());
            assert_eq!(names.cached_addresses("db"), ip(then));
        }
    }
}
