//! The deny list: certificates and identities that are refused even though a trusted CA signed
//! them.
//!
//! It accepts the formats that openssl, cfssl and step print. A line of bare digits denies every
//! certificate that those digits could identify.

use std::collections::BTreeSet;

use regent_core::authz::Principal;

use super::identity::CertificateInfo;

/// Number of hex digits in a SHA-1. It is also the maximum for a serial number, which has at most
/// 20 bytes (RFC 5280, 4.1.2.2).
const SHA1_DIGITS: usize = 40;
const SHA256_DIGITS: usize = 64;
const MAX_DECIMAL_DIGITS: usize = 49;
/// A serial number with at least this many digits is assumed to be random, so it is safe to match
/// it as both hex and decimal, and against CAs. A shorter one is not: `12` must deny neither the
/// serial `0c` nor a CA that also has the serial `12`.
const MIN_RANDOM_SERIAL_DIGITS: usize = 16;
const SYNTAX_HINT: &str = "use spiffe://TRUST/ROLE/NAME, serial:HEX or sha256:HEX";

/// A certificate or identity on the deny list. Digits are lowercase hex, and a serial number has no
/// leading zeros.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DenyListEntry {
    Serial(String),
    Sha1(String),
    Sha256(String),
    Identity(String),
}

/// The parsed content of the `revoked` file.
#[derive(Clone, Debug, Default)]
pub struct DenyList {
    entries: BTreeSet<DenyListEntry>,
    /// One warning for each line that cannot match any certificate. Such lines do not prevent
    /// startup, because earlier releases accepted them.
    pub idle: Vec<String>,
}

fn hex(text: &str) -> Option<String> {
    let digits = text.strip_prefix("0x").unwrap_or(text).replace(':', "");
    (!digits.is_empty() && digits.bytes().all(|it| it.is_ascii_hexdigit())).then_some(digits)
}

fn serial(hex: &str) -> DenyListEntry {
    DenyListEntry::Serial(hex.trim_start_matches('0').to_owned())
}

fn decimal_serial(text: &str) -> Option<DenyListEntry> {
    let number = (text.len() <= MAX_DECIMAL_DIGITS && text.bytes().all(|it| it.is_ascii_digit()))
        .then(|| x509_parser::num_bigint::BigUint::parse_bytes(text.as_bytes(), 10))??;
    Some(serial(&number.to_str_radix(16)))
}

/// Returns the serial numbers that `text` could mean, in hex or decimal.
fn serials(text: &str) -> Vec<DenyListEntry> {
    let plain = hex(text).filter(|it| it.trim_start_matches('0').len() <= SHA1_DIGITS);
    let decimal = decimal_serial(text).filter(|_| text.len() >= MIN_RANDOM_SERIAL_DIGITS);
    plain.map(|it| serial(&it)).into_iter().chain(decimal).collect()
}

fn fingerprint(text: &str) -> Option<DenyListEntry> {
    let digits = hex(text)?;
    match digits.len() {
        SHA1_DIGITS => Some(DenyListEntry::Sha1(digits)),
        SHA256_DIGITS => Some(DenyListEntry::Sha256(digits)),
        _ => None,
    }
}

