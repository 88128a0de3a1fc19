//! The stream from the other site (protocol.md P6 to P8). The receiving agent does all of it, also at the
//! other site's primary.
//!
//! An apply worker confirms what its own disk has, which a failover can lose. So the source keeps a trailing
//! slot at what the receiver's sync set has. Each new primary, of either site, gets a copy of that slot under
//! the two epochs. An old primary that runs on finds its slot gone.

use std::io;
use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::role::Lsn;
use regent_core::site::judge::{Offered, may_resume};
use regent_core::site::{Fact, Heard, Source};
use tokio::time::timeout;

use super::{PASSFILE, Session, TRAILING, WITHIN, gates, literal, shape};
use crate::capability::{Lane, SiteError};
use crate::orders::{self, Secret};
use crate::postgres::connection::link::get;
use crate::postgres::connection::observe::lsn;
use crate::postgres::names::LINK;
use crate::postgres::pgdata::durable;
use crate::postgres::replication::protocol::Stream;
use crate::postgres::task::beside;
use crate::postgres::wal::timeline_history::Line;

/// A host that is gone answers nothing.
pub(super) const REACH_WITHIN: Duration = Duration::from_secs(5);
/// A slot that moves decodes the WAL since the oldest open transaction.
const TRAIL_WITHIN: Duration = Duration::from_secs(300);

/// The slot for the primary of `role` at the primary of `source`.
pub(super) fn slot_name(role: Epoch, source: &Source) -> String {
    format!("regent_site_{}_{}_{}", role.incarnation, role.revision, source.epoch.revision)
}

/// A session with the other site's primary, for SQL and for the commands of replication.
pub(super) struct Remote {
    stream: Stream,
    address: String,
    pub at: orders::Source,
    pub password: Secret,
    pub timeline: u32,
    end: Lsn,
    /// That site has all rows of its partitions.
    pub is_whole: bool,
}

fn failed(address: &str) -> impl FnOnce(io::Error) -> SiteError {
    move |why| SiteError::Source { address: address.to_owned(), why }
}

async fn bounded<T>(within: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(within, work)
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the server did not respond in time")))
}

impl Remote {
    /// The first row of a command, which may take `within`.
    pub async fn row(&mut self, within: Duration, command: &str) -> Result<Vec<String>, SiteError> {
        bounded(within, self.stream.row(command)).await.map_err(failed(&self.address))
    }

    async fn word(&mut self, within: Duration, command: &str) -> Result<String, SiteError> {
        Ok(self.row(within, command).await?.into_iter().next().unwrap_or_default())
    }

    /// Only a failover slot is copied to standbys, and waits for them before it sends a commit. The copy of a
    /// slot is none by itself.
    async fn make_failover(&mut self, slot: &str) -> Result<(), SiteError> {
        self.row(WITHIN, &format!("ALTER_REPLICATION_SLOT {slot} (FAILOVER true)")).await.map(drop)
    }

    /// Drops the slots of this site's primaries up to `role`.
    pub async fn drop_slots(&mut self, role: Epoch, also_trailing: bool) -> Result<(), SiteError> {
        let sql = format!(
            "SELECT regent.drop_slots({}, {}, {also_trailing})",
            role.incarnation, role.revision
        );
        self.row(WITHIN, &sql).await.map(drop)
    }

    /// Whether that site has opened the gate of one of these partitions.
    pub async fn writes_any(&mut self, values: &str) -> Result<bool, SiteError> {
        let sql = format!(
            "SELECT bool_or(is_open AND value = ANY ('{{{values}}}')) FROM regent.partition"
        );
        Ok(self.word(WITHIN, &sql).await? == "t")
    }

    /// Moves the trailing slot, or makes it from `slot`.
    pub async fn trail(&mut self, slot: &str, upto: Lsn) -> Result<(), SiteError> {
        match self
            .word(TRAIL_WITHIN, &format!("SELECT regent.trail('{slot}', '{upto}')"))
            .await?
            .as_str()
        {
            "t" => Ok(()),
            _ => self.make_failover(TRAILING).await,
        }
    }

