//! Drops the replication slots of Patroni's members at an adoption, and records all other slots so
//! that the agent can report them.
//!
//! A slot counts as a member's only if its name is known to be that of a member, because Patroni
//! keeps its list of members in the DCS. `--prepare` learns the names while Patroni still runs, and
//! stores them in a comment on a role, through which they reach the standbys.
//!
//! On the primary, these slots retain the WAL that the adopted standbys have not received yet. So
//! the oldest of them is copied to Regent's own slots before it is dropped.

use std::collections::BTreeSet;

use regent_core::agent::inherited_slots::{drop_slots_statement, patroni_slot_name};
use regent_core::role::Lsn;
use serde_json::Value;

use super::{AdoptionOptions, AdoptionReport, AdoptionService, QUERY_TIMEOUT, ServerFacts, psql};
use crate::error::{DiskError, RebuildError};
use crate::postgres::names::{REPLICATION_ROLE, slot_name};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::replication::{inherited_slots, slots};

/// Patroni's copy of its dynamic configuration, in the data directory.
const PATRONI_CONFIG_FILE: &str = "patroni.dynamic.json";
/// The key of Patroni's permanent slots, followed by its older spellings.
const PERMANENT_SLOTS_KEYS: [&str; 3] = ["slots", "permanent_slots", "permanent_replication_slots"];
const MEMBERS_COMMENT_PREFIX: &str = "Slots of the former Patroni members:";

pub(super) const FACTS_SQL: &str = "SELECT 'slots=' || coalesce(jsonb_agg(jsonb_build_object(
    'name', slot_name, 'is_physical', slot_type = 'physical', 'is_active', active,
    'restart_lsn', CASE WHEN wal_status <> 'lost' THEN restart_lsn END, 'consumer', application_name)
    ORDER BY slot_name), '[]')::text
  FROM pg_replication_slots LEFT JOIN pg_stat_replication ON pid = active_pid WHERE NOT temporary;
SELECT 'members=' || shobj_description(oid, 'pg_authid') FROM pg_roles
  WHERE rolname = 'regent_replication';
";

/// A replication slot of the running server.
#[derive(Clone, Debug, serde::Deserialize)]
struct FoundSlot {
    name: String,
    is_physical: bool,
    is_active: bool,
    /// `None` if the slot retains no WAL.
    restart_lsn: Option<String>,
    /// The `application_name` of the connection that uses the slot.
    consumer: Option<String>,
}

impl FoundSlot {
    fn position(&self) -> Option<Lsn> {
        self.restart_lsn.as_ref()?.parse().ok()
    }
}

/// The replication slots of a server before its adoption.
#[derive(Clone, Debug, Default)]
pub(super) struct SlotInventory {
    /// Empty if the server is stopped.
    found: Vec<FoundSlot>,
    /// The slot names of all known members of Patroni, whether or not this server has these slots.
    known_members: BTreeSet<String>,
    /// The names of the slots that Regent needs for the other instances.
    required: BTreeSet<String>,
    /// This server's slots, except for the required ones.
    inherited: inherited_slots::SlotRecord,
}

/// The slots of Patroni's members after an adoption.
#[derive(Clone, Debug, Default)]
pub struct RetiredSlots {
    /// The slots that the adoption dropped.
    pub dropped: Vec<String>,
    /// The slots that the agent will drop, as soon as no server uses or needs them.
    pub deferred: Vec<String>,
}

/// Returns the slots that Patroni's dynamic configuration declares as permanent, or ignores by name.
/// Returns `None` if `text` is not such a configuration, or if Patroni ignores all physical slots,
/// because any of them may then belong to a server that is no member.
fn protected_slots(text: &str) -> Option<BTreeSet<String>> {
    let config: serde_json::Map<String, Value> = serde_json::from_str(text).ok()?;
    let permanent = PERMANENT_SLOTS_KEYS.iter().filter_map(|key| config.get(*key)?.as_object());
    let ignored = config.get("ignore_slots").and_then(Value::as_array).into_iter().flatten();
    let matches_all = |it: &Value| {
        ["name", "database", "plugin"].iter().all(|key| it[*key].is_null())
            && it["type"] != "logical"
    };
    if ignored.clone().any(matches_all) {
        return None;
    }
    let ignored = ignored.filter_map(|it| Some(it.get("name")?.as_str()?.to_owned()));
    Some(permanent.flat_map(|slots| slots.keys().cloned()).chain(ignored).collect())
}

