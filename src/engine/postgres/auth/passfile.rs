//! Reads and writes the passwords of Regent's roles in a libpq password file that only PostgreSQL's
//! OS user can read.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use crate::error::DiskError;
use crate::orders::{RolePasswords, Secret};
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::pgdata::durable::{self, FileOwner};

/// Reads the passwords of Regent's roles. Returns `None` if the file is missing or blank.
pub(crate) fn read_if_present(path: &Path) -> Result<Option<RolePasswords>, DiskError> {
    if durable::read(path)?.is_none_or(|text| text.trim().is_empty()) {
        return Ok(None);
    }
    read(path)
        .map(Some)
        .map_err(|_| overwrite_error(path, "is missing the password of one of Regent's roles"))
}

/// Writes the passwords unless the file already has them. Fails instead of overwriting different
/// passwords, which may be another service's only copy.
pub(crate) fn create(
    path: &Path,
    secrets: &RolePasswords,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let words =
        |it: &RolePasswords| [&it.agent, &it.replication, &it.rewind].map(|it| it.0.clone());
    match read_if_present(path)? {
        None => write(path, secrets, owner),
        Some(found) if words(&found) == words(secrets) => Ok(()),
        Some(_) => Err(overwrite_error(path, "contains different passwords")),
    }
}

fn overwrite_error(path: &Path, why: &str) -> DiskError {
    let path = path.display();
    DiskError::Setting(format!(
        "postgres.passfile: {path} already exists and {why}; specify another file"
    ))
}

/// Writes the passwords and syncs the file. The other instances need the same file.
fn write(path: &Path, secrets: &RolePasswords, owner: FileOwner) -> Result<(), DiskError> {
    let roles = [
        (AGENT_ROLE, &secrets.agent),
        (REPLICATION_ROLE, &secrets.replication),
        (REWIND_ROLE, &secrets.rewind),
    ];
    let text = String::from_iter(roles.map(|(role, secret)| format_line(role, secret)));
    durable::make_dir(durable::parent(path), owner)?;
    durable::write(path, &text, owner)
}

/// Adds or replaces the password of one role.
pub(crate) fn set_password(
    path: &Path,
    role: &str,
    secret: &Secret,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let was = durable::read(path)?.unwrap_or_default();
    let others = was.lines().filter(|line| split(line).get(3).is_none_or(|user| user != role));
    durable::write(
        path,
        &(String::from_iter(others.map(|it| format!("{it}\n"))) + &format_line(role, secret)),
        owner,
    )
}

fn format_line(role: &str, secret: &Secret) -> String {
    let [role, word] = [role, &secret.0].map(|it| it.replace('\\', "\\\\").replace(':', "\\:"));
    format!("*:*:*:{role}:{word}\n")
}

/// Reads the passwords of Regent's roles.
pub(crate) fn read(path: &Path) -> Result<RolePasswords, DiskError> {
    let of = |role| password(path, role);
    Ok(RolePasswords {
        agent: of(AGENT_ROLE)?,
        replication: of(REPLICATION_ROLE)?,
        rewind: of(REWIND_ROLE)?,
    })
}

/// Copies `source` to a private file at `path`. Fails if `source` lacks the password of one of
/// Regent's roles.
pub(crate) fn copy(
    source: &Path,
    path: &Path,
    owner: FileOwner,
) -> Result<RolePasswords, DiskError> {
    let text = durable::read(source)?;
    let secrets = read(source)?;
    let is_private = path.metadata().is_ok_and(|meta| meta.mode() & 0o077 == 0);
    let is_current = is_private && durable::read(path)? == text;
    if let Some(text) = text.filter(|_| !is_current) {
        durable::make_dir(durable::parent(path), owner)?;
        durable::write(path, &text, owner)?;
    }
    Ok(secrets)
}

/// Reads the password of one role.
pub(crate) fn password(path: &Path, role: &str) -> Result<Secret, DiskError> {
    let text = durable::read(path)?.unwrap_or_default();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let parts = split(line);
        if let [_, _, _, user, word] = parts.as_slice()
            && (user == role || user == "*")
        {
            return Ok(Secret(word.clone()));
        }
    }
    Err(DiskError::Unreadable { what: format!("the password of {role}"), path: path.to_owned() })
}

/// Splits a line at colons. A backslash escapes the next character.
fn split(line: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        let plain = match c {
            ':' => {
                parts.push(String::new());
                continue;
            }
            '\\' => chars.next().unwrap_or('\\'),
            c => c,
        };
        if let Some(last) = parts.last_mut() {
            last.push(plain);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_copy_stays_private_and_outlasts_a_source_that_lacks_a_role() {
        let dir = std::env::temp_dir().join(format!("regent-passfile-{}", rand::random::<u64>()));
        let (source, path) = (dir.join("source"), dir.join("copy"));
        write(&source, &RolePasswords::random(), None).unwrap();
        let given = fs::read(&source).unwrap();
        for opened in [&source, &path] {
            fs::set_permissions(opened, fs::Permissions::from_mode(0o660)).unwrap();
            copy(&source, &path, None).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        }
        fs::write(&source, format!("*:*:*:{AGENT_ROLE}:alone\n")).unwrap();
        assert!(copy(&source, &path, None).is_err());
        assert_eq!(fs::read(&path).unwrap(), given);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_passfile_with_any_content_is_never_overwritten() {
        let dir = std::env::temp_dir().join(format!("regent-passfile-{}", rand::random::<u64>()));
        let (path, secrets) = (dir.join("pass"), RolePasswords::random());
        create(&path, &secrets, None).unwrap();
        let check = "*:*:*:monitor:word\n";
        let whole = fs::read_to_string(&path).unwrap() + check;
        for (text, asked, is_taken) in [
            (&*whole, &secrets, true),
            (&whole, &RolePasswords::random(), false),
            (check, &secrets, false),
        ] {
            fs::write(&path, text).unwrap();
            assert_eq!(create(&path, asked, None).is_ok(), is_taken);
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
        fs::write(&path, "").unwrap();
        create(&path, &secrets, None).unwrap();
        assert!(read_if_present(&path).unwrap().is_some());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn colons_and_backslashes_in_a_password_survive() {
        assert_eq!(split(r"*:*:*:u:a\:b\\c"), ["*", "*", "*", "u", r"a:b\c"]);
    }
}