    /// Makes `slot` from the trailing one.
    async fn offer(&mut self, slot: &str) -> Result<Offered, SiteError> {
        let text = match self.timeline {
            1 => None,
            line => self.row(WITHIN, &format!("TIMELINE_HISTORY {line}")).await?.pop(),
        };
        let ancestors = Line::parse(self.timeline, &text.unwrap_or_default()).ancestors;
        let history =
            ancestors.iter().map(|it| (it.timeline, it.end)).chain([(self.timeline, self.end)]);
        let history = history.collect();
        let sql = format!(
            "SELECT (pg_copy_logical_replication_slot(name, '{slot}')).lsn FROM regent.slots
              WHERE name = '{TRAILING}'"
        );
        Ok(Offered { history, keeps_from: self.word(WITHIN, &sql).await?.parse().ok() })
    }
}

/// Each function returns a [`SiteError`] if one of the two servers refuses, or does not answer in time.
#[allow(clippy::missing_errors_doc)]
impl Session {
    /// Logs in at the other site, and makes sure that it is a primary of that site.
    pub(super) async fn reach(&self, source: &Source) -> Result<Remote, SiteError> {
        let address = source.address.clone();
        let sql = "SELECT password, pair, number FROM regent.secret, regent.site";
        let own = self.row("read the password for the other site", sql).await?;
        let password = Secret::of(get(&own, "password")?);
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']).to_owned();
        let at = orders::Source { host, port: port.parse().unwrap_or_default() };
        let open = Stream::open_database(&self.options, &at, (LINK, &password), &self.database);
        let stream = bounded(REACH_WITHIN, open).await.map_err(failed(&address))?;
        let (timeline, end) = (0, Lsn(0));
        let mut there = Remote { stream, address, at, password, timeline, end, is_whole: false };
        let sql = format!(
            "SELECT is_whole AND NOT EXISTS (SELECT FROM regent.partition WHERE is_lacking) FROM regent.site
             WHERE pair = {} AND number <> {} AND NOT pg_is_in_recovery()",
            literal(get(&own, "pair")?),
            get::<i32>(&own, "number")?
        );
        let is_whole = there.word(WITHIN, &sql).await?;
        let system = there.row(WITHIN, "IDENTIFY_SYSTEM").await?;
        let found = system
            .get(1)
            .and_then(|it| it.parse().ok())
            .zip(system.get(2).and_then(|it| it.parse().ok()));
        let Some(found) = found.filter(|_| !is_whole.is_empty()) else {
            return Err(failed(&there.address)(io::Error::other(
                "the server is not the primary of that site",
            )));
        };
        ((there.timeline, there.end), there.is_whole) = (found, is_whole == "t");
        Ok(there)
    }

    /// Lets the apply worker log in at this one server. Returns the arguments that name it in SQL.
    pub(super) async fn admit(&self, there: &Remote, slot: &str) -> Result<String, SiteError> {
        let orders::Source { host, port } = &there.at;
        let text =
            format!("{}:{port}:*:{LINK}:{}\n", host.replace(':', r"\:"), there.password.reveal());
        let (path, owner) = (self.options.data_dir.join(PASSFILE), self.owner);
        beside(move || durable::write_unsynced(&path, &text, owner)).await?;
        let ca =
            self.options.tls.as_ref().map(|files| files.ca.to_string_lossy()).unwrap_or_default();
        Ok(format!("{}, {port}, {}, '{slot}', {}", literal(host), literal(&ca), there.timeline))
    }

    /// Returns when nothing of the other site is applied any more.
    pub async fn deafen(&self) -> Result<(), SiteError> {
        self.end_lane(Lane::Stream).await?;
        let path = self.options.data_dir.join(PASSFILE);
        beside(move || durable::remove(&path)).await?;
        self.rows("disable the subscription", "SELECT regent.deafen()::text").await?;
        self.until_none("end the apply worker", "SELECT regent.end_worker() AS any").await
    }

    /// Drops the subscription. Only a refill makes a new one.
    pub(super) async fn forget(&self) -> Result<(), SiteError> {
        self.deafen().await?;
        self.acknowledged("drop the subscription", "SELECT regent.forget()::text").await.map(drop)
    }

    /// The slot of the subscription and whether it is enabled; `None`: there is no subscription.
    async fn subscription(&self) -> Result<Option<(String, bool)>, SiteError> {
        let sql = "SELECT coalesce(slot, '') AS slot, is_enabled FROM regent.subscription";
        let Some(row) = self.rows("read the subscription", sql).await?.pop() else {
            return Ok(None);
        };
        Ok(Some((get(&row, "slot")?, get(&row, "is_enabled")?)))
    }

