//! Certificates that end soon. An agent without a certificate loses its lease, and its database with it, so
//! people must hear of the end a month before.

use std::path::Path;
use std::time::Duration;

use super::identity::{Facts, until};
use super::{Expiry, Tls, facts, material};

const DAY: Duration = Duration::from_secs(86_400);
/// People need this long to notice, plan and renew.
const WARN_BEFORE: Duration = DAY.saturating_mul(30);
/// Shorter lives are renewed by machines, which are late when two thirds are over.
const SHORT_LIFE: Duration = DAY.saturating_mul(7);

/// Whether people must hear of a certificate that is valid for `left` more of its `life`.
fn is_soon(left: Duration, life: Duration) -> bool {
    left < if life < SHORT_LIFE { life / 3 } else { WARN_BEFORE }
}

fn warning(what: &str, left: Duration) -> String {
    match left.as_secs() {
        0 => format!("{what} has expired"),
        seconds if left < 2 * DAY => format!("{what} expires in {} hours", seconds / 3_600),
        seconds => format!("{what} expires in {} days", seconds / 86_400),
    }
}

fn of(what: &str, facts: &Facts) -> Option<String> {
    let left = until(facts.not_after);
    is_soon(left, facts.life()).then(|| warning(what, left))
}

/// Says that the first certificate of a PEM file ends soon; `what` names it. Silent where the file cannot be
/// read: its user says that.
pub fn expiry_of_file(what: &str, path: &Path) -> Option<String> {
    let chain = material::chain(path).ok()?;
    of(what, &facts(chain.first()?).ok()?)
}

/// The same for a certificate in DER.
pub fn expiry_of_der(what: &str, certificate: &[u8]) -> Option<String> {
    of(what, &facts(certificate).ok()?)
}

impl Tls {
    /// Says that a certificate of this process, or an authority, ends soon. For people.
    pub fn expiry_warnings(&self) -> Vec<String> {
        let material = self.material.load();
        let Expiry { ca, .. } = self.expires_in();
        let own = of("its certificate", &material.own);
        let ca = (ca < WARN_BEFORE).then(|| warning("its certificate authority", ca));
        own.into_iter().chain(ca).collect()
    }

    /// Says which certificates of connected peers end soon; each once, the most urgent first.
    pub fn expiring_peers(&self, counts: impl Fn(&str) -> bool) -> Vec<String> {
        let mut soon: Vec<(Duration, String)> = Vec::new();
        self.registry.each(|facts| {
            let left = until(facts.not_after);
            let named =
                facts.uris.first().filter(|name| is_soon(left, facts.life()) && counts(name));
            soon.extend(
                named.map(|name| (left, warning(&format!("the certificate of {name}"), left))),
            );
        });
        soon.sort();
        soon.dedup_by(|one, other| one.1 == other.1);
        soon.into_iter().map(|(_, text)| text).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_hear_of_a_certificate_a_month_before_and_of_a_short_one_when_its_renewal_is_late() {
        for (left, life, soon) in [
            (31 * DAY, 365 * DAY, false),
            (29 * DAY, 365 * DAY, true),
            (19 * DAY, 20 * DAY, true),
            (DAY / 2, DAY, false),
            (DAY / 4, DAY, true),
            (Duration::ZERO, DAY, true),
        ] {
            assert_eq!(is_soon(left, life), soon, "{left:?} of {life:?}");
        }
        assert_eq!(warning("it", 12 * DAY + DAY / 2), "it expires in 12 days");
        assert_eq!(warning("it", DAY), "it expires in 24 hours");
        assert_eq!(warning("it", Duration::ZERO), "it has expired");
    }
}
