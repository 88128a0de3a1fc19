//! Converts active-active pairs to and from protobuf. Each half of a pair is called a site.

use regent_core::id::ServiceName;
use regent_core::site::{LostTransactionExport, PairSide, SiteReplicationState};
use regent_core::spec::{PairSpec, PartitionSpec};
use regent_core::state::ReplicatedState;
use regent_core::state::pair::row::{
    PairRow, PartitionHandover, PartitionHandoverStage, SiteTakeoverStage, Takeover,
};

use super::InvalidField;
use super::common::{epoch_to_proto, parse_partition_name, parse_service_name};
use super::operation::approval_to_proto;
use super::string_enums::{HandOverStep, OperationKind, Phase, SiteState};
use crate::pb::v1;

/// Parses a pair's declaration. The core validates its meaning later.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn pair_spec_from_proto(spec: v1::PairSpec) -> Result<PairSpec, InvalidField> {
    let [first, second] = &spec.sites[..] else {
        return Err(InvalidField::new(
            "spec.sites",
            "a pair must have exactly two",
            "specify two services",
        ));
    };
    let partition = |one: &v1::PartitionSpec| {
        Ok(PartitionSpec {
            name: parse_partition_name("spec.partitions.name", &one.name)?,
            value: one.value,
            home: parse_service_name("spec.partitions.home", &one.home)?,
        })
    };
    Ok(PairSpec {
        name: parse_service_name("spec.name", &spec.name)?,
        sites: [
            parse_service_name("spec.sites", first)?,
            parse_service_name("spec.sites", second)?,
        ],
        partitions: spec.partitions.iter().map(partition).collect::<Result<_, InvalidField>>()?,
        description: spec.description,
        database: spec.database,
        column: spec.column,
        shared: spec.shared,
        local: spec.local,
        drain_ms: if spec.drain_ms == 0 { PairSpec::DEFAULT_DRAIN_MS } else { spec.drain_ms },
        routers_ms: spec.routers_ms,
    })
}

pub fn pair_spec_to_proto(spec: &PairSpec) -> v1::PairSpec {
    let partition = |one: &PartitionSpec| v1::PartitionSpec {
        name: one.name.to_string(),
        value: one.value,
        home: one.home.to_string(),
    };
    v1::PairSpec {
        name: spec.name.to_string(),
        description: spec.description.clone(),
        sites: spec.sites.iter().map(ServiceName::to_string).collect(),
        database: spec.database.clone(),
        column: spec.column.clone(),
        shared: spec.shared.clone(),
        local: spec.local.clone(),
        partitions: spec.partitions.iter().map(partition).collect(),
        drain_ms: spec.drain_ms,
        routers_ms: spec.routers_ms,
    }
}

/// Converts a pair with its current status in `state`.
pub fn pair_to_proto(state: &ReplicatedState, pair: &PairRow) -> v1::Pair {
    let owner = |one: &PartitionSpec| {
        let grant = pair.grants.get(&one.name);
        v1::PartitionOwner {
            name: one.name.to_string(),
            owner: grant.map(|it| pair.spec.sites[it.owner].to_string()).unwrap_or_default(),
            epoch: grant.map(|it| epoch_to_proto(it.epoch)),
            open: grant.is_some_and(|it| it.is_confirmed)
                && pair.writable_site(&one.name).is_some(),
        }
    };
    let lost = pair.exported.clone().map(|(side, takeover, export)| {
        let LostTransactionExport { transaction_count, row_count, file } = export;
        let (site, takeover) = (pair.spec.sites[side].to_string(), takeover.0);
        v1::LostTransactions { transaction_count, row_count, file, site, takeover }
    });
    v1::Pair {
        spec: Some(pair_spec_to_proto(&pair.spec)),
        declared: pair.declared.0,
        partitions: pair.spec.partitions.iter().map(owner).collect(),
        sites: PairSide::BOTH.map(|side| site_to_proto(state, pair, side)).to_vec(),
        hand_over: pair.hand_over.as_ref().map(|open| hand_over_to_proto(pair, open)),
        takeover: pair.takeover.as_ref().map(|open| takeover_to_proto(state, pair, open)),
        lost,
        busy: state.partition_handover_blocker(pair).unwrap_or_default().to_string(),
        differs: state.pair_data_difference(&pair.spec.name).unwrap_or_default().to_string(),
    }
}

