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

/// Returns the label values and the value of each series of `metric` in a Prometheus text page.
pub fn series(page: &str, metric: &str) -> Vec<(Vec<String>, f64)> {
    let parse = |line: &str| {
        let (labels, value) = line.strip_prefix(metric)?.strip_prefix('{')?.rsplit_once("} ")?;
        Some((label_values(labels), value.parse().ok()?))
    };
    page.lines().filter_map(parse).collect()
}

/// Returns the unescaped values of a list of labels such as `a="1",b="2"`.
fn label_values(labels: &str) -> Vec<String> {
    let (mut values, mut chars) = (Vec::new(), labels.chars());
    while chars.any(|it| it == '"') {
        let mut value = String::new();
        while let Some(next) = chars.next().filter(|it| *it != '"') {
            value.extend(match next {
                '\\' => chars.next().map(|it| if it == 'n' { '\n' } else { it }),
                _ => Some(next),
            });
        }
        values.push(value);
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_value_may_contain_any_character() {
        let page = "# HELP m x\nm{a=\"x\\\"} \\n\",b=\"\"} 1.5\nmore{a=\"y\"} 2\n";
        assert_eq!(series(page, "m"), [(vec!["x\"} \n".to_owned(), String::new()], 1.5)]);
    }
}
