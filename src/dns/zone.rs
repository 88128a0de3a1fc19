//! Defines the names in Regent's DNS zone: `<role>.<service>.<zone>`,
//! `<instance>.<service>.<zone>`, their parent names, and the SRV names below a role.
//!
//! Names are compared case-insensitively. A service or instance appears in DNS only if its name is
//! a valid label: at most 63 letters, digits, `-` and `_`.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;

/// Maximum length of the zone name. It leaves space for the longest service label plus either the
/// longest instance label or `_postgresql._tcp.replicas`.
const MAX_ZONE_BYTES: usize = 120;
/// Longest label (RFC 1035).
const MAX_LABEL_BYTES: usize = 63;

/// The reason why a string is not a valid DNS name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDnsName {
    /// The name is empty, or contains an empty label.
    #[error("one of its dot-separated labels is empty")]
    Empty,
    /// A label is longer than DNS allows.
    #[error("the label {0:?} is longer than 63 bytes")]
    LongLabel(String),
    /// The name contains a character that is not allowed in a label.
    #[error(
        "it contains {0:?}; only letters, digits, '-' and '_' are allowed, with dots between \
         labels"
    )]
    BadCharacter(char),
    /// The name as a whole is too long.
    #[error("it is {0} bytes long, and the maximum is {MAX_ZONE_BYTES}")]
    Long(usize),
}

/// Returns the lowercase DNS label for a service or instance name, or `None` if the name is not a
/// valid label.
pub fn dns_label(name: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let is_label = (1..=MAX_LABEL_BYTES).contains(&name.len()) && name.chars().all(fits);
    is_label.then(|| name.to_ascii_lowercase())
}

/// Parses a DNS name, with or without a trailing dot.
pub(crate) fn parse_dns_name(text: &str) -> Result<Name, InvalidDnsName> {
    let text = text.strip_suffix('.').unwrap_or(text);
    if text.len() > MAX_ZONE_BYTES * 2 {
        return Err(InvalidDnsName::Long(text.len()));
    }
    let mut labels = Vec::new();
    for part in text.split('.') {
        let label =
            dns_label(part).ok_or_else(|| match part.chars().find(|c| !is_label_char(*c)) {
                Some(c) => InvalidDnsName::BadCharacter(c),
                None if part.is_empty() => InvalidDnsName::Empty,
                None => InvalidDnsName::LongLabel(part.to_owned()),
            })?;
        labels.push(label.into_bytes());
    }
    let labels = labels.iter().map(Vec::as_slice);
    Name::from_labels(labels).map_err(|_| InvalidDnsName::Long(text.len()))
}

fn is_label_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_')
}

/// The database role that a queried DNS name selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueriedRole {
    Primary,
    Replicas,
}

impl QueriedRole {
    fn from_label(label: &str) -> Option<Self> {
        match label {
            "primary" => Some(Self::Primary),
            "replicas" => Some(Self::Replicas),
            _ => None,
        }
    }
}

/// Classification of a queried name that lies within the zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueriedName {
    /// The zone itself.
    Apex,
    /// `ns.<zone>`, which refers to this server unless other name servers are configured. A service
    /// called `ns` can still use the names below it.
    Server,
    /// The name of a service, or a name below it. The caller must still check that the service
    /// exists.
    Of { service: String, part: ServiceQuery },
    /// The name contains an invalid label, so it cannot belong to any service.
    Nothing,
}

/// What a queried DNS name selects within a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ServiceQuery {
    /// An empty non-terminal: the name has no records itself, but names exist below it.
    Between,
    /// The addresses of the instances that have a role.
    Role(QueriedRole),
    /// The SRV records, with ports and priorities, of the instances that have a role.
    Ports(QueriedRole),
    /// The address of an instance, whatever its role.
    Instance(String),
    /// There is no such name.
    Unknown,
}

/// The DNS zone for which this server is authoritative.
#[derive(Clone, Debug)]
pub struct Zone {
    pub(crate) origin: Name,
    /// How long resolvers may cache a response, in seconds.
    pub(crate) ttl: u32,
    /// The zone's name servers. The first also appears in the SOA record.
    pub(crate) servers: Vec<Name>,
    /// IP address of `ns.<zone>`. `None` if other name servers are configured, or if this server
    /// listens on all addresses.
    pub(crate) own_address: Option<IpAddr>,
    /// Whether `ns.<zone>` is this server.
    uses_default_ns: bool,
}

