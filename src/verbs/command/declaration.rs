//! Reads the file of a service for the verbs that take one.

use crate::declare::{self, Declaration};
use crate::error::{Context as _, Outcome};

/// Reads a declaration from a file, or with `-` from the standard input.
pub fn declaration(file: &std::path::Path) -> Outcome<Declaration> {
    declare::parse(&file.display().to_string(), &text_of(file)?)
}

pub(crate) fn text_of(file: &std::path::Path) -> Outcome<String> {
    let name = file.display();
    if file.as_os_str() == "-" {
        regent_rpc::text::bytes(std::io::stdin())
            .and_then(regent_rpc::text::decode)
            .or_usage(|| "cannot read stdin".to_owned())
    } else {
        regent_rpc::text::read(file).or_usage(|| format!("cannot read {name}"))
    }
}
