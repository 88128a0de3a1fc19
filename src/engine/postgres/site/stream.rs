//! Manages the logical replication from the other half (site) of an active-active pair. The
//! receiving agent does all the work, including that on the other site's primary.
//!
//! An apply worker confirms what is on its own disk, which a failover can lose. So the source keeps
//! a trailing replication slot (P8) at the position that the receiver's synchronous standbys have.
//! After a failover at either site, the subscription uses a new copy of that slot, named after both
//! primaries' epochs. An old primary that is still running finds its slot gone.

use std::io;
use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::checks::{PublisherState, check_replication_can_resume};
use regent_core::site::{AppliedPosition, PeerSitePrimary, SiteReportItem};
use tokio::time::timeout;

use super::{PASSFILE, PostgresSiteSession, STEP_TIMEOUT, TRAILING_SLOT, gates, literal, shape};
use crate::capability::{SiteError, SiteSessionPurpose};
use crate::orders::{self, Secret};
use crate::postgres::connection::link::get;
use crate::postgres::connection::observe::lsn;
use crate::postgres::names::SITE_LINK_ROLE;
use crate::postgres::pgdata::durable;
use crate::postgres::replication::protocol::ReplicationClient;
use crate::postgres::task::run_blocking;
use crate::postgres::wal::timeline_history::TimelineHistory;

/// Time limit for connecting to the other site, because a dead host never answers.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for advancing the trailing slot, which decodes all WAL since the oldest open
/// transaction.
const SLOT_ADVANCE_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the name of the slot that the local primary of epoch `role` uses on the primary of
/// `source`.
pub(super) fn slot_name(role: Epoch, source: &PeerSitePrimary) -> String {
    format!("regent_site_{}_{}_{}", role.incarnation, role.revision, source.epoch.revision)
}

/// A session with the other site's primary, for both SQL and replication commands.
pub(super) struct RemoteSiteSession {
    stream: ReplicationClient,
    address: String,
    pub endpoint: orders::CopySourceServer,
    pub password: Secret,
    pub timeline: u32,
    wal_end: Lsn,
    /// True if the other site has all rows of its partitions.
    pub has_complete_data: bool,
}

fn source_error(address: &str) -> impl FnOnce(io::Error) -> SiteError {
    move |why| SiteError::Source { address: address.to_owned(), why }
}

async fn with_timeout<T>(
    within: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(within, work)
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the server did not respond in time")))
}

impl RemoteSiteSession {
    /// Runs a command with the time limit `within`, and returns its first row.
    pub async fn query_first_row(
        &mut self,
        within: Duration,
        command: &str,
    ) -> Result<Vec<String>, SiteError> {
        with_timeout(within, self.stream.row(command)).await.map_err(source_error(&self.address))
    }

    async fn first_value(&mut self, within: Duration, command: &str) -> Result<String, SiteError> {
        Ok(self.query_first_row(within, command).await?.into_iter().next().unwrap_or_default())
    }

    /// Marks `slot` as a failover slot, which a copied slot is not by default. Only failover slots
    /// are synchronized to standbys and wait for them before sending a commit.
    async fn enable_failover(&mut self, slot: &str) -> Result<(), SiteError> {
        self.query_first_row(
            STEP_TIMEOUT,
            &format!("ALTER_REPLICATION_SLOT {slot} (FAILOVER true)"),
        )
        .await
        .map(drop)
    }

    /// Drops the slots used by this site's primaries up to the epoch `role`.
    pub async fn drop_slots(&mut self, role: Epoch, also_trailing: bool) -> Result<(), SiteError> {
        let sql = format!(
            "SELECT regent.drop_slots({}, {}, {also_trailing})",
            role.incarnation, role.revision
        );
        self.query_first_row(STEP_TIMEOUT, &sql).await.map(drop)
    }