impl SlotInventory {
    /// Returns the statement that passes the members' slot names on to the standbys.
    pub(super) fn share_members_sql(&self) -> String {
        if self.known_members.is_empty() {
            return String::new();
        }
        let names = Vec::from_iter(self.known_members.iter().map(String::as_str)).join(" ");
        format!("COMMENT ON ROLE {REPLICATION_ROLE} IS '{MEMBERS_COMMENT_PREFIX} {names}';\n")
    }

    /// Returns the required slots that must be created as copies of `oldest` before it is dropped.
    /// Returns `None` if one of them exists already, but does not retain the same WAL.
    fn copies_to_replace(&self, oldest: &FoundSlot) -> Option<Vec<&String>> {
        let mut missing = Vec::new();
        for name in &self.required {
            match self.found.iter().find(|slot| slot.name == *name) {
                None => missing.push(name),
                Some(slot) if slot.is_physical && slot.position()? <= oldest.position()? => {}
                Some(_) => return None,
            }
        }
        Some(missing)
    }

    fn is_members(&self, name: &str) -> bool {
        self.inherited.get(name) == Some(&true)
    }

    fn members(&self) -> impl Iterator<Item = &String> {
        self.inherited.keys().filter(|name| self.is_members(name))
    }
}

impl AdoptionReport {
    /// Records which slots the adoption drops, and which it leaves behind. `facts` is `None` if the
    /// server could not be queried.
    pub(super) fn check_slots(
        &mut self,
        options: &PostgresOptions,
        service: &AdoptionService,
        facts: Option<&ServerFacts>,
    ) -> Result<(), DiskError> {
        let dir = &options.data_dir;
        let listed: Option<Vec<FoundSlot>> =
            facts.and_then(|it| serde_json::from_str(it.get("slots")).ok());
        let names: Vec<String> = match &listed {
            Some(found) => found.iter().map(|slot| slot.name.clone()).collect(),
            None => durable::list_dir(&dir.join("pg_replslot"))?,
        };
        let mut slots = SlotInventory {
            found: listed.unwrap_or_default(),
            required: service.peers.iter().map(|peer| slot_name(peer)).collect(),
            ..SlotInventory::default()
        };
        let patroni = durable::read(&dir.join(PATRONI_CONFIG_FILE))?;
        let protected = patroni.as_deref().and_then(protected_slots);
        // Until it has replayed `--prepare`, a standby does not know the names of the other members.
        let lacks_names = self.is_standby && facts.is_some_and(|it| it.get("prepared") != "true");
        if let Some(protected) = &protected {
            let shared =
                facts.and_then(|it| it.get("members").strip_prefix(MEMBERS_COMMENT_PREFIX));
            let streaming = slots.found.iter().filter_map(|slot| {
                slot.consumer.as_deref().filter(|it| patroni_slot_name(it) == slot.name)
            });
            // An interrupted adoption may have learned names that the stopped server cannot tell.
            let earlier = inherited_slots::read_record(options)?;
            let members = (service.peers.iter().chain(&service.own_names).map(String::as_str))
                .chain(shared.unwrap_or_default().split_whitespace())
                .chain(streaming)
                .chain(earlier.iter().filter(|it| *it.1).map(|it| it.0.as_str()));
            slots.known_members =
                members.map(patroni_slot_name).filter(|it| !protected.contains(it)).collect();
        }
        let is_slot = |name: &String| !name.contains('.') && !slots.required.contains(name);
        for name in Vec::from_iter(names.into_iter().filter(is_slot)) {
            let found = slots.found.iter().find(|slot| slot.name == name);
            let is_members =
                slots.known_members.contains(&name) && found.is_none_or(|it| it.is_physical);
            let may_be_members = lacks_names
                && found.is_some_and(|it| it.is_physical)
                && protected.as_ref().is_some_and(|it| !it.contains(&name));
            if !is_members && may_be_members {
                self.notes.push(format!(
                    "the replication slot {name} will be dropped if --prepare finds that it \
                     belongs to a member of Patroni"
                ));
            } else if !is_members {
                self.notes.push(left_behind_note(&name, found, self.is_standby));
            }
            slots.inherited.insert(name, is_members);
        }
        let members = Vec::from_iter(slots.members().map(String::as_str)).join(", ");
        if !members.is_empty() {
            self.replaced.push(format!("the replication slots of Patroni's members: {members}"));
        }
        self.slots = slots;
        Ok(())
    }
}

