//! Serves the current routes over DNS, to every client that can reach the port.
//!
//! A coordinator that is starting or stopping answers SERVFAIL, so that the client asks another
//! coordinator. A client would believe "no such name" or "no address", and cache that answer for
//! its TTL.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use regent_core::id::{Locality, ServiceName};
use regent_core::route::table::Routes;
use regent_dns::{
    DnsSockets, QueryOutcome, RouteSource, ServiceLookup, TcpLimits, Zone, dns_label, serve,
};
use tokio::sync::watch;

use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::http::metrics::LabelEnum;
use crate::routes::{INITIAL_LIVENESS_WAIT, NewestRouteTable};
use crate::runtime::run::CoordinatorRunError;

/// Number of file descriptors that the DNS server may use for its connections and ports.
pub const MAX_OPEN_FILES: usize = 130;
/// Poll interval while waiting for the coordinator to become ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between updates of the name table while services are being declared.
const NAME_UPDATE_INTERVAL: Duration = Duration::from_millis(50);

impl LabelEnum for QueryOutcome {
    const ALL: &'static [&'static str] = &[
        "answered",
        "no_data",
        "no_name",
        "not_here",
        "refused",
        "malformed",
        "not_implemented",
        "bad_version",
        "dropped",
    ];
    fn label_index(self) -> usize {
        self as usize
    }
}

/// The bound DNS sockets, and the zone that is served on them.
pub struct DnsListener {
    ports: DnsSockets,
    zone: Zone,
    /// The local address of the sockets.
    pub address: SocketAddr,
}

/// Binds the DNS sockets. Returns `None` if DNS is not configured.
///
/// # Errors
/// [`CoordinatorRunError::Listen`].
pub async fn bind_sockets(config: &NodeConfig) -> Result<Option<DnsListener>, CoordinatorRunError> {
    let Some(dns) = &config.dns else { return Ok(None) };
    let failed =
        |source| CoordinatorRunError::Listen { address: format!("{} (DNS)", dns.listen), source };
    // The listen address and the zone were already validated with the rest of the configuration.
    let wrong = || failed(std::io::ErrorKind::InvalidInput.into());
    let at = dns.listen.parse().map_err(|_| wrong())?;
    let ports = DnsSockets::open(at).await.map_err(failed)?;
    let address = ports.address().map_err(failed)?;
    let Some(zone) = dns.zone(address) else { return Err(wrong()) };
    Ok(Some(DnsListener { ports, zone, address }))
}

/// Starts the tasks that answer DNS queries for as long as the coordinator runs.
pub fn spawn_server(context: &Arc<NodeContext>, opened: DnsListener) {
    let DnsListener { ports, zone, address } = opened;
    tracing::info!(%address, "answering DNS");
    let source = Arc::new(DnsSource {
        context: context.clone(),
        zone: zone.clone(),
        names: ArcSwapOption::empty(),
        followed: Mutex::default(),
    });
    context.background_tasks.spawn("names of DNS", source.clone().update_names_forever());
    context.background_tasks.spawn("DNS", serve(ports, zone, source, TcpLimits::default()));
}

/// The services by DNS label, and this coordinator's locality.
struct DnsNameTable {
    services: HashMap<String, ServiceName>,
    locality: Locality,
}

/// Looks up this coordinator's routes for the DNS server, by the service's DNS label.
struct DnsSource {
    context: Arc<NodeContext>,
    zone: Zone,
    /// The name table. `None` until the coordinator can answer queries.
    names: ArcSwapOption<DnsNameTable>,
    /// The route subscriptions. A service is subscribed at its first query, so that its routes are
    /// ready for later ones.
    followed: Mutex<HashMap<ServiceName, watch::Receiver<NewestRouteTable>>>,
}

impl RouteSource for DnsSource {
    fn find(&self, label: &str) -> ServiceLookup {
        let names = self.names.load();
        let Some(names) = names.as_ref().filter(|_| !self.context.is_stopping()) else {
            return ServiceLookup::NotHere;
        };
        let Some(service) = names.services.get(label) else { return ServiceLookup::Nothing };
        match self.context.routes.current_table(service).or_else(|| self.follow(service)) {
            Some(Some(routes)) => ServiceLookup::Routes(routes),
            // The service was removed a moment ago.
            Some(None) => ServiceLookup::Nothing,
            None => ServiceLookup::NotHere,
        }
    }

    fn serial(&self) -> u32 {
        // DNS serial numbers wrap around, and are compared accordingly (RFC 1982).
        (self.context.state.read().revision().0 & u64::from(u32::MAX)) as u32
    }

    fn client_locality(&self) -> Locality {
        self.names.load().as_ref().map(|names| names.locality.clone()).unwrap_or_default()
    }

    fn record_outcome(&self, outcome: QueryOutcome) {
        self.context.metrics.dns_questions.inc(outcome);
    }
}

