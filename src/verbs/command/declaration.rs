//! Reads the file of a service for the verbs that take one.

use crate::declare::{self, Declaration};
use crate::error::{CliResult, ErrorContext as _};

/// Reads a declaration from a file, or with `-` from the standard input.
pub fn read_declaration(file: &std::path::Path) -> CliResult<Declaration> {
    declare::parse(&file.display().to_string(), &read_file_or_stdin(file)?)
}

pub(crate) fn read_file_or_stdin(file: &std::path::Path) -> CliResult<String> {
    let name = file.display();
    if file.as_os_str() == "-" {
        regent_rpc::text::read_bytes(std::io::stdin())
            .and_then(regent_rpc::text::decode)
            .or_usage(|| "cannot read stdin".to_owned())
    } else {
        regent_rpc::text::read(file).or_usage(|| format!("cannot read {name}"))
    }
}
