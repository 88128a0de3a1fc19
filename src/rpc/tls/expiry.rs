//! Warnings about certificates that expire soon. An agent without a valid certificate loses its
//! lease and therefore its database, so operators are warned a month in advance.

use std::path::Path;
use std::time::Duration;

use regent_core::reason;
use regent_core::reason::Reason;

use super::identity::{CertificateInfo, time_until};
use super::{Expiry, Tls, material, parse_certificate};

const DAY: Duration = Duration::from_secs(86_400);
/// The warning period, which gives operators time to notice, plan and renew.
const WARN_BEFORE: Duration = DAY.saturating_mul(30);
/// Certificates with a shorter lifetime are assumed to be renewed automatically, so the warning
/// starts only after two thirds of the lifetime.
const SHORT_LIFETIME: Duration = DAY.saturating_mul(7);

/// True if a certificate with the total lifetime `life` and `left` remaining needs an expiry
/// warning.
fn expires_soon(left: Duration, life: Duration) -> bool {
    left < if life < SHORT_LIFETIME { life / 3 } else { WARN_BEFORE }
}

fn describe_expiry(left: Duration) -> Reason {
    match left.as_secs() {
        0 => reason!(has_expired),
        seconds if left < 2 * DAY => reason!(expires_in_hours, hours = seconds / 3_600),
        seconds => reason!(expires_in_days, days = seconds / 86_400),
    }
}

/// Describes when the certificate expires, or returns `None` if no warning is due.
fn upcoming_expiry(facts: &CertificateInfo) -> Option<Reason> {
    let left = time_until(facts.not_after);
    expires_soon(left, facts.lifetime()).then(|| describe_expiry(left))
}

/// Returns a warning if the first certificate in a PEM file expires soon, using `what` as its
/// description. An unreadable file yields `None`, because the code that uses the file reports that
/// error.
pub fn expiry_of_file(what: &str, path: &Path) -> Option<String> {
    let chain = material::chain(path).ok()?;
    expiry_of_der(what, chain.first()?)
}

/// Returns a warning if a DER certificate expires soon, using `what` as its description.
pub fn expiry_of_der(what: &str, certificate: &[u8]) -> Option<String> {
    upcoming_expiry(&parse_certificate(certificate).ok()?).map(|when| format!("{what} {when}"))
}

impl Tls {
    /// Returns warnings if this process's certificate or a CA expires soon.
    #[doc(hidden)]
    pub fn expiry_warnings(&self) -> Vec<String> {
        self.expiry_reasons().iter().map(Reason::to_string).collect()
    }

    /// Returns the warnings about this process's certificate and its CAs as reason codes.
    #[doc(hidden)]
    pub fn expiry_reasons(&self) -> Vec<Reason> {
        let Expiry { ca, .. } = self.expires_in();
        let own = upcoming_expiry(&self.material.load().own_certificate)
            .map(|when| reason!(warn_certificate, when));
        let ca = (ca < WARN_BEFORE).then(|| reason!(warn_authority, when = describe_expiry(ca)));
        own.into_iter().chain(ca).collect()
    }

    /// Returns one warning for each connected peer whose certificate expires soon, the most urgent
    /// first. `counts` selects peers by SPIFFE URI.
    #[doc(hidden)]
    pub fn expiring_peers(&self, counts: impl Fn(&str) -> bool) -> Vec<String> {
        self.peer_expiry_reasons(counts).iter().map(Reason::to_string).collect()
    }

    /// Returns the warnings about connected peers' expiring certificates as reason codes.
    #[doc(hidden)]
    pub fn peer_expiry_reasons(&self, counts: impl Fn(&str) -> bool) -> Vec<Reason> {
        let mut soon: Vec<(Duration, String)> = Vec::new();
        self.registry.for_each_certificate(|facts| {
            let left = time_until(facts.not_after);
            let named = facts
                .uris
                .first()
                .filter(|name| expires_soon(left, facts.lifetime()) && counts(name));
            soon.extend(named.map(|name| (left, name.clone())));
        });
        soon.sort();
        let warning =
            |(left, name)| reason!(warn_peer_certificate, name, when = describe_expiry(left));
        let mut warnings: Vec<_> = soon.into_iter().map(warning).collect();
        warnings.dedup();
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_warns_a_month_ahead_or_for_a_short_certificate_when_its_renewal_is_late() {
        for (left, life, soon) in [
            (31 * DAY, 365 * DAY, false),
            (29 * DAY, 365 * DAY, true),
            (19 * DAY, 20 * DAY, true),
            (DAY / 2, DAY, false),
            (DAY / 4, DAY, true),
            (Duration::ZERO, DAY, true),
        ] {
            assert_eq!(expires_soon(left, life), soon, "{left:?} of {life:?}");
        }
        assert_eq!(describe_expiry(12 * DAY + DAY / 2).to_string(), "expires in 12 days");
        assert_eq!(describe_expiry(DAY).to_string(), "expires in 24 hours");
        assert_eq!(describe_expiry(Duration::ZERO).to_string(), "has expired");
    }
}