    /// True if the other site accepts writes for any of these comma-separated partitions.
    pub async fn accepts_writes_for_any(&mut self, values: &str) -> Result<bool, SiteError> {
        let sql = format!(
            "SELECT bool_or(is_open AND value = ANY ('{{{values}}}')) FROM regent.partition"
        );
        Ok(self.first_value(STEP_TIMEOUT, &sql).await? == "t")
    }

    /// Advances the trailing slot to `upto`, or creates it as a copy of `slot`.
    pub async fn advance_trailing_slot(&mut self, slot: &str, upto: Lsn) -> Result<(), SiteError> {
        match self
            .first_value(SLOT_ADVANCE_TIMEOUT, &format!("SELECT regent.trail('{slot}', '{upto}')"))
            .await?
            .as_str()
        {
            "t" => Ok(()),
            _ => self.enable_failover(TRAILING_SLOT).await,
        }
    }

    /// Creates `slot` as a copy of the trailing slot. Returns its position and the other site's
    /// timeline history.
    async fn copy_trailing_slot(&mut self, slot: &str) -> Result<PublisherState, SiteError> {
        let text = match self.timeline {
            1 => None,
            line => {
                self.query_first_row(STEP_TIMEOUT, &format!("TIMELINE_HISTORY {line}")).await?.pop()
            }
        };
        let ancestors = TimelineHistory::parse(self.timeline, &text.unwrap_or_default()).ancestors;
        let history =
            ancestors.iter().map(|it| (it.timeline, it.end)).chain([(self.timeline, self.wal_end)]);
        let history = history.collect();
        let sql = format!(
            "SELECT (pg_copy_logical_replication_slot(name, '{slot}')).lsn FROM regent.slots
              WHERE name = '{TRAILING_SLOT}'"
        );
        Ok(PublisherState {
            history,
            keeps_from: self.first_value(STEP_TIMEOUT, &sql).await?.parse().ok(),
        })
    }
}

/// Each method returns a [`SiteError`] if either server rejects a statement or does not respond in
/// time.
#[allow(clippy::missing_errors_doc)]
impl PostgresSiteSession {
    /// Logs in to the other site, and verifies that the server is that site's primary.
    pub(super) async fn connect_to_other_site(
        &self,
        source: &PeerSitePrimary,
    ) -> Result<RemoteSiteSession, SiteError> {
        let address = source.address.clone();
        let sql = "SELECT password, pair, number FROM regent.secret, regent.site";
        let own = self.row("read the password for the other site", sql).await?;
        let password = Secret::of(get(&own, "password")?);
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']).to_owned();
        let endpoint = orders::CopySourceServer { host, port: port.parse().unwrap_or_default() };
        let open = ReplicationClient::open_database(
            &self.options,
            &endpoint,
            (SITE_LINK_ROLE, &password),
            &self.database,
        );
        let stream = with_timeout(CONNECT_TIMEOUT, open).await.map_err(source_error(&address))?;
        let (timeline, wal_end) = (0, Lsn(0));
        let mut remote = RemoteSiteSession {
            stream,
            address,
            endpoint,
            password,
            timeline,
            wal_end,
            has_complete_data: false,
        };
        let sql = format!(
            "SELECT is_whole AND NOT EXISTS (SELECT FROM regent.partition WHERE is_lacking) FROM regent.site
             WHERE pair = {} AND number <> {} AND NOT pg_is_in_recovery()",
            literal(get(&own, "pair")?),
            get::<i32>(&own, "number")?
        );
        let is_whole = remote.first_value(STEP_TIMEOUT, &sql).await?;
        let system = remote.query_first_row(STEP_TIMEOUT, "IDENTIFY_SYSTEM").await?;
        let found = system
            .get(1)
            .and_then(|it| it.parse().ok())
            .zip(system.get(2).and_then(|it| it.parse().ok()));
        let Some(found) = found.filter(|_| !is_whole.is_empty()) else {
            return Err(source_error(&remote.address)(io::Error::other(
                "the server is not the primary of that site",
            )));
        };
        ((remote.timeline, remote.wal_end), remote.has_complete_data) = (found, is_whole == "t");
        Ok(remote)
    }

