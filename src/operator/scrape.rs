//! Scrapes a pod's metrics, from which the operator learns what the pod's process has loaded, such
//! as a CA bundle.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::object::{array_at, string_at};

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
/// Size limit of a response. It is enough for a coordinator with a thousand services.
const MAX_PAGE_BYTES: u64 = 16 << 20;

pub fn metrics_port(pod: &Value) -> Option<u16> {
    let mut ports = array_at(pod, "/spec/containers").iter().flat_map(|it| array_at(it, "/ports"));
    let port = ports.find(|it| it["name"] == "monitor" || it["name"] == "agent")?;
    port["containerPort"].as_u64()?.try_into().ok()
}

pub async fn metrics(pod: &Value) -> Option<String> {
    let address =
        SocketAddr::new(string_at(pod, "/status/podIP").parse().ok()?, metrics_port(pod)?);
    let ask = async {
        let (mut stream, mut page) = (TcpStream::connect(address).await.ok()?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\nConnection: close\r\n\r\n").await.ok()?;
        stream.take(MAX_PAGE_BYTES).read_to_string(&mut page).await.ok()?;
        Some(page)
    };
    tokio::time::timeout(SCRAPE_TIMEOUT, ask).await.ok()?
}

/// Returns the value of the first label of `metric` in a Prometheus text page.
pub fn first_label_value<'a>(page: &'a str, metric: &str) -> Option<&'a str> {
    page.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix('{')?.split('"').nth(1))
}
