//! A test webhook receiver on loopback, which records the notification requests that it accepts.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};

use serde_json::Value;

pub const KEY: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIz";

/// The status for a request.
type Judge = fn(&Value) -> u16;

#[derive(Clone)]
pub struct Letter {
    pub headers: BTreeMap<String, String>,
    pub text: String,
    pub json: Value,
    pub is_accepted: bool,
}

#[derive(Clone)]
pub struct Inbox {
    pub url: String,
    shared: Arc<Mutex<(Judge, Vec<Letter>)>>,
}

/// An element of `notify.receivers`, whose key is `dir/webhook.key`.
pub fn webhook(name: &str, url: &str, dir: &Path) -> String {
    let key = dir.join("webhook.key");
    std::fs::write(&key, format!("{KEY}\n")).unwrap();
    format!("{{ name = '{name}', kind = 'webhook', url = '{url}', secret_file = {key:?} }}")
}

impl Inbox {
    pub fn new(judge: Judge) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/s3cr3t", listener.local_addr().unwrap());
        let inbox = Self { url, shared: Arc::new(Mutex::new((judge, Vec::new()))) };
        let served = inbox.clone();
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|it| _ = served.serve(&it))
        });
        inbox
    }

    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let head = Vec::from_iter(
            (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()),
        );
        let headers = head.iter().filter_map(|it| it.split_once(": "));
        let headers = BTreeMap::from_iter(
            headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())),
        );
        let mut text = String::new();
        reader.take(headers.get("content-length")?.parse().ok()?).read_to_string(&mut text).ok()?;
        let (json, mut shared) = (serde_json::from_str(&text).ok()?, self.shared.lock().unwrap());
        let status = shared.0(&json);
        shared.1.push(Letter { headers, text, json, is_accepted: status == 200 });
        write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\nfor {}", head[0]).ok()
    }

    pub fn judge(&self, judge: Judge) {
        self.shared.lock().unwrap().0 = judge;
    }

    pub fn attempts(&self) -> Vec<Letter> {
        self.shared.lock().unwrap().1.clone()
    }

    /// The accepted bodies whose `type` has this part. A repetition counts once.
    pub fn events(&self, part: &str) -> Vec<Value> {
        let accepted = self.attempts().into_iter().filter(|it| it.is_accepted).map(|it| it.json);
        let mut all = Vec::from_iter(accepted.filter(|it| it["type"].to_string().contains(part)));
        all.dedup();
        all
    }
}
