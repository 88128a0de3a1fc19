//! A standalone fencer binary for the tests of this crate. In production, the fencer runs as the
//! hidden `fencer` subcommand of `regent`. This binary takes the same arguments:
//! `regent-fencer fencer <stage> ...`.

use std::process::ExitCode;

fn main() -> ExitCode {
    regent_faults::init_fault_injection();
    let done = regent_fencer::FencerOptions::parse(std::env::args_os().skip(2))
        .map_err(|e| Box::new(e) as Box<dyn std::error::Error>)
        .and_then(|options| regent_fencer::run(&options).map_err(Into::into));
    match done {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{error}: {:?}", error.source());
            ExitCode::FAILURE
        }
    }
}
