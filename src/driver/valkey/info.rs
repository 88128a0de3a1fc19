//! Parses and interprets Valkey's reply to `INFO`. It must never report a replication position for
//! which the server lacks the data.

use std::collections::BTreeMap;

use super::error::{Error, Result};
use super::resp::{RespConnection, join_address};
use crate::wire::{ReplicationPosition, StandbyStream};

/// Dummy upstream that detaches a replica. No server can listen on port 0, so the replica receives
/// nothing, but stays read-only and keeps its replication id and offset.
pub const NO_UPSTREAM: (&str, &str) = ("127.0.0.1", "0");
/// A replica that has sent no acknowledgement for longer than this many seconds does not count as
/// streaming.
const MAX_SILENT_S: u64 = 3;
/// Suffix of the instance name that a standby announces to its primary. It distinguishes Regent's
/// standbys from unmanaged replicas.
pub const STANDBY_NAME_SUFFIX: &str = ".regent.invalid";

pub struct ServerInfo(BTreeMap<String, String>);

impl ServerInfo {
    /// Reads all needed `INFO` sections with one command, so that they are consistent with each
    /// other.
    pub fn read(connection: &mut RespConnection) -> Result<Self> {
        let words = ["INFO", "server", "memory", "persistence", "replication", "keyspace"];
        let info = Self::parse(&connection.run_for_text(&words)?);
        if info.text_field("role").is_empty() || info.text_field("master_replid").is_empty() {
            return Err(Error::other("the server's INFO output has no role or no replication ID"));
        }
        Ok(info)
    }

    fn parse(text: &str) -> Self {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self(fields.map(|(name, value)| (name.into(), value.into())).collect())
    }

    pub fn text_field(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns a numeric field, or 0 if the field is missing or negative.
    pub fn numeric_field(&self, name: &str) -> u64 {
        self.text_field(name).parse().unwrap_or(0)
    }

    /// Returns the values of all fields named `prefix` plus a number, such as `db0` and `db1`.
    fn numbered_fields(&self, prefix: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(move |(name, value)| {
            name.strip_prefix(prefix)?.parse::<u32>().ok().map(|_| value.as_str())
        })
    }

    pub fn is_primary(&self) -> bool {
        self.text_field("role") == "master"
    }

    pub fn accepts_clients(&self) -> bool {
        self.numeric_field("tcp_port") != 0
    }

    pub fn is_loading(&self) -> bool {
        ["loading", "async_loading", "master_sync_in_progress"]
            .iter()
            .any(|it| self.numeric_field(it) != 0)
    }

    pub fn is_streaming(&self) -> bool {
        self.text_field("master_link_status") == "up"
    }

    /// Returns true if this replica is receiving writes. The link status alone is not enough: after
    /// a full resynchronization the link is up for up to a second before the primary sends any, and
    /// the backlog is empty until then.
    pub fn is_receiving_writes(&self) -> bool {
        self.is_streaming() && self.numeric_field("repl_backlog_histlen") > 0
    }

    pub fn has_backlog(&self) -> bool {
        self.numeric_field("repl_backlog_active") != 0
    }

    pub fn has_data(&self) -> bool {
        self.numbered_fields("db").next().is_some() || self.numeric_field("number_of_functions") > 0
    }

    pub fn position(&self) -> Option<ReplicationPosition> {
        let end = if self.is_loading() {
            None
        } else if self.is_primary() {
            self.has_backlog().then(|| self.numeric_field("master_repl_offset"))
        } else {
            // Use `slave_repl_offset`, which becomes 1 when a replica loses its data.
            // `master_repl_offset` would keep its old value.
            Some(self.numeric_field("slave_repl_offset")).filter(|it| *it > 1)
        };
        Some(ReplicationPosition { history: self.text_field("master_replid").into(), end: end? })
    }

    /// Returns a string that changes whenever a standby's data may have changed.
    pub fn data_fingerprint(&self) -> String {
        ["run_id", "master_replid", "slave_repl_offset"].map(|it| self.text_field(it)).join(" ")
    }

    pub fn upstream(&self) -> Option<String> {
        (self.numeric_field("master_port") != 0)
            .then(|| join_address(self.text_field("master_host"), self.text_field("master_port")))
    }

    /// Returns the Regent standbys that are streaming and have acknowledged an offset, one entry
    /// per instance.
    pub fn standby_streams(&self) -> Vec<StandbyStream> {
        let stream = |line: &str| {
            let field = |name| line.split(',').find_map(|it| it.strip_prefix(name));
            let instance = field("ip=")?.strip_suffix(STANDBY_NAME_SUFFIX)?.to_owned();
            let end = field("offset=")?.parse().ok()?;
            // A replica acknowledges every second. An unreachable replica stays listed until
            // `repl-timeout`, so check its lag.
            let is_heard = field("lag=").and_then(|it| it.parse().ok()) <= Some(MAX_SILENT_S);
            // A replica is shown as `online` with offset 0 while it is still loading its full copy.
            (field("state=")? == "online" && end > 0 && is_heard)
                .then_some(StandbyStream { instance, end })
        };
        let mut all: Vec<_> = self.numbered_fields("slave").filter_map(stream).collect();
        // After a network partition, a standby's old connection is listed along with its new one.
        all.sort_by(|a, b| a.instance.cmp(&b.instance).then(b.end.cmp(&a.end)));
        all.dedup_by(|a, b| a.instance == b.instance);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_that_does_not_describe_the_data_is_no_position() {
        for (fields, end) in [
            ("role:slave\nslave_repl_offset:70", Some(70)),
            ("role:slave\nslave_repl_offset:1", None),
            ("role:slave\nslave_repl_offset:70\nloading:1", None),
            ("role:slave\nslave_repl_offset:70\nasync_loading:1", None),
            ("role:master\nrepl_backlog_active:1", Some(90)),
            ("role:master\nrepl_backlog_active:0", None),
        ] {
            let info = ServerInfo::parse(&format!("master_repl_offset:90\n{fields}"));
            assert_eq!(info.position().map(|it| it.end), end, "{fields}");
        }
    }

    #[test]
    fn a_link_that_has_brought_only_a_copy_is_no_stream() {
        let is_fed = |bytes| {
            ServerInfo::parse(&format!("master_link_status:up\nrepl_backlog_histlen:{bytes}"))
                .is_receiving_writes()
        };
        assert_eq!([0, 14].map(is_fed), [false, true]);
    }

    #[test]
    fn streams_leave_out_foreign_loading_silent_and_repeated_replicas() {
        let info = ServerInfo::parse(
            "slave0:ip=a.regent.invalid,state=online,offset=5\n\
             slave1:ip=a.regent.invalid,state=online,offset=9\n\
             slave2:ip=b.regent.invalid,state=online,offset=0\n\
             slave4:ip=c.regent.invalid,state=online,offset=9,lag=4\n\
             slave3:ip=127.0.0.1,state=online,offset=9",
        );
        assert_eq!(info.standby_streams(), [StandbyStream { instance: "a".into(), end: 9 }]);
    }
}
