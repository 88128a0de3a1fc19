//! Faults that install an invalid certificate or rotate the certificate authority. A rejected
//! certificate is the evidence that the fault took effect.

use std::fs;
use std::time::Duration;

use regent_core::authz::AccessRole;
use regent_lab::databases::agent_config::agent_certificate_name;
use regent_lab::process::ProcessSignal as Signal;
use regent_rpc::pki::{self, CaRotationStep, CertificateRequest};
use regent_rpc::tls::WATCH_INTERVAL;

use super::Strike;
use crate::error::{Doing as _, Result, fail};
use crate::interrupt;
use crate::plan::{self, Certificate};
use crate::stage::{Stage, client};

/// Each process has read a changed file by then.
const READ: Duration = WATCH_INTERVAL.saturating_add(Duration::from_millis(700));
const LIFE: Duration = Duration::from_secs(2);
const REFUSALS: [&str; 5] = ["expired", "Expired", "revoked", "may not speak for", "node/9999"];

/// The request for a machine's own certificate.
pub(super) fn request(stage: &Stage, machine: &str) -> Result<CertificateRequest> {
    let mut request = match stage.node(machine) {
        Some(node) => CertificateRequest::new(AccessRole::Node, node.id.to_string()),
        None => CertificateRequest::new(
            AccessRole::Agent,
            agent_certificate_name(&stage.service(machine), machine),
        ),
    };
    request.names = vec![stage.address(machine)?.to_string(), "localhost".to_owned()];
    Ok(CertificateRequest { force: true, ..request })
}

pub fn spoil(strike: &Strike, is: Certificate) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let (lab, own) = (stage.lab(), request(stage, machine)?);
    let mut machines = strike.cast.machines(stage, &[plan::Role::Nodes])?;
    machines.push(machine.to_owned());
    let logs = strike.follow(&machines);
    let issued = pki::issue_with_lifetime(
        &lab.pki_dir(),
        &own,
        if is == Certificate::Expired { LIFE } else { 100_000 * LIFE },
    )?;
    match is {
        Certificate::Expired => {}
        Certificate::Revoked => fs::write(lab.revocation_list_path(), &issued.spiffe)?,
        Certificate::WrongName => {
            let name = if own.role == AccessRole::Node { "9999" } else { "other/pg9" }.to_owned();
            let other = pki::issue(&lab.pki_dir(), &CertificateRequest { name, ..own.clone() })?;
            fs::rename(other.key, &issued.key)?;
            fs::rename(other.cert, &issued.cert)?;
        }
    }
    strike.begin();
    // An open connection needs no handshake. So the process starts anew, once the certificate is bad.
    interrupt::sleep(if is == Certificate::Revoked { Duration::ZERO } else { LIFE + LIFE / 2 });
    if is != Certificate::Revoked {
        drop(stage.restart(machine, Signal::Kill));
    }
    strike.hold();
    let evidence = logs.show(&REFUSALS);
    stage.must(fs::write(lab.revocation_list_path(), "").map_err(Into::into));
    stage.must(pki::issue(&lab.pki_dir(), &own).map_err(Into::into));
    strike.start_again();
    evidence
}

/// The three steps of `regent pki rotate`, each once all processes have read the one before.
pub fn rotate(strike: &Strike) -> Result<String> {
    let (stage, lab) = (strike.stage, strike.stage.lab());
    // This copy of the lab keeps the old certificate.
    let old = regent_lab::Lab { dir: stage.base.join(&strike.name), ..lab.clone() };
    fs::create_dir_all(old.pki_dir())?;
    let (from, to) = (lab.certificates().admin, old.certificates().admin);
    fs::copy(from.cert, to.cert)?;
    fs::copy(from.key, to.key)?;
    strike.begin();
    for step in [CaRotationStep::Begin, CaRotationStep::Switch, CaRotationStep::Finish] {
        stage.must(pki::rotate(&lab.pki_dir(), step).map_err(Into::into));
        interrupt::sleep(READ);
    }
    fs::copy(lab.certificates().ca, old.certificates().ca)?;
    let asks = |lab: &regent_lab::Lab| -> Result<bool> {
        let ask = async { Ok(client(lab, &lab.endpoints(), LIFE)?.status().await.is_ok()) };
        stage.runtime.block_on(ask)
    };
    asks(&lab)?.then_some(()).doing("reach a node with the new certificate")?;
    if asks(&old)? {
        fail("the old certificate still counts")
    } else {
        Ok("the old certificate is refused".to_owned())
    }
}