    /// Whether the subscription is there and enabled. An error of the worker disables it.
    pub async fn listens(&self) -> Result<bool, SiteError> {
        Ok(self.subscription().await?.is_some_and(|(_, is_enabled)| is_enabled))
    }

    pub(super) async fn heard(&self) -> Result<Heard, SiteError> {
        let sql = "SELECT regent.position() AS position, timeline FROM regent.site";
        let row = self.row("read the subscription's LSN", sql).await?;
        let timeline = u32::try_from(get::<i64>(&row, "timeline")?).unwrap_or(0);
        Ok(Heard { position: lsn(get(&row, "position")?), timeline })
    }

    /// Makes the subscription of the primary of `role` listen to `source`. It disturbs none that does so
    /// already. Returns the fact to report if only a refill helps.
    pub async fn attach(&self, role: Epoch, source: &Source) -> Result<Option<Fact>, SiteError> {
        let slot = slot_name(role, source);
        let Some((had, _)) = self.subscription().await? else {
            return Ok(Some(Fact::Broken {
                why: "the site has no subscription to the other site".to_owned(),
                both: false,
            }));
        };
        if !self.partitions("is_lacking").await?.is_empty() {
            let why = "the site has lost rows of a partition that the other site handed over to \
                it"
            .to_owned();
            return Ok(Some(Fact::Broken { why, both: false }));
        }
        if had != slot {
            self.deafen().await?;
        }
        let mut there = self.reach(source).await?;
        let sql = format!("SELECT failover FROM regent.slots WHERE name = '{slot}'");
        if had != slot || there.word(WITHIN, &sql).await? != "t" {
            if had == slot {
                // The end of the other site's WAL must be read after the worker has ended.
                self.deafen().await?;
                there = self.reach(source).await?;
            }
            there.drop_slots(role, false).await?;
            let offered = there.offer(&slot).await?;
            if let Err(broken) = may_resume(self.heard().await?, &offered) {
                there.drop_slots(role, false).await?;
                return Ok(Some(broken));
            }
            there.make_failover(&slot).await?;
        }
        let arguments = self.admit(&there, &slot).await?;
        self.rows("enable the subscription", &format!("SELECT regent.listen({arguments})::text"))
            .await?;
        Ok(None)
    }

    /// Lets the other site forget what this site's sync set has.
    pub async fn trail(&self, role: Epoch, source: &Source) -> Result<(), SiteError> {
        let safe = self.heard().await?.position;
        self.commit().await?;
        let mut there = self.reach(source).await?;
        there.trail(&slot_name(role, source), safe).await?;
        there.stream.leave().await;
        Ok(())
    }

    /// How the other site's schema differs, or what a migration has left to do there; empty: nothing.
    pub async fn differs(&self, source: &Source) -> Result<String, SiteError> {
        let (mut there, sql) = (self.reach(source).await?, shape::of_replicated());
        let settings = "SET search_path = pg_catalog; SET TimeZone = UTC; SET DateStyle = ISO;
          SET quote_all_identifiers = off; SET standard_conforming_strings = on; SET jit = off";
        there.row(WITHIN, settings).await?;
        let own =
            format!("SELECT (SELECT name FROM regent.site), shape, md5(shape) FROM ({sql}) it");
        let own = self.row("read the schema", &own).await?;
        let hash = format!(
            "SELECT name, md5(shape), to_regclass('regent.outdated') FROM regent.site, ({sql}) it"
        );
        let theirs = there.row(WITHIN, &hash).await?;
        let [name, hash, view] = [0, 1, 2].map(|at| theirs.get(at).map_or("", String::as_str));
        let mut found = None;
        if hash != get::<&str>(&own, "md5")? {
            let shape = there.word(WITHIN, &sql).await?;
            let why =
                shape::difference([(get(&own, "name")?, get(&own, "shape")?), (name, &shape)]);
            found = why.map(|why| {
                format!(
                    "{why}: apply the same schema migration at both sites, and run \
                    `regent partitions add`"
                )
            });
        } else if !view.is_empty() {
            let problems = there.word(WITHIN, &gates::problems("regent.outdated")).await?;
            found = (!problems.is_empty()).then(|| format!("in {name}, {problems}"));
        }
        there.stream.leave().await;
        Ok(found.unwrap_or_default())
    }

    /// Ends sessions that idle in a transaction while the apply worker waits for them. Returns a sentence
    /// about one that blocks it and stays.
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
