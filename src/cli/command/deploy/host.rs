//! The hosts and the service that `regent deploy` generates files for. A host argument is written
//! as `NAME=IP`, `NAME=IP@ZONE` or `NAME=IP@REGION/ZONE`.

use std::net::IpAddr;
use std::str::FromStr;

use regent_core::id::ServiceName;

/// A machine in the new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployHost {
    /// The host name. It is also used for the host's output directory, its instance and its
    /// certificates.
    pub name: String,
    pub ip: IpAddr,
    pub region: String,
    pub zone: String,
}

/// The database service to deploy, and the hosts of its instances.
pub struct DeployedService {
    pub name: ServiceName,
    pub is_valkey: bool,
    pub hosts: Vec<DeployHost>,
    pub data_dir: String,
    pub port: u16,
}

impl FromStr for DeployHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, rest) =
            text.split_once('=').ok_or("use the form NAME=IP, for example db1=10.0.0.1")?;
        let (ip, place) = rest.split_once('@').unwrap_or((rest, ""));
        let (region, zone) = place.split_once('/').unwrap_or(("", place));
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
        if !is_plain || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            return Err(format!(
                "{name:?} is not a valid host name: use letters, digits, '.' and '-'"
            ));
        }
        let ip = ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified());
        let ip = ip.ok_or(
            "specify the IP address that the other hosts use to reach this host, without a \
                 port",
        )?;
        Ok(Self { name: name.to_owned(), ip, region: region.to_owned(), zone: zone.to_owned() })
    }
}
