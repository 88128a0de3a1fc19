//! Tests managing service declarations as files in a repository: showing, applying and comparing
//! them without revealing their secrets.

use std::fs;

use regent_core::authz::AccessRole;

use crate::approvals::person;
use crate::cluster::Cluster;

/// Writes the declaration of a service, with further lines after the mode of its policy. Returns the path.
pub fn file(cluster: &Cluster, name: &str, more: &str) -> String {
    let path = cluster.lab.dir.join(format!("repository/{name}.toml"));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let instances = "instances = [{ name = 'a', address = 'a:1', locality = { zone = 'a' } }]";
    fs::write(&path, format!("name = '{name}'\n{instances}\n[policy]\nmode = 'lease'\n{more}\n"))
        .unwrap();
    path.display().to_string()
}

/// The standard output of a verb that must succeed.
#[track_caller]
pub fn well(cluster: &Cluster, args: &[&str]) -> String {
    let out = cluster.verb(args);
    assert!(out.status.success(), "{args:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_applied_whole_and_its_drift_has_an_exit_code() {
    let cluster = Cluster::up("repository", 1).await;
    let dir = cluster.lab.dir.join("repository").display().to_string();
    let drift = || cluster.verb(&["services", "apply", "-f", &dir, "--dry-run", "--exit-code"]);
    file(&cluster, "one", "");
    file(&cluster, "two", "ttl = 1");
    assert_eq!(cluster.verb(&["services", "apply", "-f", &dir]).status.code(), Some(2));
    assert!(!well(&cluster, &["services", "list"]).contains("one"));

    let two = file(&cluster, "two", "[postgresql.parameters]\nwork_mem = '8MB'");
    assert_eq!(drift().status.code(), Some(1));
    well(&cluster, &["services", "apply", "-f", &dir]);
    fs::write(&two, well(&cluster, &["services", "show", "two", "-o", "toml"])).unwrap();
    assert_eq!(drift().status.code(), Some(0));

    file(&cluster, "two", "[postgresql.parameters]\nwork_mem = '9MB'");
    let out = drift();
    assert!(
        String::from_utf8_lossy(&out.stdout).contains(r#"work_mem: "8MB" -> "9MB""#),
        "{out:?}"
    );
    assert!(String::from_utf8_lossy(&out.stderr).contains("would change: two"), "{out:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_answer_has_a_secret_and_its_placeholder_keeps_it() {
    let cluster = Cluster::up("secrets", 1).await;
    let settings = "[postgresql]\naccess = ['host all all all ldap ldapbindpasswd=SECRET']\n\
      parameters = { archive_command = 'TOKEN=SECRET up UNMARKED %p', 'app.jwt_secret' = 'SECRET' }";
    let path = file(&cluster, "one", settings);
    let mut said = well(&cluster, &["services", "apply", "-f", &path, "--dry-run", "-o", "json"]);
    for line in
        [&format!("services apply -o json -f {path}"), "services list -o json", "audit list"]
    {
        said += &well(&cluster, &line.split(' ').collect::<Vec<_>>());
    }
    assert!(
        said.contains("postgresql.parameters.archive_command set to") && !said.contains("SECRET"),
        "{said}"
    );
    for (role, name) in [(AccessRole::Router, "lb"), (AccessRole::Agent, "other/a")] {
        let out = person(&cluster, role, name, "services show one").output().unwrap();
        let said = String::from_utf8_lossy(&out.stdout);
        assert!(said.contains("archive_command") && !said.contains("UNMARKED"), "{said}");
    }

    let shown = well(&cluster, &["services", "show", "one", "-o", "toml"]);
    assert!(!shown.contains("SECRET"), "{shown}");
    fs::write(&path, shown.replace("UNMARKED", "OTHER").replace("all all all", "all app all"))
        .unwrap();
    well(&cluster, &["services", "apply", "-f", &path]);
    file(
        &cluster,
        "one",
        &settings.replace("UNMARKED", "OTHER").replace("all all all", "all app all"),
    );
    well(&cluster, &["services", "apply", "-f", &path, "--dry-run", "--exit-code"]);

    fs::write(&path, shown.replace("\"one\"", "\"copy\"")).unwrap();
    let out = cluster.verb(&["services", "apply", "-f", &path]);
    assert!(String::from_utf8_lossy(&out.stderr).contains("no secret is stored"), "{out:?}");
}