impl Zone {
    /// Creates the zone `origin` with a TTL of `ttl` seconds. `servers` are its name servers, as
    /// delegated by the parent zone. If the list is empty, the name server is `ns.<zone>` at the
    /// address `listens`.
    ///
    /// # Errors
    /// Fails if `origin` or one of `servers` is not a valid DNS name.
    pub fn new(
        origin: &str,
        ttl: u32,
        servers: &[String],
        listens: SocketAddr,
    ) -> Result<Self, InvalidDnsName> {
        let origin = parse_dns_name(origin)?;
        if origin.len() > MAX_ZONE_BYTES {
            return Err(InvalidDnsName::Long(origin.len()));
        }
        let mut servers: Vec<_> =
            servers.iter().map(|name| parse_dns_name(name)).collect::<Result<_, _>>()?;
        let uses_default_ns = servers.is_empty();
        if uses_default_ns {
            let own_address =
                origin.prepend_label("ns").map_err(|_| InvalidDnsName::Long(origin.len()))?;
            servers.push(own_address);
        }
        let own_address = Some(listens.ip()).filter(|ip| uses_default_ns && !ip.is_unspecified());
        Ok(Self { origin, ttl, servers, own_address, uses_default_ns })
    }

    /// Whether `name` lies in the zone.
    pub(crate) fn contains(&self, name: &Name) -> bool {
        self.origin.zone_of(name)
    }

    /// Classifies `name`, which must lie within the zone.
    pub(crate) fn classify(&self, name: &Name) -> QueriedName {
        let above = usize::from(self.origin.num_labels());
        let labels: Option<Vec<String>> = name.iter().map(normalize_label).collect();
        let Some(labels) = labels else { return QueriedName::Nothing };
        let below = &labels[..labels.len().saturating_sub(above)];
        let below: Vec<&str> = below.iter().map(String::as_str).collect();
        let Some((service, of_it)) = below.split_last() else { return QueriedName::Apex };
        let part = match of_it {
            [] if self.uses_default_ns && *service == "ns" => return QueriedName::Server,
            [] => ServiceQuery::Between,
            [one] => match QueriedRole::from_label(one) {
                Some(role) => ServiceQuery::Role(role),
                None => ServiceQuery::Instance((*one).to_owned()),
            },
            ["_tcp", role] if QueriedRole::from_label(role).is_some() => ServiceQuery::Between,
            ["_postgresql", "_tcp", role] => {
                QueriedRole::from_label(role).map_or(ServiceQuery::Unknown, ServiceQuery::Ports)
            }
            _ => ServiceQuery::Unknown,
        };
        QueriedName::Of { service: (*service).to_owned(), part }
    }

    /// Returns `<instance>.<service>.<zone>`, or `None` if a label is invalid or the instance is
    /// named like a role (`primary` or `replicas`).
    pub(crate) fn instance_name(&self, service: &str, instance: &str) -> Option<Name> {
        let (service, instance) = (dns_label(service)?, dns_label(instance)?);
        if QueriedRole::from_label(&instance).is_some() {
            return None;
        }
        let of_service = self.origin.prepend_label(service.as_bytes()).ok()?;
        of_service.prepend_label(instance.as_bytes()).ok()
    }

    /// Returns the reason why an instance cannot be published in DNS, or `None` if it can.
    pub fn exclusion_reason(
        &self,
        service: &str,
        instance: &str,
        address: &str,
    ) -> Option<&'static str> {
        match crate::records::parse_address(self, address) {
            None => Some(
                "its address is not a valid DNS name, or is a name inside Regent's own DNS zone",
            ),
            Some((crate::records::DeclaredHost::Name(_), _)) => None,
            Some((crate::records::DeclaredHost::Ip(_), _)) => {
                let none = self.instance_name(service, instance).is_none();
                none.then_some(
                    "its name cannot be used as a DNS label of its own, so SRV records cannot \
                     list it",
                )
            }
        }
    }
}

/// Converts a queried label to lowercase for comparison. Returns `None` if it is not a valid label
/// in this zone.
fn normalize_label(label: &[u8]) -> Option<String> {
    dns_label(std::str::from_utf8(label).ok()?)
}
