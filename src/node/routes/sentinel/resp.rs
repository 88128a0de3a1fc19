//! The subset of the Redis protocol (RESP2 and RESP3) that Sentinel discovery needs.

use std::borrow::Cow;
use std::io::{self, ErrorKind};

/// Maximum size of a command. Discovery commands are all shorter.
const MAX_COMMAND_BYTES: usize = 4_096;

pub(super) enum RespValue {
    Status(Cow<'static, str>),
    Error(&'static str),
    Text(String),
    Number(usize),
    Null,
    List(Vec<RespValue>),
    Map(Vec<(&'static str, RespValue)>),
    Push(Vec<RespValue>),
}

pub(super) fn text(text: impl ToString) -> RespValue {
    RespValue::Text(text.to_string())
}

impl RespValue {
    pub fn encode(&self, is_version_3: bool) -> String {
        let all =
            |items: &[Self]| String::from_iter(items.iter().map(|it| it.encode(is_version_3)));
        match self {
            Self::Status(line) => format!("+{line}\r\n"),
            Self::Error(line) => format!("-{line}\r\n"),
            Self::Text(text) => format!("${}\r\n{text}\r\n", text.len()),
            Self::Number(number) => format!(":{number}\r\n"),
            Self::Null => if is_version_3 { "_\r\n" } else { "*-1\r\n" }.to_owned(),
            Self::Push(items) if is_version_3 => format!(">{}\r\n{}", items.len(), all(items)),
            Self::List(items) | Self::Push(items) => format!("*{}\r\n{}", items.len(), all(items)),
            Self::Map(pairs) => {
                let (mark, count) =
                    if is_version_3 { ('%', pairs.len()) } else { ('*', 2 * pairs.len()) };
                let pairs = pairs
                    .iter()
                    .map(|(key, it)| text(key).encode(false) + it.encode(is_version_3).as_str());
                format!("{mark}{count}\r\n{}", String::from_iter(pairs))
            }
        }
    }
}

/// Removes and returns the first command in `input`, or returns `None` if it is still incomplete.
pub(super) fn take_command(input: &mut Vec<u8>) -> io::Result<Option<Vec<String>>> {
    let mut rest = &input[..];
    match parse_command(&mut rest) {
        Ok(words) => {
            let taken = input.len() - rest.len();
            input.drain(..taken);
            Ok(Some(words))
        }
        Err(ErrorKind::UnexpectedEof) if input.len() <= MAX_COMMAND_BYTES => Ok(None),
        Err(kind) => Err(kind.into()),
    }
}

fn parse_command(rest: &mut &[u8]) -> Result<Vec<String>, ErrorKind> {
    let number = |line: &str, mark| {
        let number = line.strip_prefix(mark).and_then(|it: &str| it.trim_end().parse::<u16>().ok());
        number.map(usize::from).ok_or(ErrorKind::InvalidData)
    };
    let head = parse_line(rest)?;
    if !head.starts_with('*') {
        return Ok(head.split_whitespace().map(str::to_owned).collect());
    }
    let word = |_| {
        let length = number(&parse_line(rest)?, '$')?;
        let bytes = rest.split_off(..length + 2).ok_or(ErrorKind::UnexpectedEof)?;
        Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
    };
    (0..number(&head, '*')?).map(word).collect()
}

fn parse_line(rest: &mut &[u8]) -> Result<String, ErrorKind> {
    let line = rest.iter().position(|byte| *byte == b'\n').and_then(|end| rest.split_off(..=end));
    Ok(String::from_utf8_lossy(line.ok_or(ErrorKind::UnexpectedEof)?).into_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn commands_arrive_whole_however_their_bytes_are_cut() {
        let (mut input, mut commands) = (Vec::new(), Vec::new());
        for byte in b"*2\r\n$4\r\nPING\r\n$3\r\na\r\n\r\nsentinel  masters\r\n" {
            input.push(*byte);
            commands.extend(take_command(&mut input).unwrap());
        }
        assert_eq!(commands, [["PING", "a\r\n"], ["sentinel", "masters"]]);
    }

    #[test]
    fn a_malformed_or_endless_command_ends_the_connection() {
        for bytes in [&b"*-1\r\n"[..], b"*1\r\n:1\r\n", b"*1\r\n$99999999999\r\n", &[b'x'; 5_000]] {
            assert!(take_command(&mut bytes.to_vec()).is_err());
        }
    }
}
