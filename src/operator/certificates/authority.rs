//! The operator's certificate authority (CA): when it reissues a certificate, and the three steps
//! of a CA rotation.
//!
//! The trust bundle lists the current CA first, so each step has a different bundle. The kubelet
//! replaces all files of a Secret atomically, so a process that reports a step's bundle also has
//! that step's certificate.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::CertificateFiles;
use super::x509::{self, CertificateAndKey, CertificateSummary};
use crate::error::{Error, Result};
use crate::object::{secret_data, secret_text};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationStep {
    Idle,
    /// The trust bundle contains the new CA too, but the old CA still signs.
    Begin,
    /// The new CA signs, and the trust bundle still contains the old CA.
    Switch,
    /// The trust bundle contains only the new CA.
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationProgress {
    pub step: RotationStep,
    /// The start of the step, in seconds since 1970.
    pub since: i64,
    /// Value of `spec.certificates.authority` when the last rotation began.
    pub number: i64,
}

#[derive(Clone, PartialEq)]
pub struct OperatorCa {
    current: CertificateAndKey,
    /// During a rotation, the next or the previous CA. Empty otherwise.
    other: CertificateAndKey,
    pub progress: RotationProgress,
}

impl OperatorCa {
    /// Creates the CA from `fresh`. If the previous CA's Secret was lost, `in_use` is the bundle
    /// that pods still trust, and a rotation begins that replaces it without an outage.
    pub fn new(fresh: CertificateAndKey, in_use: Option<String>, number: i64, now: i64) -> Self {
        let (current, other, step) = match in_use {
            Some(cert) => {
                (CertificateAndKey { cert, key: String::new() }, fresh, RotationStep::Begin)
            }
            None => (fresh, CertificateAndKey::default(), RotationStep::Idle),
        };
        Self { current, other, progress: RotationProgress { step, since: now, number } }
    }

    pub fn read(secret: &Value) -> Option<Self> {
        let text = |key| secret_text(secret, key).unwrap_or_default();
        CertificateSummary::read(&text("ca.crt"))?;
        Some(Self {
            current: CertificateAndKey { cert: text("ca.crt"), key: text("ca.key") },
            other: CertificateAndKey { cert: text("other.crt"), key: text("other.key") },
            progress: serde_json::from_str(&text("rotation")).ok()?,
        })
    }

    /// Returns the `data` field of the Secret that stores the CA.
    pub fn to_secret_data(&self) -> Value {
        secret_data(&[
            ("ca.crt", &self.current.cert),
            ("ca.key", &self.current.key),
            ("other.crt", &self.other.cert),
            ("other.key", &self.other.key),
            ("rotation", &json!(self.progress).to_string()),
        ])
    }

    pub fn trust_bundle(&self) -> String {
        format!("{}{}", self.current.cert, self.other.cert)
    }

    fn is_key_lost(&self) -> bool {
        self.current.key.is_empty()
    }

    /// Returns the files that a workload's Secret should contain. The existing certificate and key
    /// are kept unless they are due for renewal or no longer match the names, lifetime or CA.
    pub fn issue_or_keep_certificate(
        &self,
        present: Option<CertificateFiles>,
        uri: &str,
        names: &[String],
        lifetime: i64,
        now: i64,
    ) -> Result<CertificateFiles> {
        let signer = CertificateSummary::read(&self.current.cert).map(|it| it.subject);
        let is_good = |leaf: CertificateSummary| {
            leaf.covers(uri, names)
                && !leaf.is_renewal_due(now)
                && leaf.lifetime == lifetime
                && (self.is_key_lost() || Some(leaf.issuer) == signer)
        };
        if let Some(kept) =
            present.filter(|it| CertificateSummary::read(&it.cert).is_some_and(is_good))
        {
            return Ok(CertificateFiles { ca: self.trust_bundle(), ..kept });
        }
        let signer = if self.is_key_lost() { &self.other } else { &self.current };
        let CertificateAndKey { cert, key } =
            x509::issue_leaf(signer, uri, names, now, lifetime).map_err(Error::other)?;
        Ok(CertificateFiles { cert, key, ca: self.trust_bundle() })
    }

    /// Returns true if a rotation may start or move to its next step. `is_loaded` means that every
    /// process reports the current bundle. `pause` is the minimum step duration in seconds, for
    /// applications, which do not report their bundle.
    pub fn may_advance_rotation(&self, number: i64, is_loaded: bool, pause: i64, now: i64) -> bool {
        match self.progress.step {
            RotationStep::Idle => {
                // Test for inequality, because a recreated `Coordinator` resource may have a lower
                // number.
                number != self.progress.number
                    || CertificateSummary::read(&self.current.cert)
                        .is_some_and(|it| it.is_renewal_due(now))
            }
            RotationStep::Begin | RotationStep::Switch => {
                is_loaded && now >= self.progress.since + pause
            }
            RotationStep::Finish => is_loaded,
        }
    }

    pub fn advance_rotation(&mut self, trust_domain: &str, number: i64, now: i64) -> Result<()> {
        self.progress.step = match self.progress.step {
            RotationStep::Idle => {
                self.other = x509::generate_ca(trust_domain, now).map_err(Error::other)?;
                self.progress.number = number;
                RotationStep::Begin
            }
            RotationStep::Begin => {
                std::mem::swap(&mut self.current, &mut self.other);
                RotationStep::Switch
            }
            RotationStep::Switch => {
                self.other = CertificateAndKey::default();
                RotationStep::Finish
            }
            RotationStep::Finish => RotationStep::Idle,
        };
        self.progress.since = now;
        Ok(())
    }
}
