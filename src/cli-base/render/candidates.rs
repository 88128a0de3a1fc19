//! Renders the table of failover candidates in an approval request. Approvers rely on this table,
//! so it must never describe unknown data as equal, or claim that missing data can be fetched when
//! it cannot.

use std::cmp::Ordering;

use regent_core::decide::roles::verdict::AGENT_UNRESPONSIVE_AFTER;
use regent_core::role::Position;
use regent_core::role::lineage::DataExtent;
use regent_rpc::convert::role::wal_position_from_proto;
use regent_rpc::pb::v1;

use super::table::TextTable;
use super::text;

/// The kind of data that a service's replication positions refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PositionKind {
    Wal,
    /// The WAL of quarantined instances. Their agents may not know its epoch, so positions are
    /// ordered by timeline.
    LastCopies,
    /// The data of a driver-managed server, which one instance cannot fetch from another.
    Volatile,
    /// The service runs a program that has no data.
    Nothing,
}

/// Builds a table that shows why each instance is or is not the chosen candidate. `old` is the old
/// primary, which is listed only while it reports. It is `None` if the request is about promoting
/// quarantined data.
pub(super) fn table(
    explanation: &v1::ExplainResponse,
    old: Option<&str>,
    chosen: &str,
) -> TextTable {
    let position = |name: &str| position_of(explanation, name);
    let mut positions = explanation.instances.iter().filter_map(|one| position(&one.instance));
    let data = if explanation.instances.iter().filter_map(observation).any(|it| it.has_no_data) {
        PositionKind::Nothing
    } else if positions.any(|it| it.timeline == 0) {
        PositionKind::Volatile
    } else if old.is_none() {
        PositionKind::LastCopies
    } else {
        PositionKind::Wal
    };
    let is_wal = matches!(data, PositionKind::Wal | PositionKind::LastCopies);
    let heading = if is_wal { "wal" } else { "position" };
    let mut table = TextTable::new(["instance", "where", heading, "as candidate"]).fit_to_screen();
    for one in &explanation.instances {
        let (name, own) = (one.instance.as_str(), position(&one.instance));
        let is_old = old == Some(name);
        let is_heard = one.fact.as_ref().is_some_and(|it| {
            it.lost_ms.is_none() && it.age_ms <= AGENT_UNRESPONSIVE_AFTER.as_ms()
        });
        let compared = || compare(data, own, position(chosen), is_old);
        let is_empty = data == PositionKind::Volatile
            && own.map(DataExtent::from_position) == Some(DataExtent::Empty);
        let why = match &one.row {
            _ if name == chosen && !is_heard => "chosen, but is not reporting now".to_owned(),
            _ if name == chosen && is_empty => "chosen, but is EMPTY".to_owned(),
            _ if name == chosen => "chosen".to_owned(),
            _ if is_old && !is_heard => continue,
            _ if !is_heard => "is not reporting".to_owned(),
            // A stalled primary's position dates from its last response, and may be outdated.
            _ if is_old && is_stalled(one) => {
                "is not responding, and may have more data".to_owned()
            }
            Some(row) if !row.quarantined.is_empty() => "quarantined".to_owned(),
            _ if one.priority == 0 => format!("priority 0; {}", compared()),
            _ => compared().to_owned(),
        };
        let why = if is_old { format!("old primary; {why}") } else { why };
        let shown =
            own.filter(|_| data != PositionKind::Nothing).map(format_position).unwrap_or_default();
        table.row([one.instance.clone(), text::locality(&one.locality), shown, why]);
    }
    table
}

/// Formats the end of a replication position. Timeline 0 indicates an engine other than PostgreSQL,
/// whose data may have an unknown position.
pub(super) fn format_position(position: Position) -> String {
    match DataExtent::from_position(position) {
        DataExtent::Empty => "no data".to_owned(),
        DataExtent::Unknown if position.timeline == 0 => "unknown".to_owned(),
        _ => position.end.to_string(),
    }
}

fn observation(one: &v1::InstanceView) -> Option<&v1::Observation> {
    one.fact.as_ref()?.observation.as_ref()
}

fn is_stalled(one: &v1::InstanceView) -> bool {
    let explanation = observation(one).filter(|it| it.run() == v1::observation::Run::Primary);
    let outcome = explanation.and_then(|it| it.probe.as_ref()?.outcome.as_ref());
    matches!(outcome, Some(v1::probe::Outcome::Failed(_)))
}