pub fn site_to_proto(state: &ReplicatedState, pair: &PairRow, side: PairSide) -> v1::PairSite {
    let (name, site) = (&pair.spec.sites[side], &pair.sites[side]);
    let other = state.roles().get(&pair.spec.sites[side.other()]).map(|role| role.epoch);
    let (word, why) = match state.inbound_site_replication(pair, side) {
        _ if pair.lost_site() == Some(side) => (SiteState::Lost, ""),
        _ if pair.awaits_stored_owner_reports() && site.inventory.is_none() => {
            (SiteState::Unreported, "")
        }
        Some(SiteReplicationState::Stalled { why, .. }) if site.refill.is_some() => {
            (SiteState::Refilling, why.as_str())
        }
        _ if site.refill.is_some() => (SiteState::Refilling, ""),
        _ if pair.lost_site().is_some() => (SiteState::Alone, ""),
        Some(SiteReplicationState::Stalled { why, .. }) => (SiteState::Stalled, why.as_str()),
        Some(SiteReplicationState::Flows { source }) if Some(*source) == other => {
            (SiteState::Streaming, "")
        }
        _ => (SiteState::Attaching, ""),
    };
    let primary = || {
        let holder =
            state.roles().get(name)?.holder.as_ref().filter(|_| state.has_serving_primary(name))?;
        Some(state.services().get(name)?.spec.instance(holder)?.address.clone())
    };
    v1::PairSite {
        name: name.to_string(),
        state: word.into(),
        why: why.to_owned(),
        problem: site.problem.clone(),
        primary: primary().unwrap_or_default(),
    }
}

fn hand_over_to_proto(pair: &PairRow, open: &PartitionHandover) -> v1::HandOver {
    let (stage, why) = match &open.stage {
        PartitionHandoverStage::Checks => (HandOverStep::Checks, None),
        PartitionHandoverStage::Shuts { .. } => (HandOverStep::Shuts, None),
        PartitionHandoverStage::Assigned => (HandOverStep::Assigned, None),
        PartitionHandoverStage::GivenUp(why) => (HandOverStep::GivenUp, Some(why)),
    };
    v1::HandOver {
        id: open.id.0,
        partition: open.partition.to_string(),
        to: pair.spec.sites[open.to].to_string(),
        stage: stage.into(),
        why: why.map(ToString::to_string).unwrap_or_default(),
    }
}

/// Represents a site takeover as an operation with an approval request. Its `out` field holds the
/// proof that the lost site is fenced, or describes what is missing.
pub fn takeover_to_proto(
    state: &ReplicatedState,
    pair: &PairRow,
    open: &Takeover,
) -> v1::Operation {
    let (phase, is_taken, over) = match &open.stage {
        SiteTakeoverStage::Asked => (Phase::Approval, false, open.asked.is_denied()),
        SiteTakeoverStage::Fenced => (Phase::Fence, false, false),
        SiteTakeoverStage::Out => (Phase::Pledge, false, false),
        SiteTakeoverStage::Taken(_) => (Phase::Return, true, false),
        SiteTakeoverStage::Returned(_) => (Phase::Done, true, true),
        SiteTakeoverStage::Withdrawn(_) => (Phase::GivenUp, false, true),
    };
    let (heir, mut approval) =
        (pair.spec.sites[open.lost.other()].to_string(), approval_to_proto(&open.asked));
    if let (SiteTakeoverStage::Withdrawn(why), Some(terms)) = (&open.stage, &mut approval.terms) {
        terms.withdrawn = why.to_string();
    }
    v1::Operation {
        service: pair.spec.name.to_string(),
        id: open.asked.id.0,
        kind: OperationKind::Takeover.into(),
        by: open.by.clone(),
        reason: open.reason.to_string(),
        from: pair.spec.sites[open.lost].to_string(),
        to: if is_taken { heir.clone() } else { String::new() },
        wanted: heir,
        out: state
            .takeover_fencing_proof(pair)
            .map(|it| it.unwrap_or_else(|why| why).to_string())
            .unwrap_or_default(),
        loss: approval.loss,
        phase: phase.into(),
        over,
        approval: Some(approval),
        ..Default::default()
    }
}
