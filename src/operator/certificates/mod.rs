//! Certificates of nodes, instances, routers, users and the operator: from the operator's own
//! [`authority`], or from cert-manager. Both fill Secrets with `tls.crt`, `tls.key` and `ca.crt`.

mod authority;
mod rotation;
mod secrets;
#[cfg(test)]
mod tests;
mod x509;

pub use rotation::{bundle_metric, renew_and_rotate};
pub use secrets::{
    CertificateFiles, CertificateRequest, DIRECTORY, ensure, load, remove, secret_name,
};