    /// Writes the password file that lets the apply worker log in to this server only. Returns the
    /// SQL arguments that identify the server and the slot.
    pub(super) async fn authorize_apply_worker(
        &self,
        remote: &RemoteSiteSession,
        slot: &str,
    ) -> Result<String, SiteError> {
        let orders::CopySourceServer { host, port } = &remote.endpoint;
        let text = format!(
            "{}:{port}:*:{SITE_LINK_ROLE}:{}\n",
            host.replace(':', r"\:"),
            remote.password.reveal()
        );
        let (path, owner) = (self.options.data_dir.join(PASSFILE), self.owner);
        run_blocking(move || durable::write_unsynced(&path, &text, owner)).await?;
        let ca =
            self.options.tls.as_ref().map(|files| files.ca.to_string_lossy()).unwrap_or_default();
        Ok(format!("{}, {port}, {}, '{slot}', {}", literal(host), literal(&ca), remote.timeline))
    }

    /// Disables the subscription, and returns once no more changes from the other site are being
    /// applied.
    pub async fn stop_applying(&self) -> Result<(), SiteError> {
        self.terminate_other_sessions(SiteSessionPurpose::Stream).await?;
        let path = self.options.data_dir.join(PASSFILE);
        run_blocking(move || durable::remove(&path)).await?;
        self.rows("disable the subscription", "SELECT regent.deafen()::text").await?;
        self.terminate_until_none("end the apply worker", "SELECT regent.end_worker() AS any").await
    }

    /// Drops the subscription. Only a reload creates a new one.
    pub(super) async fn drop_subscription(&self) -> Result<(), SiteError> {
        self.stop_applying().await?;
        self.run_acknowledged("drop the subscription", "SELECT regent.forget()::text")
            .await
            .map(drop)
    }

    /// Returns the subscription's slot and whether it is enabled, or `None` if there is no
    /// subscription.
    async fn subscription(&self) -> Result<Option<(String, bool)>, SiteError> {
        let sql = "SELECT coalesce(slot, '') AS slot, is_enabled FROM regent.subscription";
        let Some(row) = self.rows("read the subscription", sql).await?.pop() else {
            return Ok(None);
        };
        Ok(Some((get(&row, "slot")?, get(&row, "is_enabled")?)))
    }

    /// True if the subscription exists and is enabled. An error in the apply worker disables it.
    pub async fn is_subscribed(&self) -> Result<bool, SiteError> {
        Ok(self.subscription().await?.is_some_and(|(_, is_enabled)| is_enabled))
    }

    pub(super) async fn received_position(&self) -> Result<AppliedPosition, SiteError> {
        let sql = "SELECT regent.position() AS position, timeline FROM regent.site";
        let row = self.row("read the subscription's LSN", sql).await?;
        let timeline = u32::try_from(get::<i64>(&row, "timeline")?).unwrap_or(0);
        Ok(AppliedPosition { position: lsn(get(&row, "position")?), timeline })
    }