impl DnsSource {
    /// Subscribes to a service's routes at its first query, and returns them. `None` if the
    /// subscription fails.
    fn follow(&self, service: &ServiceName) -> Option<NewestRouteTable> {
        let table_receiver = {
            let state = self.context.state.read();
            self.context.routes.subscribe(&state, service)
        };
        let table_receiver = match table_receiver {
            Ok(table_receiver) => table_receiver,
            Err(status) => {
                tracing::warn!(
                    %service,
                    why = status.message(),
                    "cannot track which instances serve a service, so DNS queries for that \
                     service cannot be answered"
                );
                return None;
            }
        };
        let routes = table_receiver.borrow().clone();
        if let Some(routes) = &routes {
            self.warn_of_omitted_instances(routes);
        }
        self.followed.lock().insert(service.clone(), table_receiver);
        Some(routes)
    }

    fn warn_of_omitted_instances(&self, routes: &Routes) {
        let service = &routes.service;
        for one in &routes.all {
            let (instance, address) = (one.instance.as_str(), one.address.as_str());
            if let Some(why) = self.zone.exclusion_reason(service.as_str(), instance, address) {
                tracing::warn!(
                    %service,
                    instance,
                    address,
                    why,
                    "an instance cannot be published in DNS, so it is omitted from DNS answers"
                );
            }
        }
    }

    /// Keeps the name table up to date, starting once this coordinator knows which instances are
    /// primaries.
    async fn update_names_forever(self: Arc<Self>) {
        while !self.context.health.readiness().is_ready() {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        // Wait until this coordinator has seen a renewal of every live session, so that it does not
        // wrongly deny that a primary exists.
        tokio::time::sleep(INITIAL_LIVENESS_WAIT).await;
        let mut declared = self.context.routes.watch_declarations();
        let mut left_out = BTreeSet::new();
        loop {
            declared.mark_unchanged();
            self.update_names(&mut left_out);
            if declared.changed().await.is_err() {
                // This cannot happen while this task holds the coordinator's context, which owns
                // the sender.
                return;
            }
            tokio::time::sleep(NAME_UPDATE_INTERVAL).await;
        }
    }

    fn update_names(&self, left_out: &mut BTreeSet<ServiceName>) {
        let names: Vec<ServiceName> =
            self.context.state.read().services().keys().cloned().collect();
        let node = self.context.node;
        let status = self.context.leadership.status();
        let own = status.members.iter().find(|(id, _, _)| *id == node);
        let locality = own.map(|(_, member, _)| member.locality.clone()).unwrap_or_default();
        let (services, left) = by_label(names);
        for (service, why) in &left {
            if !left_out.contains(service) {
                tracing::warn!(
                    %service,
                    why,
                    "a service cannot be published in DNS, so it is omitted from DNS answers"
                );
            }
        }
        *left_out = left.into_iter().map(|(service, _)| service).collect();
        self.followed.lock().retain(|service, _| {
            dns_label(service.as_str()).is_some_and(|label| services.get(&label) == Some(service))
        });
        self.names.store(Some(Arc::new(DnsNameTable { services, locality })));
    }
}

/// Maps DNS labels to services, and also returns the services that get no label. If names differ
/// only in case, only the lowercase name gets the label, so that a label never moves to another
/// service.
fn by_label(
    names: Vec<ServiceName>,
) -> (HashMap<String, ServiceName>, Vec<(ServiceName, &'static str)>) {
    let mut left = Vec::new();
    let mut all: HashMap<String, Vec<ServiceName>> = HashMap::new();
    for name in names {
        match dns_label(name.as_str()) {
            Some(label) => all.entry(label).or_default().push(name),
            None => left.push((
                name,
                "its name is not a valid DNS label (at most 63 letters, digits, '-' and '_')",
            )),
        }
    }
    let mut services = HashMap::new();
    for (label, names) in all {
        let alone = names.len() == 1;
        for name in names {
            if alone || name.as_str() == label {
                services.insert(label.clone(), name);
            } else {
                left.push((
                    name,
                    "its name differs from another service's name only in case, which DNS ignores",
                ));
            }
        }
    }
    (services, left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_label_is_one_services_and_a_later_one_does_not_take_it() {
        let long = "x".repeat(64);
        let names = ["Billing", "ORDERS", "Orders", "orders", "A", "a_1-x", "a.b", "a/b", &long];
        let names = names.map(|name| name.parse().expect("a name"));
        let (services, left) = by_label(names.into());
        let mut got: Vec<_> = services.iter().map(|(l, s)| format!("{l}={s}")).collect();
        got.sort();
        assert_eq!(got, ["a=A", "a_1-x=a_1-x", "billing=Billing", "orders=orders"]);
        let left: BTreeSet<_> = left.iter().map(|(service, _)| service.as_str()).collect();
        assert_eq!(left, BTreeSet::from(["ORDERS", "Orders", "a.b", "a/b", &long]));
        // Neither name is spelled as the label, so neither service gets it.
        let two = ["ORDERS", "Orders"].map(|name| name.parse().expect("a name"));
        assert!(by_label(two.into()).0.is_empty());
    }
}
