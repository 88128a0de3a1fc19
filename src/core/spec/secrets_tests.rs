//! Tests how [`super::secrets`] hides secrets in settings and restores them after an edit.

#![allow(clippy::unwrap_used)]

use regent_formats::fuzz;

use super::{SECRET_PLACEHOLDER, ServiceSettings, SettingQuotingContext};

const COMMAND: SettingQuotingContext<'_> = SettingQuotingContext::Parameter("archive_command");
const LDAP: &str = "host all all all ldap ldapbindpasswd=";

fn rules(rules: &[&str]) -> ServiceSettings {
    ServiceSettings {
        access: Some(rules.iter().map(|rule| (*rule).to_owned()).collect()),
        ..ServiceSettings::default()
    }
}

fn restored(stored: &ServiceSettings, mut new: ServiceSettings) -> Option<ServiceSettings> {
    new.restore_secrets(stored).is_empty().then_some(new)
}

#[test]
fn a_secret_is_hidden_in_each_usual_form_and_other_text_stays() {
    for (place, text, shown) in [
        (SettingQuotingContext::Rule, "ldap ldapbindpasswd=a,b#c x=1", "ldap ldapbindpasswd=? x=1"),
        (
            SettingQuotingContext::Rule,
            r#"ldap ldapbindpasswd="it's ""a"" b" x"#,
            "ldap ldapbindpasswd=? x",
        ),
        (
            SettingQuotingContext::Rule,
            r#"ldap "ldapbindpasswd=a ""b" x"#,
            r#"ldap "ldapbindpasswd=?" x"#,
        ),
        (SettingQuotingContext::Rule, r#"radius radiussecrets="a,b""#, "radius radiussecrets=?"),
        (SettingQuotingContext::Rule, "# ldapbindpasswd=old", "# ldapbindpasswd=?"),
        (SettingQuotingContext::Rule, "host all all all password", "host all all all password"),
        (
            SettingQuotingContext::Rule,
            "ldapbindpasswd=${secret:ldap}",
            "ldapbindpasswd=${secret:ldap}",
        ),
        (COMMAND, "AWS_SECRET_ACCESS_KEY=a/b;up %p", "AWS_SECRET_ACCESS_KEY=?;up %p"),
        (COMMAND, "up --token abc --pass='a b' %p", "up --token ? --pass=? %p"),
        (
            COMMAND,
            "curl -H 'Auth: Bearer a.b' https://u:p@x@h/%f",
            "curl -H 'Auth: Bearer ?' https://u:?@h/%f",
        ),
        (COMMAND, "TOKEN=$(cat t) up https://h:443/a@b", "TOKEN=$(cat t) up https://h:443/a@b"),
        (
            COMMAND,
            "psql 'host=h password = a' s3://key:a/b@h/c",
            "psql 'host=h password = ?' s3://key:?@h/c",
        ),
        (COMMAND, r#"{"password": "a b" } X-Token: c"#, r#"{"password": ? } X-Token: ?"#),
        (COMMAND, "up ${secret:key} --token ${secret:t}", "up ${secret:key} --token ${secret:t}"),
        (SettingQuotingContext::Parameter("pgrst.jwt_secret"), "a b", "?"),
        (SettingQuotingContext::Parameter("password_encryption"), "md5", "md5"),
    ] {
        assert_eq!(place.hide_secrets(text), shown.replace('?', SECRET_PLACEHOLDER));
    }
}

#[test]
fn a_placeholder_keeps_its_own_secret_and_is_refused_where_that_is_unknown_or_would_show() {
    let (one, two) = (format!("{LDAP}one"), format!("{LDAP}two x=1"));
    let both = rules(&[&one, &two]);
    let mut swapped = both.with_secrets_hidden(true);
    swapped.access.as_mut().unwrap().reverse();
    assert_eq!(restored(&both, swapped), Some(rules(&[&two, &one])));

    let edited = rules(&[&format!("{LDAP}{SECRET_PLACEHOLDER} y=2")]);
    assert_eq!(restored(&rules(&[&one]), edited.clone()), Some(rules(&[&format!("{one} y=2")])));
    assert_eq!(restored(&both, edited.clone()), None);
    assert_eq!(restored(&ServiceSettings::default(), edited), None);
    assert_eq!(
        restored(&rules(&[&one]), rules(&[&format!("host {SECRET_PLACEHOLDER} all all md5")])),
        None
    );
}

#[test]
fn a_secret_follows_its_key_through_an_edit() {
    let command = |text: &str| {
        let parameters =
            [("archive_command".to_owned(), text.replace('?', SECRET_PLACEHOLDER))].into();
        ServiceSettings { parameters, ..ServiceSettings::default() }
    };
    let stored = command("up --token t --password p");
    let edited = command("up --password ? --secret s --token ?");
    assert_eq!(restored(&stored, edited), Some(command("up --password p --secret s --token t")));
    assert_eq!(restored(&stored, command("up --secret ? --token ?")), None);
}

#[test]
fn a_reference_names_a_file_of_one_directory_and_is_quoted_in_a_rule() {
    let read = |name: &str| Ok::<_, ()>(format!("{name} \"#"));
    let resolved = SettingQuotingContext::Rule
        .resolve_secret_references(r#"a=${secret:x} "b=${secret:y}""#, read);
    assert_eq!(resolved.unwrap(), r##"a="x ""#" "b=y ""#""##);
    for name in ["../key}", "/etc/shadow}", ".hidden}", "}", "open"] {
        let text = format!("{LDAP}${{secret:{name}");
        assert_eq!(
            SettingQuotingContext::Rule.resolve_secret_references(&text, read).unwrap(),
            text
        );
        assert_eq!(restored(&ServiceSettings::default(), rules(&[&text])), None);
        assert!(restored(&rules(&[&text]), rules(&[&text])).is_some(), "a stored rule stays valid");
    }
}

#[test]
fn fuzzed_settings_are_restored_from_their_hidden_form() {
    let samples = [
        r#"host all all all ldap "ldapbindpasswd=a ""b" radiussecrets="${secret:x},b" # c"#,
        "TOKEN='a b';curl --password x -H \"Bearer ${hidden}\" https://u:p@h/%f",
        "{\"token\" : 'a'} password = b s3://k:a/b@h:1/ü",
    ];
    fuzz::texts(&samples, |text| {
        let mut stored = rules(&[text, samples[0]]);
        for name in ["archive_command", "app.secret"] {
            stored.parameters.insert(name.to_owned(), text.to_owned());
        }
        assert_eq!(restored(&stored, stored.with_secrets_hidden(true)), Some(stored));
        assert!(
            SettingQuotingContext::Rule
                .resolve_secret_references(text, |_| Ok::<_, ()>("x".to_owned()))
                .is_ok()
        );
    });
}
