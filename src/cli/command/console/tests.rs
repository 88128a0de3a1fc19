//! Tests the web console's access control over real HTTP, and its other parts that need no cluster.
//! The page itself is tested in `tests/system/console`.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use axum::routing::any;
use regent_rpc::pb::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::approvals::ApprovalChoice;
use super::*;

const HOST: &str = "Host: 127.0.0.1:7480";
const ORIGIN: &str = "Origin: http://127.0.0.1:7480";
const TOKEN: &str = "Authorization: Bearer secret";

/// Expects a status code, and that only a request with 200 reaches the handler.
async fn expect(public: Option<&str>, line: &str, headers: &[&str], code: u16) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let handler = move || async move { counted.fetch_add(1, Relaxed).to_string() };
    let public = public.map(|url| PublicUrl::parse(url).expect("a URL"));
    let router = ConsoleAccessGuard { token: "secret".into(), public }
        .protect(assets::router().route("/api/x", any(handler)));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("it is bound");
    let server = tokio::spawn(axum::serve(listener, router).into_future());
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("it listens");
    let request =
        format!("{line} HTTP/1.1\r\n{}\r\nConnection: close\r\n\r\n", headers.join("\r\n"));
    stream.write_all(request.as_bytes()).await.expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("it answers");
    server.abort();
    assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{request}{answer}");
    assert!(answer.contains("content-security-policy: default-src 'none'"), "{answer}");
    assert_eq!(calls.load(Relaxed) == 1, code == 200 && line.contains("/api/"), "{request}");
}

#[tokio::test]
async fn only_the_files_of_the_page_need_no_token() {
    expect(None, "GET /", &[HOST], 200).await;
    expect(None, "GET /app.js", &[HOST], 200).await;
    for line in ["GET /api/x", "POST /api/x"] {
        expect(None, line, &[HOST, ORIGIN, TOKEN], 200).await;
        expect(None, line, &[HOST, ORIGIN, "Cookie: token=secret"], 401).await;
        for wrong in ["", "secre", "secrets", "Secret"] {
            expect(None, line, &[HOST, ORIGIN, &format!("Authorization: Bearer {wrong}")], 401)
                .await;
        }
    }
}

#[tokio::test]
async fn the_token_does_not_admit_another_origin_or_host() {
    for origin in ["Origin: http://127.0.0.1:7481", "Origin: null", "Origin: https://example.org"] {
        for line in ["GET /api/x", "POST /api/x", "OPTIONS /api/x"] {
            expect(None, line, &[HOST, origin, TOKEN], 403).await;
        }
    }
    expect(None, "POST /api/x", &[HOST, TOKEN], 403).await;
    for host in
        ["Host: example.org:7480", "Host: localhost.example.org", "Host: localhost:1@example.org"]
    {
        expect(None, "GET /", &[host], 403).await;
        expect(None, "GET /api/x", &[host, TOKEN], 403).await;
    }
    expect(None, "POST /api/x", &["Host: localhost:9", "Origin: http://localhost:9", TOKEN], 200)
        .await;
}

#[tokio::test]
async fn a_team_only_reads_with_or_without_the_prefix() {
    let (url, host) = (Some("https://Ops.example.org:443/regent/"), "Host: ops.example.org");
    let all = [host, "Origin: https://ops.example.org", TOKEN];
    expect(url, "GET /regent", &[host], 307).await;
    for prefix in ["", "/regent"] {
        expect(url, &format!("GET {prefix}/"), &[host], 200).await;
        expect(url, &format!("GET {prefix}/api/x"), &[host], 401).await;
        expect(url, &format!("GET {prefix}/api/x"), &all, 200).await;
        expect(url, &format!("POST {prefix}/api/x"), &all, 403).await;
    }
}

#[test]
fn a_team_needs_an_observer_a_plain_url_and_a_long_token() {
    for role in AccessRole::ALL {
        assert_eq!(
            check_identity(&Principal::new(role, "a"), true).is_ok(),
            role == AccessRole::Observer
        );
    }
    for url in
        ["example.org", "ftp://a", "http://a/{b}", "http://a/?b", "http://b@a", "http://a/api"]
    {
        assert!(PublicUrl::parse(url).is_err(), "{url}");
    }
    assert!(guard::load_or_generate_token(Some("/dev/null".as_ref())).is_err());
    assert_ne!(guard::load_or_generate_token(None), guard::load_or_generate_token(None));
}

#[test]
fn each_module_and_style_of_the_page_is_embedded() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/command/console/web");
    for file in std::fs::read_dir(folder).expect("the sources are there").flatten() {
        let path = format!("/{}", file.file_name().display());
        assert!(
            assets::is_asset_path(&path) || path == "/index.html" || path == "/types.d.ts",
            "{path}"
        );
    }
}

#[tokio::test]
async fn viewers_share_one_call_and_an_old_answer_hides_no_error() {
    let (cache, calls) = (cache::ResponseCache::default(), AtomicUsize::new(0));
    let fetch = || async {
        tokio::task::yield_now().await;
        Ok(calls.fetch_add(1, Relaxed))
    };
    futures::future::join_all((0..100).map(|_| cache.get("a", Duration::from_secs(600), fetch())))
        .await;
    assert_eq!(cache.get("b", Duration::ZERO, fetch()).await, Ok(Arc::new(1)));
    assert!(
        cache.get("b", Duration::ZERO, async { Err(CliError::unreachable("gone")) }).await.is_err()
    );
}

#[test]
fn an_approval_that_risks_split_brain_needs_a_confirmation() {
    let offered = |kind: &str, without_out, expects_proof| {
        let row = v1::Operation { kind: kind.into(), ..Default::default() };
        let all = approvals::answer_options(
            &row,
            &v1::Approval { without_out, ..Default::default() },
            expects_proof,
        );
        Vec::from_iter(all.iter().map(|it| (it.say, it.pledge.is_some())))
    };
    let (yes, unproven, no) = (
        (ApprovalChoice::Approve, false),
        (ApprovalChoice::ApproveUnproven, true),
        (ApprovalChoice::Deny, false),
    );
    assert_eq!(offered("takeover", false, true), [yes, unproven, no]);
    assert_eq!(offered("failover", false, false), [unproven, no]);
    assert_eq!(offered("failover", true, true), [(ApprovalChoice::Approve, true), no]);
    assert_eq!(offered("restore", false, true), [yes, no]);
}