    /// Points the subscription of the primary of epoch `role` at `source`, without disturbing one
    /// that already is. Returns a fact for the coordinators if only a reload can resume
    /// replication.
    pub async fn attach(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<Option<SiteReportItem>, SiteError> {
        let slot = slot_name(role, source);
        let Some((had, _)) = self.subscription().await? else {
            return Ok(Some(SiteReportItem::Broken {
                why: "the site has no subscription to the other site".to_owned(),
                both: false,
            }));
        };
        if !self.partitions_with_flag("is_lacking").await?.is_empty() {
            let why = "the site has lost rows of a partition that the other site handed over to \
                it"
            .to_owned();
            return Ok(Some(SiteReportItem::Broken { why, both: false }));
        }
        if had != slot {
            self.stop_applying().await?;
        }
        let mut remote = self.connect_to_other_site(source).await?;
        let sql = format!("SELECT failover FROM regent.slots WHERE name = '{slot}'");
        if had != slot || remote.first_value(STEP_TIMEOUT, &sql).await? != "t" {
            if had == slot {
                // The end of the other site's WAL must be read after the worker has ended.
                self.stop_applying().await?;
                remote = self.connect_to_other_site(source).await?;
            }
            remote.drop_slots(role, false).await?;
            let offered = remote.copy_trailing_slot(&slot).await?;
            if let Err(broken) =
                check_replication_can_resume(self.received_position().await?, &offered)
            {
                remote.drop_slots(role, false).await?;
                return Ok(Some(broken));
            }
            remote.enable_failover(&slot).await?;
        }
        let arguments = self.authorize_apply_worker(&remote, &slot).await?;
        self.rows("enable the subscription", &format!("SELECT regent.listen({arguments})::text"))
            .await?;
        Ok(None)
    }

    /// Advances the trailing slot at the other site past the changes that this site's synchronous
    /// standbys have.
    pub async fn advance_trailing_slot(
        &self,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<(), SiteError> {
        let safe = self.received_position().await?.position;
        self.commit().await?;
        let mut remote = self.connect_to_other_site(source).await?;
        remote.advance_trailing_slot(&slot_name(role, source), safe).await?;
        remote.stream.close().await;
        Ok(())
    }

    /// Describes how the other site's schema differs, or what a migration has left unfinished
    /// there. Returns an empty string if there is nothing.
    pub async fn schema_differences(&self, source: &PeerSitePrimary) -> Result<String, SiteError> {
        let (mut remote, sql) =
            (self.connect_to_other_site(source).await?, shape::replicated_tables_sql());
        let settings = "SET search_path = pg_catalog; SET TimeZone = UTC; SET DateStyle = ISO;
          SET quote_all_identifiers = off; SET standard_conforming_strings = on; SET jit = off";
        remote.query_first_row(STEP_TIMEOUT, settings).await?;
        let own =
            format!("SELECT (SELECT name FROM regent.site), shape, md5(shape) FROM ({sql}) it");
        let own = self.row("read the schema", &own).await?;
        let hash = format!(
            "SELECT name, md5(shape), to_regclass('regent.outdated') FROM regent.site, ({sql}) it"
        );
        let theirs = remote.query_first_row(STEP_TIMEOUT, &hash).await?;
        let [name, hash, view] = [0, 1, 2].map(|at| theirs.get(at).map_or("", String::as_str));
        let mut found = None;
        if hash != get::<&str>(&own, "md5")? {
            let shape = remote.first_value(STEP_TIMEOUT, &sql).await?;
            let why =
                shape::difference([(get(&own, "name")?, get(&own, "shape")?), (name, &shape)]);
            found = why.map(|why| {
                format!(
                    "{why}: apply the same schema migration at both sites, and run \
                    `regent partitions add`"
                )
            });
        } else if !view.is_empty() {
            let problems = remote
                .first_value(STEP_TIMEOUT, &gates::problem_summary_sql("regent.outdated"))
                .await?;
            found = (!problems.is_empty()).then(|| format!("in {name}, {problems}"));
        }
        remote.stream.close().await;
        Ok(found.unwrap_or_default())
    }

    /// Terminates idle transactions that block the apply worker. Returns a description of a
    /// blocking session that was not terminated, if any.
    pub async fn unblock(&self) -> Result<Option<String>, SiteError> {
        let mut stays = None;
        for row in self.rows("look for blockers", "SELECT * FROM regent.unblock()").await? {
            let (pid, role): (i32, Option<String>) = (get(&row, "pid")?, get(&row, "role")?);
            let role = role.unwrap_or_default();
            match get(&row, "is_ended")? {
                true => tracing::warn!(
                    pid,
                    role,
                    "an idle transaction blocked the other site's changes; terminated its session"
                ),
                false => {
                    stays = Some(format!(
                        "session {pid} of role {role} is blocking the logical replication apply \
                         worker"
                    ))
                }
            }
        }
        Ok(stays)
    }
}