/// Returns an instance's replication position. The one in its fence acknowledgement takes
/// precedence over its last report, because the promotion is validated against it.
fn position_of(explanation: &v1::ExplainResponse, name: &str) -> Option<Position> {
    let mut receipts = explanation.role.iter().flat_map(|it| &it.fence).flat_map(|it| &it.receipts);
    let proven =
        receipts.find(|it| it.instance == name).and_then(|it| it.receipt.as_ref()?.position);
    let reported =
        || observation(explanation.instances.iter().find(|it| it.instance == name)?)?.position;
    proven.or_else(reported).map(wal_position_from_proto)
}

/// Describes how another instance's data compares with that of the chosen candidate.
fn compare(
    data: PositionKind,
    own: Option<Position>,
    chosen: Option<Position>,
    is_old: bool,
) -> &'static str {
    use Ordering::{Equal, Greater, Less};
    let (own, chosen) = match (own, chosen) {
        _ if data == PositionKind::Nothing => return "ranks lower by region, priority or name",
        (None, _) => return "has not reported a position yet, and may have more data",
        (_, None) => return "cannot be compared: the chosen instance reports no position",
        (Some(own), Some(chosen)) => (own, chosen),
    };
    if data == PositionKind::Volatile {
        let order = match (DataExtent::from_position(own), DataExtent::from_position(chosen)) {
            (DataExtent::Empty, _) => return "is empty",
            (_, DataExtent::Empty) => Greater,
            (DataExtent::Known(own), DataExtent::Known(chosen)) => own.cmp(&chosen),
            _ => return "cannot be compared, and may have more data",
        };
        return match order {
            Greater => "has more data, which the promotion discards",
            Less => "has older data",
            Equal => "has the same data",
        };
    }
    let order = match data {
        PositionKind::LastCopies => (own.timeline, own.end).cmp(&(chosen.timeline, chosen.end)),
        _ => (own.epoch, own.end, own.timeline).cmp(&(chosen.epoch, chosen.end, chosen.timeline)),
    };
    match order {
        Greater if is_old || data == PositionKind::LastCopies => {
            "has more WAL, which a rewind discards"
        }
        Greater => "has more WAL, which is lost unless the chosen instance fetches it",
        Less => "has less WAL",
        Equal if is_old => "has the same WAL",
        Equal => "has the same WAL, and ranks lower by region, priority or name",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows of `a`, the old primary, of `b`, the candidate, and of `c`, from (epoch, end, timeline).
    fn rows(positions: [(u64, u64, u32); 3]) -> String {
        let view = |(name, (revision, end, timeline)): (&str, (u64, u64, u32))| {
            let epoch = Some(v1::Epoch { incarnation: revision.min(1), revision });
            let position = Some(v1::Position { epoch, end, timeline });
            let observation = Some(v1::Observation { position, ..Default::default() });
            let fact = Some(v1::Fact { observation, ..Default::default() });
            v1::InstanceView { instance: name.into(), priority: 1, fact, ..Default::default() }
        };
        let instances = ["a", "b", "c"].into_iter().zip(positions).map(view).collect();
        let explanation = v1::ExplainResponse { instances, ..Default::default() };
        table(&explanation, Some("a"), "b").to_string()
    }

    #[test]
    fn the_last_position_of_a_stalled_primary_is_not_compared() {
        let outcome = Some(v1::probe::Outcome::Failed(v1::ProbeFailed::default()));
        let mut explanation =
            v1::Observation { probe: Some(v1::Probe { outcome }), ..Default::default() };
        explanation.set_run(v1::observation::Run::Primary);
        let fact = Some(v1::Fact { observation: Some(explanation), ..Default::default() });
        let instances = vec![v1::InstanceView { instance: "a".into(), fact, ..Default::default() }];
        let text = table(&v1::ExplainResponse { instances, ..Default::default() }, Some("a"), "b");
        assert!(text.to_string().contains("is not responding, and may have more data"), "{text}");
    }

    #[test]
    fn the_table_claims_no_fetch_and_no_equality_that_the_positions_do_not_show() {
        for (positions, expected, unwanted) in [
            ([(7, 90, 0), (5, 10, 0), (7, 80, 0)], "old primary; has more data", "fetch"),
            ([(0, 1, 0); 3], "unknown", "same"),
            ([(0, 1, 0), (0, 0, 0), (0, 0, 0)], "chosen, but is EMPTY", "0/"),
            ([(7, 90, 0), (7, 10, 0), (5, 10, 0)], "has older data", "same"),
            ([(7, 90, 2), (7, 10, 2), (5, 10, 1)], "which a rewind discards", "same"),
            ([(7, 5, 2), (7, 10, 2), (7, 20, 2)], "unless the chosen instance", "first"),
        ] {
            let text = rows(positions);
            assert!(text.contains(expected) && !text.contains(unwanted), "{text}");
        }
    }
}