/// Parses a line into entries, with a warning if they cannot match any certificate. Returns no
/// entries if the line is malformed.
fn parse_line(line: &str, trust: &str) -> (Vec<DenyListEntry>, Option<String>) {
    let uri = line.strip_prefix("URI:").unwrap_or(line);
    if uri.starts_with("spiffe://") {
        let why = match Principal::from_spiffe(uri, trust) {
            Err(error) => Some(error.to_string()),
            Ok(it) if it.name.ends_with('/') || it.name.contains([' ', '\t', ',', ';', '*']) => {
                Some("specify one identity, without a wildcard or a trailing slash".to_owned())
            }
            Ok(_) => None,
        };
        return (vec![DenyListEntry::Identity(uri.to_owned())], why);
    }
    let line = line.to_ascii_lowercase().replace(['"', ' ', '\t'], "");
    let line = line.trim_end_matches(',');
    let after = |labels: &[&str]| labels.iter().find_map(|label| line.strip_prefix(label));
    let entries = if let Some(value) = after(&["serial:", "serial="]) {
        serials(value)
    } else if let Some(value) = after(&["serialnumber:", "serial_number:"]) {
        // The value is `4660 (0x1234)`, or just one of those two notations.
        let number = value.split('(').next().unwrap_or_default();
        decimal_serial(number).map_or_else(|| serials(number), |it| vec![it])
    } else if let Some(value) =
        after(&["sha256:", "sha256fingerprint=", "sha1:", "sha1fingerprint="])
    {
        match (fingerprint(value), hex(value)) {
            (None, Some(digits)) => {
                let why =
                    format!("it has {} digits, but a SHA-256 has {SHA256_DIGITS}", digits.len());
                return (vec![DenyListEntry::Sha256(digits)], Some(why));
            }
            (entry, _) => entry.into_iter().collect(),
        }
    } else {
        serials(line).into_iter().chain(fingerprint(line)).collect()
    };
    (entries, None)
}

/// Returns the entries that would match this certificate.
fn entries_for(facts: &CertificateInfo) -> [DenyListEntry; 3] {
    [
        DenyListEntry::Serial(facts.serial.clone()),
        DenyListEntry::Sha256(facts.fingerprint.clone()),
        DenyListEntry::Sha1(facts.sha1.clone()),
    ]
}

impl DenyList {
    /// Parses the deny list. A malformed line is an error, because ignoring it could admit a peer
    /// that the operator meant to block.
    pub fn parse(text: &str, trust: &str) -> Result<Self, String> {
        let mut list = Self::default();
        for (at, line) in text.lines().enumerate() {
            let (number, line) = (at + 1, line.split('#').next().unwrap_or_default().trim());
            if line.is_empty() {
                continue;
            }
            let (entries, idle) = parse_line(line, trust);
            if entries.is_empty() {
                return Err(format!("line {number}: {line:?} cannot be parsed; {SYNTAX_HINT}"));
            }
            list.idle.extend(
                idle.map(|why| format!("line {number} cannot match any certificate: {why}")),
            );
            list.entries.extend(entries);
        }
        Ok(list)
    }

    fn first_match(&self, names: impl IntoIterator<Item = DenyListEntry>) -> Option<String> {
        names.into_iter().find(|it| self.entries.contains(it)).map(|it| match it {
            DenyListEntry::Serial(digits) => format!("serial:{digits}"),
            DenyListEntry::Sha1(digits) => format!("sha1:{digits}"),
            DenyListEntry::Sha256(digits) => format!("sha256:{digits}"),
            DenyListEntry::Identity(uri) => uri,
        })
    }

    /// Returns the entry that denies a peer's leaf certificate, if any.
    pub(super) fn denies(&self, facts: &CertificateInfo) -> Option<String> {
        self.first_match(
            entries_for(facts)
                .into_iter()
                .chain(facts.uris.iter().cloned().map(DenyListEntry::Identity)),
        )
    }

    pub(super) fn denies_identity(&self, uri: String) -> bool {
        self.entries.contains(&DenyListEntry::Identity(uri))
    }

