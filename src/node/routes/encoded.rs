//! Caches encoded route tables, so that a table is encoded once for all subscribers in the same
//! zone.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use regent_core::id::{Locality, ServiceName};
use regent_core::route::table::Routes;
use regent_rpc::convert::routing::routes_to_proto;
use regent_rpc::pb::v1;

/// Audiences without subscribers are pruned only once the map has at least this many entries.
const PRUNE_THRESHOLD: usize = 64;

/// The subscribers to one service's routes from one zone, who all receive the same bytes.
pub struct RouteSubscriberGroup {
    service: ServiceName,
    client: Locality,
    last: Mutex<Option<EncodedTable>>,
}

/// The most recently encoded route table, and its bytes.
struct EncodedTable {
    routes: Weak<Routes>,
    bytes: Bytes,
}

/// The groups of route subscribers, by service and client zone.
#[derive(Default)]
pub struct RouteSubscriberGroups(
    Mutex<HashMap<(ServiceName, Locality), Weak<RouteSubscriberGroup>>>,
);

impl RouteSubscriberGroups {
    /// Returns the group of subscribers to `service` in the zone of `client`. The client's host is
    /// ignored, because routes prefer instances only by zone.
    pub fn group_for(&self, service: ServiceName, client: Locality) -> Arc<RouteSubscriberGroup> {
        let client = Locality { host: String::new(), ..client };
        let mut all = self.0.lock();
        let key = (service, client);
        if let Some(known) = all.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        if all.len() >= PRUNE_THRESHOLD && all.len() == all.capacity() {
            all.retain(|_, audience| audience.strong_count() > 0);
        }
        let (service, client) = key.clone();
        let new = Arc::new(RouteSubscriberGroup { service, client, last: Mutex::new(None) });
        all.insert(key, Arc::downgrade(&new));
        new
    }
}

impl RouteSubscriberGroup {
    pub fn service(&self) -> &ServiceName {
        &self.service
    }

    /// Encodes `routes` as a `WatchRoutesResponse` without a stamp. Protobuf messages can be
    /// concatenated, so each stream prepends its own stamp.
    pub fn encode_routes(&self, routes: &Arc<Routes>) -> Bytes {
        let mut last = self.last.lock();
        let same = |last: &&EncodedTable| std::ptr::eq(last.routes.as_ptr(), Arc::as_ptr(routes));
        if let Some(last) = last.as_ref().filter(same) {
            return last.bytes.clone();
        }
        // Keep the lock while encoding, because the other subscribers are about to request the same
        // bytes.
        let table = routes_to_proto(routes, &self.client);
        let message = v1::WatchRoutesResponse { stamp: None, routes: Some(table) };
        let bytes = Bytes::from(message.encode_to_vec());
        *last = Some(EncodedTable { routes: Arc::downgrade(routes), bytes: bytes.clone() });
        bytes
    }
}

#[cfg(test)]
mod tests {
    use regent_core::id::{Epoch, Incarnation, Revision};
    use regent_core::route::table::{NoWriteRouteReason, WriteRoute};

    use super::*;

    fn table() -> Arc<Routes> {
        let (service, at) = ("s".parse().expect("a name"), (Incarnation::default(), Revision(1)));
        let write = WriteRoute::Nobody(NoWriteRouteReason::Lapsed);
        Arc::new(Routes {
            service,
            epoch: Epoch::NONE,
            at,
            write,
            former: None,
            reads: Vec::new(),
            reads_unknown: false,
            partition: None,
            all: Vec::new(),
        })
    }

    fn from(all: &RouteSubscriberGroups, zone: &str, host: &str) -> Arc<RouteSubscriberGroup> {
        let (region, zone, host) = (String::new(), zone.to_owned(), host.to_owned());
        all.group_for("s".parse().expect("a name"), Locality { region, zone, host })
    }

    #[test]
    fn followers_from_one_place_share_what_is_encoded_until_the_table_is_another() {
        let (all, old, new) = (RouteSubscriberGroups::default(), table(), table());
        let (one, same, other) =
            (from(&all, "a", "h1"), from(&all, "a", "h2"), from(&all, "b", ""));
        let bytes = one.encode_routes(&old);
        assert_eq!(same.encode_routes(&old).as_ptr(), bytes.as_ptr(), "the very same bytes");
        assert_ne!(other.encode_routes(&old).as_ptr(), bytes.as_ptr());
        let newer = same.encode_routes(&new).as_ptr();
        assert_ne!(newer, bytes.as_ptr(), "another table is encoded anew, whatever it says");
        assert_eq!(one.encode_routes(&new).as_ptr(), newer);
        let message = v1::WatchRoutesResponse::decode(bytes).expect("a message");
        assert_eq!(message.routes, Some(routes_to_proto(&old, &Locality::default())));
    }

    /// Unused audiences must make room, because a client may name any place.
    #[test]
    fn audiences_without_members_are_pruned() {
        let all = RouteSubscriberGroups::default();
        let stays = from(&all, "stays", "");
        for at in 0..10_000 {
            from(&all, &at.to_string(), "");
        }
        assert!(all.0.lock().len() < 4 * PRUNE_THRESHOLD);
        assert!(Arc::ptr_eq(&stays, &from(&all, "stays", "")));
    }
}