fn left_behind_note(name: &str, found: Option<&FoundSlot>, is_standby: bool) -> String {
    let effect = match found {
        Some(slot) if slot.is_active => "is in use",
        Some(slot) if slot.restart_lsn.is_none() => "is unused",
        Some(slot) if is_standby && !slot.is_physical => {
            "retains WAL, and repeats old changes after a promotion unless something advances it"
        }
        Some(_) => "retains WAL",
        None => "may retain WAL",
    };
    format!(
        "the replication slot {name} remains, and {effect}; if nothing will use it on this server, \
         run there: {}",
        drop_slots_statement(&[name])
    )
}

/// Returns a statement that drops a slot unless it is active, and then prints its name.
fn drop_if_inactive_sql(name: &str) -> String {
    format!(
        "SELECT slot_name || pg_drop_replication_slot(slot_name)::text FROM pg_replication_slots \
         WHERE slot_name = '{name}' AND NOT active;\n"
    )
}

/// Records the server's slots for the agent. If the server is running, also drops the inactive
/// slots of Patroni's members.
pub(crate) async fn retire_member_slots(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    report: &AdoptionReport,
    choices: &AdoptionOptions,
) -> Result<RetiredSlots, RebuildError> {
    let inventory = &report.slots;
    inherited_slots::write_record(options, &inventory.inherited, programs.owner)?;
    let mut dropped: Vec<String> = Vec::new();
    if let Some(running) = &report.running {
        let run = async |sql: String| psql(programs, running, choices, &sql, QUERY_TIMEOUT).await;
        let is_unused = |slot: &&FoundSlot| inventory.is_members(&slot.name) && !slot.is_active;
        let unused = Vec::from_iter(inventory.found.iter().filter(is_unused));
        let needed = unused.iter().filter(|slot| slot.position().is_some() && !report.is_standby);
        let oldest = needed.min_by_key(|slot| slot.position()).copied();
        // The oldest slot retains the WAL of the others, which make room for its copies.
        let others = unused.iter().filter(|slot| oldest.is_none_or(|it| it.name != slot.name));
        let sql = String::from_iter(others.map(|slot| drop_if_inactive_sql(&slot.name)));
        if !sql.is_empty() {
            dropped.extend(run(sql).await?.split_whitespace().map(str::to_owned));
        }
        if let Some(oldest) = oldest
            && let Some(missing) = inventory.copies_to_replace(oldest)
        {
            let mut made = slots::recorded_slots(options)?.unwrap_or_default();
            made.extend(missing.iter().map(|name| (*name).clone()));
            slots::record_slots(options, &made, programs.owner)?;
            let copy = |name: &&String| {
                format!(
                    "SELECT FROM pg_copy_physical_replication_slot('{}', '{name}');\n",
                    oldest.name
                )
            };
            let sql = String::from_iter(missing.iter().map(copy));
            // If a copy fails, as it does at `max_replication_slots`, the slot is left to the agent.
            if let Ok(names) = run(sql + &drop_if_inactive_sql(&oldest.name)).await {
                dropped.extend(names.split_whitespace().map(str::to_owned));
            }
        }
    }
    let deferred = inventory.members().filter(|name| !dropped.contains(*name)).cloned().collect();
    dropped.sort();
    Ok(RetiredSlots { dropped, deferred })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permanent_and_ignored_slots_are_protected_and_an_unreadable_configuration_protects_all() {
        let text = r#"{"slots": {"barman": null, "db1": {"type": "physical"}},
          "permanent_slots": {"old": {}}, "ignore_slots": [{"type": "logical"}, {"name": "mine"}]}"#;
        let expected = ["barman", "db1", "mine", "old"].map(str::to_owned);
        assert_eq!(protected_slots(text), Some(expected.into()));
        assert_eq!(protected_slots(r#"{"slots": {"#), None);
        assert_eq!(protected_slots(r#"{"ignore_slots": [{"type": "physical"}]}"#), None);
    }
}
