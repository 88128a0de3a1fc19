//! Reads a service's declaration file for the commands that take one as an argument.

use crate::declare::{self, Declaration};
use crate::error::{CliResult, ErrorContext as _};

/// Reads and parses a service declaration from `file`, or from standard input if `file` is `-`.
pub fn read_declaration(file: &std::path::Path) -> CliResult<Declaration> {
    declare::parse(&file.display().to_string(), &read_file_or_stdin(file)?)
}

pub(crate) fn read_file_or_stdin(file: &std::path::Path) -> CliResult<String> {
    let name = file.display();
    if file.as_os_str() == "-" {
        regent_rpc::text::read_bytes_limited(std::io::stdin())
            .and_then(regent_rpc::text::decode)
            .or_usage(|| "cannot read stdin".to_owned())
    } else {
        regent_rpc::text::read(file).or_usage(|| format!("cannot read {name}"))
    }
}
