//! Tests that `regent deploy --patroni` lets a real PostgreSQL judge the imported parameters.

use std::fs;
use std::process::Command;

use regent_engine::postgres::PostgresPrograms;
use serde_json::Value;

use crate::cluster::{REGENT, Scratch};

#[test]
fn only_a_parameter_that_postgresql_accepts_is_reported_as_carried_over() {
    let dir = Scratch::new("patroni-import");
    let (file, out) = (dir.path().join("patroni.yml"), dir.path().join("prod"));
    let text = "scope: shop\nname: a\npostgresql:\n  parameters: { work_mem: 7MB, wrok_mem: 7MB, \
        geqo_seed: SECRET, lc_time: xx_XX.UTF-8, app.level: 3 }";
    fs::write(&file, text).unwrap();
    let programs = PostgresPrograms::find(None, None, None).unwrap();
    let output = Command::new(REGENT)
        .args(["deploy", "-o", "json", "--trust-domain", "example.org"])
        .args(["a=10.0.0.1", "b=10.0.0.2", "c=10.0.0.3"])
        .args(["--dir".as_ref(), out.as_path(), "--patroni".as_ref(), file.as_path()])
        .args(["--postgres-bin".as_ref(), programs.bin.as_path()])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let declaration = fs::read_to_string(out.join("service.toml")).unwrap();
    for (name, fate) in [
        ("work_mem", "carried"),
        ("wrok_mem", "unsupported"),
        ("geqo_seed", "unsupported"),
        ("lc_time", "unchecked"),
        ("app.level", "unchecked"),
    ] {
        let key = format!("postgresql.parameters.{name}");
        let note = report["patroni"].as_array().unwrap().iter().find(|it| it["key"] == key);
        assert_eq!(note.unwrap()["fate"], fate, "{name}");
        assert_eq!(declaration.contains(name), fate != "unsupported", "{name}");
    }
    assert!(!report.to_string().contains("SECRET"));
}
