//! Indexes watchers by name and by prefix, so that the watchers of a change are found without
//! scanning the others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::mailbox::Watcher;
use super::{WatchFilter, WatchTopic};

/// The watchers of one name or prefix, keyed by id so that removal takes O(log n).
type Watchers = BTreeMap<u64, Arc<Watcher>>;

#[derive(Default)]
struct TopicIndex {
    exact: HashMap<Box<str>, Watchers>,
    prefixes: HashMap<Box<str>, Watchers>,
    /// Number of watched prefixes of each length. A name is looked up once per length.
    prefix_lengths: BTreeMap<usize, usize>,
}

/// All watchers of this coordinator, indexed by topic and filter.
#[derive(Default)]
pub(super) struct WatcherIndex {
    elections: TopicIndex,
    services: TopicIndex,
    count: usize,
}

impl WatcherIndex {
    fn topic(&self, topic: WatchTopic) -> &TopicIndex {
        match topic {
            WatchTopic::Elections => &self.elections,
            WatchTopic::Services => &self.services,
        }
    }

    fn topic_mut(&mut self, topic: WatchTopic) -> &mut TopicIndex {
        match topic {
            WatchTopic::Elections => &mut self.elections,
            WatchTopic::Services => &mut self.services,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn insert(&mut self, watcher: Arc<Watcher>) {
        self.count += 1;
        let topic = self.topic_mut(watcher.topic);
        let watchers = match &watcher.filter {
            WatchFilter::One(name) => topic.exact.entry(name.as_str().into()).or_default(),
            WatchFilter::Prefix(prefix) => {
                let watchers = topic.prefixes.entry(prefix.as_str().into()).or_default();
                if watchers.is_empty() {
                    *topic.prefix_lengths.entry(prefix.len()).or_default() += 1;
                }
                watchers
            }
        };
        watchers.insert(watcher.id, watcher);
    }

    /// Removes a watcher; returns whether it was there.
    pub(super) fn remove(&mut self, watcher: &Watcher) -> bool {
        let topic = self.topic_mut(watcher.topic);
        let removed = match &watcher.filter {
            WatchFilter::One(name) => {
                let Some(watchers) = topic.exact.get_mut(name.as_str()) else { return false };
                let removed = watchers.remove(&watcher.id).is_some();
                if watchers.is_empty() {
                    topic.exact.remove(name.as_str());
                }
                removed
            }
            WatchFilter::Prefix(prefix) => {
                let Some(watchers) = topic.prefixes.get_mut(prefix.as_str()) else { return false };
                let removed = watchers.remove(&watcher.id).is_some();
                if watchers.is_empty() {
                    topic.prefixes.remove(prefix.as_str());
                    if let Some(count) = topic.prefix_lengths.get_mut(&prefix.len()) {
                        *count -= 1;
                        if *count == 0 {
                            topic.prefix_lengths.remove(&prefix.len());
                        }
                    }
                }
                removed
            }
        };
        self.count -= usize::from(removed);
        removed
    }

    /// Returns the watchers whose filter is exactly `name`.
    pub(super) fn exact(
        &self,
        topic: WatchTopic,
        name: &str,
    ) -> impl Iterator<Item = &Arc<Watcher>> {
        self.topic(topic).exact.get(name).into_iter().flat_map(BTreeMap::values)
    }

    /// Returns the watched prefixes of `name`, each with its watchers.
    pub(super) fn prefixes<'a>(
        &'a self,
        topic: WatchTopic,
        name: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Watchers)> {
        let topic = self.topic(topic);
        let lengths = topic.prefix_lengths.range(..=name.len());
        lengths.filter_map(move |(length, _)| {
            let (prefix, watchers) = topic.prefixes.get_key_value(name.get(..*length)?)?;
            Some((prefix.as_ref(), watchers))
        })
    }

    /// Returns all watchers whose filter matches `name`.
    pub(super) fn watchers_of<'a>(
        &'a self,
        topic: WatchTopic,
        name: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Watcher>> {
        let by_prefix = self.prefixes(topic, name).flat_map(|(_, watchers)| watchers.values());
        self.exact(topic, name).chain(by_prefix)
    }

    pub(super) fn all(&self, topic: WatchTopic) -> impl Iterator<Item = &Arc<Watcher>> {
        let topic = self.topic(topic);
        topic.exact.values().chain(topic.prefixes.values()).flat_map(BTreeMap::values)
    }

    /// Removes and returns the watchers for which `which` returns true.
    pub(super) fn drain(&mut self, which: impl Fn(&Watcher) -> bool) -> Vec<Arc<Watcher>> {
        let everybody = WatchTopic::ALL.iter().flat_map(|topic| self.all(*topic));
        let out: Vec<Arc<Watcher>> = everybody.filter(|w| which(w)).cloned().collect();
        for watcher in &out {
            self.remove(watcher);
        }
        out
    }
}
