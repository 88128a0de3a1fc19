//! Converts the endpoints of a service into DNS records: A and AAAA for IP addresses, CNAME for
//! host names, and SRV for ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::rdata::{CNAME, SRV};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use regent_core::id::Locality;
use regent_core::route::near::{Distance, ReadTier, read_tiers};
use regent_core::route::table::{RouteEndpoint, Routes};

use crate::zone::{QueriedRole, Zone, parse_dns_name};

/// The host part of an instance's declared address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DeclaredHost {
    Ip(IpAddr),
    Name(Name),
}

/// Parses a declared address into host and port. Returns `None` if DNS cannot express the address.
/// A host name inside this zone is rejected too, because it would create an alias loop.
pub(crate) fn parse_address(zone: &Zone, address: &str) -> Option<(DeclaredHost, u16)> {
    if let Ok(socket) = address.parse::<SocketAddr>() {
        return Some((DeclaredHost::Ip(socket.ip()), socket.port()));
    }
    let (host, port) = address.rsplit_once(':')?;
    let name = parse_dns_name(host).ok().filter(|name| !zone.contains(name))?;
    Some((DeclaredHost::Name(name), port.parse().ok()?))
}

/// Returns the instances that have `role`, grouped by distance, nearest first. Each group is
/// rotated by an offset that varies between queries, so that equally near instances take turns
/// being first.
pub(crate) fn endpoints<'a>(
    routes: &'a Routes,
    role: QueriedRole,
    place: &Locality,
    rotation: u16,
) -> Vec<ReadTier<'a>> {
    let mut tiers = match role {
        QueriedRole::Primary => {
            let primary = routes.write.primary().into_iter();
            let tier = |one| ReadTier { distance: Distance::Primary, endpoints: vec![one] };
            primary.map(tier).collect()
        }
        QueriedRole::Replicas => read_tiers(routes, place),
    };
    for tier in &mut tiers {
        let count = tier.endpoints.len();
        tier.endpoints.rotate_left(usize::from(rotation) % count.max(1));
    }
    tiers
}

/// Returns the address records of `tiers` for the queried `name`. Resolvers may reorder addresses,
/// so order cannot mark the primary as the last resort for reads. The primary is therefore included
/// only if no other instance is available.
pub(crate) fn address_records(
    zone: &Zone,
    name: &Name,
    record_type: RecordType,
    tiers: &[ReadTier<'_>],
) -> Vec<Record> {
    let hosts = |last_resort: bool| -> Vec<DeclaredHost> {
        let of = tiers.iter().filter(|tier| (tier.distance == Distance::Primary) == last_resort);
        let hosts =
            of.flat_map(|tier| &tier.endpoints).map(|one| parse_address(zone, &one.address));
        hosts.flatten().map(|(host, _)| host).collect()
    };
    let mut selected = hosts(false);
    if selected.is_empty() {
        selected = hosts(true);
    }
    host_records(zone, name, record_type, selected)
}

/// Returns the address or alias record of one instance.
pub(crate) fn instance_records(
    zone: &Zone,
    name: &Name,
    record_type: RecordType,
    one: &RouteEndpoint,
) -> Vec<Record> {
    let host = parse_address(zone, &one.address).map(|(host, _)| host);
    host_records(zone, name, record_type, host.into_iter().collect())
}

/// Builds address records for `hosts`, or a CNAME to the first host name if no host has an IP
/// address. The two are never mixed, because a CNAME must be the only record of its name and has a
/// single target (RFC 1034).
fn host_records(
    zone: &Zone,
    name: &Name,
    record_type: RecordType,
    hosts: Vec<DeclaredHost>,
) -> Vec<Record> {
    let mut seen = BTreeSet::new();
    let ips = hosts.iter().filter_map(|host| match host {
        DeclaredHost::Ip(ip) => Some(*ip),
        DeclaredHost::Name(_) => None,
    });
    let ips: Vec<_> = ips.filter(|ip| seen.insert(*ip)).collect();
    let record = |data| Record::from_rdata(name.clone(), zone.ttl, data);
    if ips.is_empty() {
        let alias = hosts.into_iter().find_map(|host| match host {
            DeclaredHost::Name(of) => Some(record(RData::CNAME(CNAME(of)))),
            DeclaredHost::Ip(_) => None,
        });
        return alias.into_iter().collect();
    }
    ips.into_iter().map(|ip| record(RData::from(ip))).filter(has_type(record_type)).collect()
}

fn has_type(record_type: RecordType) -> impl Fn(&Record) -> bool {
    move |record| record.record_type() == record_type
}

/// Returns the SRV records of `tiers`, and the address records of their targets. The nearest tier
/// gets the lowest priority number. An SRV target must not be an alias (RFC 2782), so an instance
/// declared by host name uses that name as its target.
pub(crate) fn srv_records(
    zone: &Zone,
    name: &Name,
    routes: &Routes,
    tiers: &[ReadTier<'_>],
) -> (Vec<Record>, Vec<Record>) {
    let (mut answers, mut more) = (Vec::new(), Vec::new());
    for (priority, tier) in (0..).zip(tiers) {
        for one in &tier.endpoints {
            let Some((host, port)) = parse_address(zone, &one.address) else { continue };
            let target = match host {
                DeclaredHost::Name(name) => name,
                DeclaredHost::Ip(ip) => {
                    let own = zone.instance_name(routes.service.as_str(), one.instance.as_str());
                    let Some(own) = own else { continue };
                    more.push(Record::from_rdata(own.clone(), zone.ttl, RData::from(ip)));
                    own
                }
            };
            let weight = u16::try_from(one.weight).unwrap_or(u16::MAX);
            let data = RData::SRV(SRV::new(priority, weight, port, target));
            answers.push(Record::from_rdata(name.clone(), zone.ttl, data));
        }
    }
    (answers, more)
}
