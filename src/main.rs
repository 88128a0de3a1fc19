//! Entry point of the `regent` binary. All logic is in `regent-cli`, so that it can be tested as a
//! library.

use std::process::ExitCode;

fn main() -> ExitCode {
    regent_cli::set_git_commit(env!("REGENT_COMMIT"));
    regent_cli::main()
}
