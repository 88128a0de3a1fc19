//! Which names there are: `<role>.<service>.<zone>`, `<instance>.<service>.<zone>`, and what lies
//! between and below.
//!
//! Names are compared without case, as DNS does. A service or an instance has a name here when its
//! own name is one label: letters, digits, `-` and `_`, at most 63 of them.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::Name;

/// Longest zone name. Below it there must be room for the longest instance of the longest service,
/// or for `_postgresql._tcp.replicas` of it.
const MAX_ZONE_BYTES: usize = 120;
/// Longest label (RFC 1035).
const MAX_LABEL_BYTES: usize = 63;

/// Why a text is no name of DNS.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDnsName {
    /// It is empty, or has an empty label.
    #[error("one of its dot-separated labels is empty")]
    Empty,
    /// A label is longer than DNS allows.
    #[error("the label {0:?} is longer than 63 bytes")]
    LongLabel(String),
    /// A character that does not belong there.
    #[error(
        "it contains {0:?}; only letters, digits, '-' and '_' are allowed, with dots between \
         labels"
    )]
    BadCharacter(char),
    /// The whole is too long.
    #[error("it is {0} bytes long, and the maximum is {MAX_ZONE_BYTES}")]
    Long(usize),
}

/// The label of a service's or an instance's name: lower case. `None`: it has none.
pub fn dns_label(name: &str) -> Option<String> {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    let is_label = (1..=MAX_LABEL_BYTES).contains(&name.len()) && name.chars().all(fits);
    is_label.then(|| name.to_ascii_lowercase())
}

/// A name of several labels, with or without the dot at its end.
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

/// The role that a name asks for.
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

/// What a name of the zone is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueriedName {
    /// The zone itself.
    Apex,
    /// This server at `ns.<zone>`, if the configuration names no other server. A service called
    /// `ns` still has its names below that.
    Server,
    /// A name of a service, or a name below it. The service must exist.
    Of { service: String, part: ServiceQuery },
    /// No service could have it.
    Nothing,
}

/// The part of a service that a name asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ServiceQuery {
    /// There are no records at the name itself, but there are names below it.
    Between,
    /// The addresses of the instances that have a role.
    Role(QueriedRole),
    /// The same instances with ports and order.
    Ports(QueriedRole),
    /// The address of an instance, whatever its role.
    Instance(String),
    /// There is no such name.
    Unknown,
}

/// The zone that is answered for.
#[derive(Clone, Debug)]
pub struct Zone {
    pub(crate) origin: Name,
    /// How long answers may be kept, in seconds.
    pub(crate) ttl: u32,
    /// Its servers; the first is named in the SOA, too.
    pub(crate) servers: Vec<Name>,
    /// Address of [`Asked::Server`].
    pub(crate) own_address: Option<IpAddr>,
    /// Whether `ns.<zone>` is this server.
    uses_default_ns: bool,
}

impl Zone {
    /// Zone `origin`, whose answers may be kept for `ttl` seconds. `servers` are its name servers,
    /// as the zone above names them. If there are none, the server is `ns.<zone>`, which is at
    /// `listens`.
    ///
    /// # Errors
    /// What is wrong with `origin` or one of `servers`.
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

    /// What `name`, which lies in the zone, is.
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

    /// `<instance>.<service>.<zone>`, where there is such a name that is the instance's alone.
    pub(crate) fn instance_name(&self, service: &str, instance: &str) -> Option<Name> {
        let (service, instance) = (dns_label(service)?, dns_label(instance)?);
        if QueriedRole::from_label(&instance).is_some() {
            return None;
        }
        let of_service = self.origin.prepend_label(service.as_bytes()).ok()?;
        of_service.prepend_label(instance.as_bytes()).ok()
    }

    /// Why an instance cannot be found here; `None`: it can be found.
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

/// A label in the form that is compared; `None`: no name of this zone looks like this.
fn normalize_label(label: &[u8]) -> Option<String> {
    dns_label(std::str::from_utf8(label).ok()?)
}
