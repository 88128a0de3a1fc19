//! Faults in which the DNS resolver does not respond, fails, or returns an outdated address. The
//! queries that it received show whether a fault took effect.

use regent_lab::process::ProcessSignal as Signal;

use super::Strike;
use super::strike::counted;
use crate::error::Result;
use crate::plan::Answers;

pub fn spoil(strike: &Strike, answers: Answers) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let address = stage.address(machine)?;
    stage.resolver.fail_for(address, answers);
    strike.begin();
    // An open connection needs no name. So the agent starts anew.
    let restarted = stage.restart(machine, Signal::Kill);
    strike.hold();
    let queries = stage.resolver.mend_for(address);
    restarted.and_then(|()| counted(queries, "queries answered so"))
}
