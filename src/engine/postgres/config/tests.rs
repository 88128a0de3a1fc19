//! Tests that every declared PostgreSQL parameter either takes effect or is refused. The test
//! compares the parameter lists in `regent-core` with the settings that a server start actually
//! writes.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use regent_core::id::ServiceName;
use regent_core::spec::{
    EngineKind, Parameters, Policy, ReplicationMode, ServiceSettings, ServiceSpec, TopologyKind,
};

use super::managed::ManagedSettings;
use super::required::ManagedValueRequirement;
use crate::orders::{ReplicationName, SyncStandbyNames, Upstream};
use crate::postgres::pgdata::start;
use crate::postgres::{
    BackupArchiveOptions, Environment, PostgresOptions, PostgresPrograms, PostgresTlsFiles,
};

const DECLARED: &str = "declared";
/// A standby overrides these in some of its states, and a primary never.
const OF_STANDBYS: [&str; 5] = [
    "hot_standby_feedback",
    "max_standby_archive_delay",
    "max_standby_streaming_delay",
    "recovery_min_apply_delay",
    "wal_receiver_timeout",
];

/// Each word in quotes in the code that writes settings. A removed setting shows nowhere else.
fn candidates() -> BTreeSet<&'static str> {
    let sources = [
        include_str!("archiving.rs"),
        include_str!("managed.rs"),
        include_str!("required.rs"),
        include_str!("reserved_connections.rs"),
        include_str!("../names.rs"),
        include_str!("../pgdata/start.rs"),
    ];
    let is_name = |it: &&str| !it.is_empty() && it.chars().all(|c| matches!(c, 'a'..='z' | '_'));
    let words = sources.into_iter().flat_map(|text| text.split('"')).filter(is_name);
    words.chain(regent_core::spec::UNSAFE_SETTINGS.map(|it| it.name)).collect()
}

fn is_refused(name: &str) -> bool {
    let spec = ServiceSpec {
        name: ServiceName::parse("s").unwrap(),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: Vec::new(),
        partitions: Vec::new(),
        policy: Policy::default_for(ReplicationMode::Quorum),
    };
    let parameters = [(name.to_owned(), DECLARED.to_owned())].into();
    let settings = ServiceSettings { parameters, ..ServiceSettings::default() };
    !settings.validate(&spec).is_empty()
        || !settings.check_new_unsafe_settings(None, &spec).is_empty()
}

#[test]
fn a_declared_parameter_is_in_force_or_refused() {
    let dir = std::env::temp_dir().join(format!("regent-declared-{}", rand::random::<u64>()));
    std::fs::create_dir(&dir).unwrap();
    let taken = candidates().into_iter().filter(|name| !is_refused(name));
    let taken: Parameters = taken.map(|name| (name.to_owned(), DECLARED.to_owned())).collect();
    let me = ReplicationName::parse("b").unwrap();
    let upstream = Upstream { host: "a".into(), port: 5432, me, slot: None };
    let mut of_standbys = BTreeSet::new();
    for (version, has_all) in [(13, false), (13, true), (18, false), (18, true)] {
        std::fs::write(dir.join("PG_VERSION"), version.to_string()).unwrap();
        let mut options = PostgresOptions::new(&dir, 5432);
        options.declared.0.write().parameters = taken.clone();
        options.logical_wal = has_all;
        options.tls =
            has_all.then(|| PostgresTlsFiles { cert: "c".into(), key: "k".into(), ca: "a".into() });
        options.archive = has_all
            .then(|| BackupArchiveOptions { program: vec!["/p".into()], service: "s".into() });
        let lost = |managed: &ManagedSettings| -> Vec<&str> {
            taken.keys().map(String::as_str).filter(|key| managed.get(key) != DECLARED).collect()
        };
        let mut managed = ManagedSettings::empty(&dir, None);
        managed.apply_base_settings(&options);
        managed.set_upstream(&upstream, &options);
        for key in lost(&managed) {
            assert!(
                matches!(managed.requirement(key), ManagedValueRequirement::ForNow(Some(_))),
                "no condition names {key}"
            );
            of_standbys.insert(key);
        }
        managed.clear_upstream(&options);
        of_standbys.extend(lost(&managed));
        managed.set_sync_standbys(&SyncStandbyNames::Unprotected);
        managed.refresh_operator_settings(&options);
        assert_eq!(lost(&managed), [""; 0], "on a primary of version {version}");

        let environment = Environment::default();
        let programs = PostgresPrograms { bin: dir.clone(), version, owner: None, environment };
        let args = start::command(&options, &programs).args;
        for (key, _) in args.iter().filter_map(|it| it.to_str()?.split_once('=')) {
            assert!(is_refused(key), "the command line overrides {key}");
        }
    }
    assert_eq!(of_standbys, OF_STANDBYS.into());
    std::fs::remove_dir_all(dir).unwrap();
}
