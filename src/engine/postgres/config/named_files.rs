//! Checks that the files referenced by settings and access rules exist on this host. PostgreSQL
//! reads some of them only at a start or a login, so a standby could otherwise lack one unnoticed
//! for months.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use regent_core::spec::Parameters;

use crate::postgres::auth::rule_files::{self, RuleFields};

/// PostgreSQL reads these settings only with `ssl = on`.
const TLS_FILE_SETTINGS: [&str; 4] =
    ["ssl_ca_file", "ssl_crl_file", "ssl_crl_dir", "ssl_dh_params_file"];
/// Settings that hold a shell command. Only programs given by an absolute path are checked, because
/// the shell searches for the others.
const COMMAND_SETTINGS: [&str; 3] = [ARCHIVE_COMMAND, "restore_command", "ssl_passphrase_command"];
const ARCHIVE_COMMAND: &str = "archive_command";
pub(crate) const KEYTAB_SETTING: &str = "krb_server_keyfile";

/// Parses access rules with the newest syntax, because every supported version continues a line
/// after a backslash.
fn parse(lines: &[String]) -> Vec<RuleFields> {
    rule_files::parse_rules(&lines.join("\n"), u32::MAX)
}

fn has_method(rules: &[RuleFields], is_it: fn(&str) -> bool) -> bool {
    rules.iter().flat_map(rule_files::method).any(|it| is_it(it))
}

/// Returns true if a login under these access rules needs the Kerberos keytab.
pub(crate) fn need_keytab(lines: &[String]) -> bool {
    let rules = parse(lines);
    has_method(&rules, |it| it == "gss") || rules.iter().any(|rule| rule[0] == "hostgssenc")
}

/// Returns a message for each referenced file that PostgreSQL could not use. `asked` holds the
/// operator's settings, and `lines` the client access rules.
pub(crate) fn missing_files(
    data_dir: &Path,
    (asked, has_tls): (&Parameters, bool),
    lines: &[String],
) -> Vec<String> {
    let rules = parse(lines);
    let value = |key: &str| asked.get(key).map(String::as_str).filter(|it| !it.is_empty());
    let has_tls =
        has_tls || value("ssl").is_some_and(|it| ["on", "true", "yes", "1"].contains(&it));
    let of_tls = TLS_FILE_SETTINGS
        .into_iter()
        .filter(|_| has_tls)
        .filter_map(|key| Some((key, value(key)?)));
    let keytab = value(KEYTAB_SETTING).filter(|_| need_keytab(lines));
    let keytab = keytab.map(|it| (KEYTAB_SETTING, it.strip_prefix("FILE:").unwrap_or(it)));
    let names = rules.iter().flat_map(|rule| rule.iter().take(3)).flat_map(|it| it.split(','));
    let lists = names.filter_map(|it| Some(("an access rule", it.strip_prefix('@')?)));
    let archives = value("archive_mode").is_some_and(|it| it != "off");
    let commands = COMMAND_SETTINGS.into_iter().filter(|key| archives || *key != ARCHIVE_COMMAND);
    let programs = commands.filter_map(|key| Some((key, value(key)?.split_whitespace().next()?)));
    let programs = programs
        .filter(|(_, it)| it.starts_with('/') && !it.contains([';', '$', '<', '>', '|', '&']));
    let mut found = Vec::new();
    for (whose, name) in of_tls.chain(keytab).chain(lists).chain(programs) {
        let path = data_dir.join(name.trim_matches('"'));
        let is_pem = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("-----END ");
        let why = match whose {
            _ if COMMAND_SETTINGS.contains(&whose) => {
                path.metadata().err().map(|it| it.kind().to_string())
            }
            _ if TLS_FILE_SETTINGS.contains(&whose) && path.is_file() => {
                match std::fs::read(&path).map(is_pem) {
                    Ok(is_pem) => {
                        (!is_pem).then(|| "it contains no complete PEM section".to_owned())
                    }
                    Err(error) => Some(error.kind().to_string()),
                }
            }
            _ => File::open(&path).err().map(|it| it.kind().to_string()),
        };
        let path = path.display();
        found.extend(
            why.map(|why| format!("this host cannot use {path}, which {whose} refers to: {why}")),
        );
    }
    let checks_clients =
        has_method(&rules, |it| it == "cert" || it.starts_with("clientcert=verify"));
    if has_tls && checks_clients && value("ssl_ca_file").is_none() {
        found.push(
            "an access rule requires client certificates, but ssl_ca_file is not set on this host"
                .to_owned(),
        );
    }
    found.dedup();
    found
}

