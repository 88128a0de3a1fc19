//! Shares one answer among all viewers, so that their number does not change the load on the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::CliResult;

/// Viewers choose the keys. At this number, the answers that no request waits for are dropped.
const MAX_KEYS: usize = 256;
/// The audit chain records denied calls, and an open tab must not fill it.
const DENIAL_TTL: Duration = Duration::from_secs(60);
/// The page must recover as soon as the nodes do.
const ERROR_TTL: Duration = Duration::from_millis(200);

/// An answer with the end of its life.
type CacheSlot<T> = Arc<tokio::sync::Mutex<Option<(Instant, CliResult<Arc<T>>)>>>;

pub struct ResponseCache<T>(parking_lot::Mutex<BTreeMap<String, CacheSlot<T>>>);

impl<T> Default for ResponseCache<T> {
    fn default() -> Self {
        Self(parking_lot::Mutex::default())
    }
}

impl<T> ResponseCache<T> {
    /// Awaits `fetch`, unless an answer is younger than `life` or on its way. An expired answer is never
    /// returned in the place of an error.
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
