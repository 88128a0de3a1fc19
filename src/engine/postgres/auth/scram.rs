//! Creates SCRAM verifiers for Regent's roles, and checks whether a stored verifier matches a
//! password.
//!
//! A normal verifier uses thousands of iterations to slow down the guessing of human-chosen
//! passwords. Regent's generated passwords have 256 random bits and cannot be guessed at any speed,
//! so their verifiers use one iteration. More would only delay every check that needs a new
//! session, and every standby that reconnects to a new primary.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest, Sha256};

use crate::orders::Secret;

const SHA256_BLOCK_BYTES: usize = 64;
/// Maximum iteration count that is checked. A role can store its own verifier, and a huge count
/// would keep the agent busy.
const MAX_ROUNDS: u32 = 1 << 20;

/// Length of a [`Secret::random`] in hexadecimal digits. A shorter password was chosen by an
/// operator.
const RANDOM_PASSWORD_LEN: usize = 64;

/// Returns the SCRAM verifier to store for the password of one of Regent's roles.
pub(crate) fn verifier(secret: &Secret) -> String {
    match secret.0.len() < RANDOM_PASSWORD_LEN {
        true => standard_verifier(secret),
        false => single_round_verifier(secret, rand::random()),
    }
}

/// Returns a verifier with the normal iteration count, for a password that a person may have
/// chosen.
pub(crate) fn standard_verifier(secret: &Secret) -> String {
    postgres_protocol::password::scram_sha_256(secret.0.as_bytes())
}

/// Returns true if `stored`, a value from `pg_authid`, is a verifier of this password.
pub(crate) fn matches_password(stored: &str, secret: &Secret) -> bool {
    let again = || {
        let (rounds, rest) = stored.strip_prefix("SCRAM-SHA-256$")?.split_once(':')?;
        let salt = BASE64_STANDARD.decode(rest.split_once('$')?.0).ok()?;
        let rounds = rounds.parse().ok().filter(|it| *it <= MAX_ROUNDS)?;
        // PostgreSQL uses the raw password if SASLprep rejects it.
        let prepared = stringprep::saslprep(&secret.0);
        Some(derive(prepared.as_deref().unwrap_or(&secret.0), &salt, rounds))
    };
    again().is_some_and(|it| it == stored)
}

fn single_round_verifier(secret: &Secret, salt: [u8; 16]) -> String {
    derive(&secret.0, &salt, 1)
}

/// Derives a SCRAM-SHA-256 verifier as in RFC 5802, using the first block of PBKDF2.
fn derive(password: &str, salt: &[u8], rounds: u32) -> String {
    let mut round = hmac(password.as_bytes(), &[salt, &1u32.to_be_bytes()].concat());
    let mut salted = round;
    for _ in 1..rounds {
        round = hmac(password.as_bytes(), &round);
        salted.iter_mut().zip(round).for_each(|(sum, byte)| *sum ^= byte);
    }
    let stored = Sha256::digest(hmac(&salted, b"Client Key"));
    let server = hmac(&salted, b"Server Key");
    let [salt, stored, server] = [salt, &stored, &server].map(|it| BASE64_STANDARD.encode(it));
    format!("SCRAM-SHA-256${rounds}:{salt}${stored}:{server}")
}

/// Computes HMAC-SHA-256 as in RFC 2104.
fn hmac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let mut padded = [0u8; SHA256_BLOCK_BYTES];
    match key.len() > SHA256_BLOCK_BYTES {
        true => padded[..32].copy_from_slice(&Sha256::digest(key)),
        false => padded[..key.len()].copy_from_slice(key),
    }
    let with = |pad: u8| padded.map(|byte| byte ^ pad);
    let inner = Sha256::new().chain_update(with(0x36)).chain_update(message).finalize();
    Sha256::new().chain_update(with(0x5c)).chain_update(inner).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn the_hmac_is_that_of_rfc_4231() {
        let short = hmac(&[0x0b; 20], b"Hi There");
        assert_eq!(hex(&short), "b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7");
        let long = hmac(&[0xaa; 131], b"Test Using Larger Than Block-Size Key - Hash Key First");
        assert_eq!(hex(&long), "60e431591ee0b67f0d8a26aacbf5b77f8e0bc6213728c5140546040f0ee37f54");
    }

    #[test]
    fn a_stored_verifier_belongs_to_its_password_only() {
        for password in ["plain", "with\u{a0}space", "\u{7}bell"].map(Secret::of) {
            let stored = standard_verifier(&password);
            assert!(
                matches_password(&stored, &password)
                    && !matches_password(&stored, &Secret::of("other")),
                "{stored}"
            );
        }
        assert!(!matches_password("md50123", &Secret::of("plain")));
    }

    #[test]
    fn a_verifier_has_one_round_and_a_salt_of_its_own() {
        let secret = Secret::random();
        assert!(verifier(&secret).starts_with("SCRAM-SHA-256$1:"));
        assert_ne!(verifier(&secret), verifier(&secret));
        assert_eq!(
            single_round_verifier(&secret, [7; 16]),
            single_round_verifier(&secret, [7; 16])
        );
    }
}