    /// Returns the entry that denies this CA certificate, if any.
    pub(super) fn denies_authority(&self, facts: &CertificateInfo) -> Option<String> {
        let is_unique = |it: &DenyListEntry| {
            !matches!(
                it,
                DenyListEntry::Serial(digits) if digits.len() < MIN_RANDOM_SERIAL_DIGITS
            )
        };
        self.first_match(entries_for(facts).into_iter().filter(is_unique))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SERIAL: &str = "1a2b3c4d5e6f708192a3b4c5d6e7f801";

    fn facts(serial: &str) -> CertificateInfo {
        CertificateInfo {
            uris: vec!["spiffe://t/client/x".to_owned()],
            serial: serial.to_owned(),
            fingerprint: "ab".repeat(32),
            sha1: "cd".repeat(20),
            not_before: 0,
            not_after: 0,
        }
    }

    fn list(text: &str) -> DenyList {
        DenyList::parse(text, "t").expect(text)
    }

    #[test]
    fn each_form_that_a_tool_prints_denies_its_certificate() {
        let decimal = u128::from_str_radix(SERIAL, 16).expect("digits");
        let (sha256, sha1) = (["AB"; 32].join(":"), ["CD"; 20].join(":"));
        for line in [
            "# gone\nspiffe://t/client/x # left\n\n".to_owned(),
            "    URI:spiffe://t/client/x".to_owned(),
            format!("serial:00:{SERIAL}"),
            format!("serial={}", SERIAL.to_uppercase()),
            format!("Serial Number: {decimal} (0x{SERIAL})"),
            format!("  \"serial_number\": \"{decimal}\","),
            format!("0x{SERIAL}"),
            decimal.to_string(),
            format!("sha256 Fingerprint={sha256}"),
            format!("SHA1 Fingerprint={sha1}"),
            format!("sha256:{sha256}"),
            "ab".repeat(32),
            sha1,
        ] {
            let list = list(&line);
            assert!(list.denies(&facts(SERIAL)).is_some() && list.idle.is_empty(), "{line}");
        }
    }

    #[test]
    fn a_short_serial_has_one_meaning() {
        assert!(list("12").denies(&facts("12")).is_some());
        assert_eq!(list("12").denies(&facts("c")), None);
        assert_eq!(list("Serial Number: 12 (0xc)").denies(&facts("12")), None);
        assert_eq!(list("12").denies_authority(&facts("12")), None);
        assert!(list(SERIAL).denies_authority(&facts(SERIAL)).is_some());
    }

    #[test]
    fn a_line_that_denies_nothing_is_named_and_leaves_the_others_in_force() {
        for line in [
            "sha256:abc",
            "spiffe://other/client/x",
            "spiffe://t/clients/x",
            "spiffe://t/client/x/",
            "spiffe://t/client/*",
            "spiffe://t/client/x ; left",
            "spiffe://t/client/x, spiffe://t/client/y",
        ] {
            let list = list(&format!("12\n{line}"));
            assert!(
                matches!(&list.idle[..], [why] if why.starts_with("line 2")),
                "{line}: {list:?}"
            );
            assert!(list.denies(&facts("12")).is_some());
        }
    }

    #[test]
    fn a_line_that_cannot_be_read_is_an_error_that_names_it() {
        for line in ["client/x", "serial:xyz", "*", "Serial Number:", &"ab".repeat(31)] {
            let problem = DenyList::parse(&format!("serial:12\n{line}\n"), "t").expect_err(line);
            assert!(problem.contains("line 2") && problem.contains(line), "{problem}");
        }
    }

    proptest! {
        #[test]
        fn a_random_serial_alone_is_denied_in_each_notation(number in (1_u128 << 64)..u128::MAX) {
            for line in [format!("{number}"), format!("{number:X}"), format!("serial=00{number:x}")] {
                let denies = |it: u128| list(&line).denies(&facts(&format!("{it:x}"))).is_some();
                prop_assert!(denies(number) && !denies(number + 1), "{}", line);
            }
        }

        #[test]
        fn each_line_is_an_entry_or_an_error(
            line in "(serial[:=]|Serial Number: |sha256:|spiffe://|0x)?\\PC{1,70}"
        ) {
            let is_blank = line.split('#').next().unwrap_or_default().trim().is_empty();
            let read = DenyList::parse(&line, "t");
            prop_assert!(read.map_or(true, |list| list.entries.is_empty() == is_blank));
        }
    }
}
