//! Reads hand-written text files, such as configurations, declarations and passwords.
//!
//! Windows editors may save UTF-16, or UTF-8 with a byte order mark. The mark is removed, and any
//! encoding other than UTF-8 causes an error that explains how to save the file.

use std::io::{Error, ErrorKind, Read, Result};
use std::path::Path;

/// Maximum file size in MiB. The TOML parser needs twenty times as much memory.
const MAX_MIB: u64 = 4;

/// Reads a file as UTF-8 text.
///
/// # Errors
/// Fails if the file is unreadable, too large or not UTF-8. An encoding error identifies the line
/// or the encoding.
pub fn read(path: &Path) -> Result<String> {
    decode(read_bytes_limited(std::fs::File::open(path)?)?)
}

/// Reads all bytes from a file or pipe, and stops at the size limit.
///
/// # Errors
/// Fails if the input is unreadable or too large.
pub fn read_bytes_limited(from: impl Read) -> Result<Vec<u8>> {
    let (mut bytes, most) = (Vec::new(), MAX_MIB << 20);
    match from.take(most + 1).read_to_end(&mut bytes)? as u64 > most {
        true => {
            Err(invalid_data(format!("it is larger than {MAX_MIB} MiB; is it the right file?")))
        }
        false => Ok(bytes),
    }
}

/// Decodes bytes from a file or stdin as UTF-8 text, without any byte order mark.
///
/// # Errors
/// The same encoding errors as for [`read`].
pub fn decode(bytes: Vec<u8>) -> Result<String> {
    // A zero byte indicates UTF-16, in which half of the bytes of most text are zero.
    if bytes.starts_with(&[0xff, 0xfe]) || bytes.starts_with(&[0xfe, 0xff]) || bytes.contains(&0) {
        return Err(invalid_data("it is saved as UTF-16; save it as UTF-8".to_owned()));
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        invalid_data(format!(
            "line {line} has a character that is not UTF-8; save the file as UTF-8"
        ))
    })?;
    Ok(match text.strip_prefix('\u{feff}') {
        Some(rest) => rest.to_owned(),
        None => text,
    })
}

fn invalid_data(why: String) -> Error {
    Error::new(ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::{decode, read_bytes_limited};

    #[test]
    fn an_endless_input_is_refused_at_the_limit() {
        let why = read_bytes_limited(std::io::repeat(b'a')).expect_err("too large").to_string();
        assert!(why.contains("larger than 4 MiB"), "{why}");
    }

    #[test]
    fn a_text_is_read_with_and_without_a_mark() {
        assert_eq!(decode(b"a = 1\n".to_vec()).expect("plain"), "a = 1\n");
        assert_eq!(decode(b"\xef\xbb\xbfa = 1\n".to_vec()).expect("with a mark"), "a = 1\n");
    }

    #[test]
    fn another_encoding_is_named_with_the_way_out() {
        let utf16: Vec<u8> = "a = 1".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16.clone(), [vec![0xff, 0xfe], utf16].concat()] {
            let why = decode(bytes).expect_err("UTF-16").to_string();
            assert!(why.contains("UTF-16") && why.contains("save it as UTF-8"), "{why}");
        }
        let why = decode(b"# one\n# caf\xe9\n".to_vec()).expect_err("Latin-1").to_string();
        assert!(why.contains("line 2"), "{why}");
    }
}
