//! Tests how the agent supervises driver processes that crash, hang or print malformed output.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use regent_driver::check::TestInstance;
use regent_driver::{CallError, Driver};
use serde_json::Value;

use crate::rig::{LONG, SHORT, eventually, python};

fn driver(command: Vec<String>, user: Option<(u32, u32)>) -> Driver {
    let hello = TestInstance::new("a", &command, &Value::Null, LONG).unwrap().hello.clone();
    Driver::new(command, hello, user)
}

fn faulty() -> Driver {
    driver(python(include_str!("faulty.py"), &[]), None)
}

fn shell(script: &str) -> Vec<String> {
    ["/bin/sh", "-c", script].map(String::from).into()
}

/// These drivers give their process id as the engine's name.
async fn process(driver: &Driver) -> PathBuf {
    Path::new("/proc").join(driver.hello_response(LONG).await.unwrap().engine)
}

#[tokio::test]
async fn a_driver_that_crashes_hangs_or_prints_nonsense_is_killed_and_replaced() {
    for (fault, within, part) in [
        ("crash", LONG, "out of luck"),
        ("hang", SHORT, "did not answer"),
        ("garbage", LONG, "debugging"),
        ("flood", LONG, "not a valid answer"),
        ("wrong_id", LONG, "no pending call"),
    ] {
        let driver = faulty();
        let first = process(&driver).await;
        let error = driver.follow(fault, false, within).await.unwrap_err();
        assert!(!error.is_driver_reply() && error.to_string().contains(part), "{fault}: {error}");
        driver.set_client_access(true, LONG).await.unwrap();
        assert!(!first.exists(), "{fault}");
    }
}

#[tokio::test]
async fn an_error_keeps_the_process_and_a_malformed_result_kills_it() {
    let driver = faulty();
    let first = process(&driver).await;
    assert_eq!(driver.follow("error", false, LONG).await, Err(CallError::Answered("no".into())));
    assert_eq!(process(&driver).await, first);
    assert!(!driver.promote(None, LONG).await.unwrap_err().is_driver_reply());
    eventually(async || !first.exists()).await;
}

#[tokio::test]
async fn a_dropped_changing_call_keeps_its_turn_and_probes_overtake_it() {
    let driver = faulty();
    let has_seen =
        async |call: &str| driver.observe(LONG).await.unwrap().warnings.contains(&call.into());
    tokio::select! {
        _ = driver.follow("hold", false, LONG) => panic!("the driver holds this call"),
        () = eventually(async || has_seen("follow").await) => {}
    }
    assert_eq!(driver.set_client_access(true, SHORT).await, Err(CallError::NotSent));
    driver.ping("releases the held call", LONG).await.unwrap();
    driver.follow("no fault", false, LONG).await.unwrap();
    assert!(!has_seen("admit").await);
}

#[tokio::test]
async fn restarts_back_off() {
    let starts = tempfile::NamedTempFile::new().unwrap();
    let driver = driver(shell(&format!("echo >>'{}'", starts.path().display())), None);
    let began_at = Instant::now();
    eventually(async || {
        driver.observe(LONG).await.is_err() && fs::read(&starts).unwrap().len() >= 5
    })
    .await;
    assert!(began_at.elapsed() >= Duration::from_millis(100 + 200 + 400));
}

#[tokio::test]
async fn a_driver_that_cannot_start_says_nothing_about_the_server() {
    let greets = |fields| shell(&format!(r#"read x; echo '{{"id":1,{fields}}}'; read x"#));
    for (command, part) in [
        (vec!["/no/such/driver".into()], "/no/such/driver"),
        (greets(r#""error":"bad settings""#), "bad settings"),
        (greets(r#""ok":{"version":9,"engine":"x"}"#), "version 9"),
    ] {
        let error = driver(command, None).observe(LONG).await.unwrap_err();
        assert!(!error.is_driver_reply() && error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn a_driver_has_no_capabilities_and_ends_with_its_handle() {
    let script = r#"read x; echo '{"id":1,"ok":{"version":1,"engine":"'$$'"}}'; exec sleep 600"#;
    let own = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    for user in [None, Some(if own.0 == 0 { (65_534, 65_534) } else { own })] {
        let driver = driver(shell(script), user);
        let process = process(&driver).await;
        let status = fs::read_to_string(process.join("status")).unwrap();
        assert!(status.contains("CapPrm:\t0000000000000000"), "{status}");
        assert!(status.contains(&format!("Uid:\t{}\t", user.unwrap_or(own).0)), "{status}");
        drop(driver);
        eventually(async || !process.exists()).await;
    }
}
