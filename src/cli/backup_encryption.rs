//! Encrypts and decrypts backups of the coordinators' state by running the `age` program
//! (age-encryption.org).
//!
//! The `age` library would add 75 crates to the binary that fences databases, and the program also
//! supports SSH keys and hardware tokens. The plaintext passes only through pipes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::error::{CliError, CliResult};

const MAGIC: &[u8; 19] = b"age-encryption.org/";

/// Writes a backup file, either directly or encrypted through `age`.
pub struct BackupFileWriter {
    file: File,
    age: Option<Child>,
}

fn age_unavailable_error(error: io::Error) -> CliError {
    CliError::usage("cannot run the encryption program `age`")
        .caused_by(error)
        .hint("install the `age` package")
}

fn first_error_line(stderr: &[u8]) -> String {
    String::from_utf8_lossy(stderr).lines().next().unwrap_or_default().to_owned()
}

/// Returns the `age` command that encrypts for these public keys, after checking that `age` accepts
/// them. Returns `None` if `keys` is empty.
pub fn encrypt_command(keys: &[String]) -> CliResult<Option<Command>> {
    if keys.is_empty() {
        return Ok(None);
    }
    // Reject a secret key here, because `age` would print it in its error message.
    if keys.iter().any(|key| key.starts_with("AGE-SECRET-KEY")) {
        return Err(CliError::usage("--encrypt-to was given a secret key")
            .hint("specify the public key instead; it starts with age1"));
    }
    let mut age = Command::new("age");
    age.args(keys.iter().map(|key| format!("--recipient={key}")));
    let tried = age.stdin(Stdio::null()).output().map_err(age_unavailable_error)?;
    if tried.status.success() {
        return Ok(Some(age));
    }
    Err(CliError::usage("the value of --encrypt-to is not a valid public key")
        .with_cause_text(first_error_line(&tried.stderr))
        .hint("`age-keygen -o FILE` creates a key pair and prints the public key (age1...)"))
}

impl Write for BackupFileWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.age.as_mut().and_then(|age| age.stdin.as_mut()) {
            Some(pipe) => pipe.write(bytes),
            None => self.file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl BackupFileWriter {
    pub fn new(file: File, encrypter: Option<Command>) -> io::Result<Self> {
        let start = |mut age: Command| age.stdin(Stdio::piped()).stdout(file.try_clone()?).spawn();
        Ok(Self { age: encrypter.map(start).transpose()?, file })
    }

    /// Waits for `age` to exit, if it is used, and syncs the file to disk.
    pub fn finish(self) -> io::Result<()> {
        match self.age.map(|mut age| age.wait()).transpose()? {
            Some(status) if !status.success() => Err(io::Error::other(format!("age: {status}"))),
            _ => self.file.sync_all(),
        }
    }
}

/// Reads the plaintext of an encrypted backup from `age`.
///
/// If `age` fails, the read at the end of its output returns an error instead of end of file.
pub struct DecryptingReader {
    age: Child,
    /// First line of the error message from `age`, once a read has failed.
    failure: Option<String>,
}

impl DecryptingReader {
    /// Returns the error from `age` if a read has failed, and `None` otherwise.
    pub fn decryption_error(&self, backup: &Path) -> Option<CliError> {
        let what = format!("{} cannot be decrypted", backup.display());
        self.failure.as_ref().map(|why| CliError::refused(what).with_cause_text(why))
    }
}

impl Read for DecryptingReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.age.stdout.as_mut().map_or(Ok(0), |plain| plain.read(into))?;
        if count > 0 || into.is_empty() {
            return Ok(count);
        }
        let mut stderr = Vec::new();
        self.age.stderr.take().map(|mut pipe| pipe.read_to_end(&mut stderr)).transpose()?;
        if self.age.wait()?.success() {
            return Ok(0);
        }
        Err(io::Error::other(self.failure.get_or_insert_with(|| first_error_line(&stderr)).clone()))
    }
}

impl Drop for DecryptingReader {
    fn drop(&mut self) {
        // Kill `age`, because a restore may stop before it has read all the output.
        let _ = self.age.kill().and_then(|()| self.age.wait());
    }
}

/// Starts decrypting a backup. Returns `None` if the file is not encrypted or cannot be read.
pub fn open_if_encrypted(
    backup: &Path,
    identity: Option<&Path>,
) -> CliResult<Option<DecryptingReader>> {
    let mut first = [0; MAGIC.len()];
    if File::open(backup).and_then(|mut file| file.read_exact(&mut first)).is_err()
        || first != *MAGIC
    {
        return Ok(None);
    }
    let name = backup.display();
    let identity = identity.ok_or_else(|| {
        CliError::usage(format!("{name} is encrypted"))
            .hint("specify the file that contains the secret key with --identity FILE")
    })?;
    let mut age = Command::new("age");
    age.args(["--decrypt", "--identity"]).arg(identity).arg("--").arg(backup);
    age.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(Some(DecryptingReader { age: age.spawn().map_err(age_unavailable_error)?, failure: None }))
}
