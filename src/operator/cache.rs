//! Caches lists of Kubernetes objects, so that reconciling an unchanged resource needs no API
//! request.
//!
//! A watch event or a write by this process invalidates a list. So, unlike a reflector, the cache
//! never shows a pod that the last reconciliation deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

/// Maximum age of a cached list, which limits staleness if a watch hangs.
const MAX_AGE: Duration = Duration::from_secs(30);
/// Limit on remembered objects that the API server normalized, since entries outlive their objects.
/// Forgetting an entry costs only one extra write.
const MAX_REWRITTEN: usize = 10_000;

/// Identifies a cached list by the kind's plural name and the namespace.
pub type CacheKey = (&'static str, String);

#[derive(Default)]
pub struct Cache(
    Mutex<BTreeMap<CacheKey, CachedList>>,
    Mutex<BTreeMap<String, NormalizedObjectDigests>>,
);

/// Digests of an applied manifest and of the stored object, for an object that the API server
/// normalized (such as `1024Mi` to `1Gi`).
pub type NormalizedObjectDigests = [String; 2];

#[derive(Default)]
struct CachedList {
    change_count: u64,
    list: Option<(Instant, Arc<[Value]>)>,
}

/// Issued on a cache miss. `Cache::fill` accepts it only if the list has not been invalidated
/// since, so that a stale response is never cached.
pub struct CacheFillToken(u64);

impl Cache {
    pub fn read(&self, key: &CacheKey) -> Result<Arc<[Value]>, CacheFillToken> {
        self.read_with_max_age(key, MAX_AGE)
    }

    pub fn read_with_max_age(
        &self,
        key: &CacheKey,
        max_age: Duration,
    ) -> Result<Arc<[Value]>, CacheFillToken> {
        let mut entries = self.0.lock();
        let entry = entries.entry(key.clone()).or_default();
        match &entry.list {
            Some((read_at, list)) if read_at.elapsed() < max_age => Ok(list.clone()),
            _ => Err(CacheFillToken(entry.change_count)),
        }
    }

    pub fn fill(&self, key: &CacheKey, ticket: CacheFillToken, list: Arc<[Value]>) {
        if let Some(entry) = self.0.lock().get_mut(key).filter(|it| it.change_count == ticket.0) {
            entry.list = Some((Instant::now(), list));
        }
    }

    pub fn record_server_normalized(&self, uid: &str, forms: NormalizedObjectDigests) {
        let mut all = self.1.lock();
        if all.len() >= MAX_REWRITTEN {
            all.clear();
        }
        all.insert(uid.to_owned(), forms);
    }

    pub fn is_server_normalized(&self, uid: &str, forms: &NormalizedObjectDigests) -> bool {
        self.1.lock().get(uid) == Some(forms)
    }

    pub fn invalidate(&self, key: &CacheKey) {
        if let Some(entry) = self.0.lock().get_mut(key) {
            *entry = CachedList { change_count: entry.change_count + 1, list: None };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_was_read_during_a_change_is_not_kept() {
        let (cache, key) = (Cache::default(), ("pods", "shop".to_owned()));
        let ticket = cache.read(&key).expect_err("empty");
        cache.invalidate(&key);
        cache.fill(&key, ticket, Arc::new([]));
        let ticket = cache.read(&key).expect_err("the list may be old");
        cache.fill(&key, ticket, Arc::new([]));
        assert!(cache.read(&key).is_ok());
    }
}
