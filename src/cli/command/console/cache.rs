//! Caches the coordinators' responses for all console viewers, so that more viewers do not add load
//! on the coordinators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::CliResult;

/// Number of keys at which entries not in use by a request are evicted. A limit is needed because
/// viewers choose the keys.
const MAX_KEYS: usize = 256;
/// How long a permission error is cached. The audit log records every denied call, so an open
/// browser tab must not retry often.
const DENIAL_TTL: Duration = Duration::from_secs(60);
/// How long other errors are cached. It is short so that the page recovers as soon as the
/// coordinators do.
const ERROR_TTL: Duration = Duration::from_millis(200);

/// A cached response and its expiry time.
type CacheSlot<T> = Arc<tokio::sync::Mutex<Option<(Instant, CliResult<Arc<T>>)>>>;

pub struct ResponseCache<T>(parking_lot::Mutex<BTreeMap<String, CacheSlot<T>>>);

impl<T> Default for ResponseCache<T> {
    fn default() -> Self {
        Self(parking_lot::Mutex::default())
    }
}

impl<T> ResponseCache<T> {
    /// Returns the cached or in-flight response for `key`, or else awaits `fetch` and caches a
    /// successful result for `ttl`. An expired response is never returned in place of an error.
    pub async fn get(
        &self,
        key: &str,
        ttl: Duration,
        fetch: impl Future<Output = CliResult<T>>,
    ) -> CliResult<Arc<T>> {
        let slot = self.slot(key);
        let mut kept = slot.lock().await;
        if let Some((_, answer)) = kept.as_ref().filter(|(until, _)| Instant::now() < *until) {
            return answer.clone();
        }
        let answer = fetch.await.map(Arc::new);
        let ttl = match &answer {
            Ok(_) => ttl,
            Err(error) if error.code == Some(tonic::Code::PermissionDenied) => DENIAL_TTL,
            Err(_) => ERROR_TTL,
        };
        *kept = Some((Instant::now() + ttl, answer.clone()));
        answer
    }

    fn slot(&self, key: &str) -> CacheSlot<T> {
        let mut slots = self.0.lock();
        if slots.len() >= MAX_KEYS {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        Arc::clone(slots.entry(key.to_owned()).or_default())
    }
}