/// Returns a message for each user name map that an access rule refers to, but that is neither in
/// the host's `pg_ident.conf` nor declared.
pub(crate) fn missing_maps(
    of_host: &[RuleFields],
    declared: &[String],
    lines: &[String],
) -> Vec<String> {
    let (rules, declared) = (parse(lines), parse(declared));
    let options = rules.iter().flat_map(rule_files::method);
    let named: BTreeSet<_> =
        options.filter_map(|it| Some(it.strip_prefix("map=")?.trim_matches('"'))).collect();
    let is_there =
        |name: &str| of_host.iter().chain(&declared).any(|map| map[0].trim_matches('"') == name);
    let lacking = named.into_iter().filter(|name| !is_there(name));
    lacking
        .map(|name| {
            format!("an access rule refers to the map {name}, which is not in pg_ident.conf")
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_only_while_a_setting_or_a_rule_makes_the_server_read_it() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR"));
        let found = |settings: &[(&str, &str)], has_tls, rule: &str| {
            let asked = settings.iter().map(|(key, it)| ((*key).to_owned(), (*it).to_owned()));
            missing_files(dir, (&asked.collect(), has_tls), &[rule.to_owned()]).join("; ")
        };
        let empty = found(&[("ssl_ca_file", "lib.rs")], true, "");
        assert!(empty.ends_with("no complete PEM section"), "{empty}");
        let archiver = [(ARCHIVE_COMMAND, "/absent/push %p"), ("archive_mode", "on")];
        assert!(found(&archiver, false, "").contains("/absent/push, which archive_command"));
        assert_eq!(found(&archiver[..1], false, ""), "");
        // This file has the end of a PEM section.
        let crl = [("ssl_ca_file", "postgres/config/named_files.rs"), ("ssl_crl_file", "root.crl")];
        assert!(found(&crl, true, "").contains("root.crl, which ssl_crl_file refers to"));
        assert_eq!(found(&crl, false, ""), "");
        let keytab = [(KEYTAB_SETTING, "FILE:/absent/pg.keytab")];
        assert!(found(&keytab, false, "host all all all gss").contains(" /absent/pg.keytab,"));
        assert_eq!(found(&keytab, false, "host gss all all md5 # gss @x"), "");
        assert!(found(&[], false, "host all @lib.rs,@admins all md5").ends_with("not found"));
        assert!(
            found(&[], true, "hostssl all all all cert")
                .ends_with("ssl_ca_file is not set on this host")
        );
        assert_eq!(found(&crl[..1], true, "hostssl all @lib.rs all cert"), "");
    }

    #[test]
    fn a_map_that_a_rule_names_is_in_the_hosts_file_or_declared() {
        let lines = |all: &[&str]| Vec::from_iter(all.iter().map(|it| (*it).to_owned()));
        let rules = lines(&["hostssl all all all cert map=apps", "local all all peer map=\"own\""]);
        let of_host = parse(&lines(&["own root postgres"]));
        assert_eq!(missing_maps(&of_host, &lines(&["apps a b"]), &rules), [""; 0]);
        let found = missing_maps(&of_host, &lines(&["appz a b"]), &rules);
        assert!(matches!(&found[..], [one] if one.contains("the map apps,")), "{found:?}");
    }
}
