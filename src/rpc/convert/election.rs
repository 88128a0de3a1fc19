//! Converts sessions, lease renewals and elections to and from protobuf.

use std::collections::BTreeSet;

use regent_core::command::{
    ElectionCommand, Renewal, RenewalWithReport, SessionCommand, StateCommand,
};
use regent_core::id::{
    ElectionName, Epoch, InstanceName, Nonce, RenewalNumber, Revision, SessionId,
};
use regent_core::lease::holder::RenewalReply;
use regent_core::limits::{MAX_INSTANCES, MAX_TTL_MS};
use regent_core::reply::RenewalOutcome;
use regent_core::role::{
    FailsafeGuarantee, FencerGuarantee, LeaseHolderInstant, MachineBoot, PrimaryRenewalReport,
    RpoGuarantee, WalFlushWatermark, WitnessGuarantees,
};
use regent_core::state::election::{Election, ElectionCandidate, ElectionHolder};
use regent_core::timing::TtlRequest;

use super::InvalidField;
use super::common::{
    epoch_from_proto, epoch_to_proto, locality_to_proto, parse_election_name, parse_election_value,
    parse_locality, parse_precondition, parse_text, require_epoch, require_positive,
};
use super::role::{wal_position_from_proto, wal_position_to_proto};
use crate::limits::MAX_RENEWALS_PER_MESSAGE;
use crate::pb::v1;
use crate::pb::v1::holder_report::{Hold, Rpo};

/// Default time that a client needs to stop acting, in milliseconds. It is part of the lease timing
/// budget (C6).
pub const DEFAULT_FENCE_BUDGET_MS: u64 = 250;

/// Parses an `OpenSession` request. The renewal interval defaults to `min(500, ttl/10)` ms, and the
/// fence budget to 250 ms.
///
/// # Errors
/// [`InvalidField`] identifies the bad field. The core checks later whether the TTL fits the lease
/// timing budget (C6).
pub fn parse_open_session(request: &v1::OpenSessionRequest) -> Result<StateCommand, InvalidField> {
    let ttl_ms = require_positive("ttl_ms", request.ttl_ms)?;
    if ttl_ms > MAX_TTL_MS {
        let problem = format!("{ttl_ms} ms is more than a day");
        return Err(InvalidField::new("ttl_ms", problem, format!("the maximum is {MAX_TTL_MS}")));
    }
    let renew_interval_ms = match request.renew_interval_ms {
        0 => TtlRequest::default_interval_ms(ttl_ms),
        given => given,
    };
    let fence_budget_ms = match request.fence_budget_ms {
        0 => DEFAULT_FENCE_BUDGET_MS,
        given => given,
    };
    for (field, ms) in
        [("renew_interval_ms", renew_interval_ms), ("fence_budget_ms", fence_budget_ms)]
    {
        if ms >= ttl_ms {
            let problem = format!("{ms} is not below the ttl of {ttl_ms} ms");
            return Err(InvalidField::new(field, problem, "lower it or raise the ttl"));
        }
    }
    Ok(StateCommand::Session(SessionCommand::Open {
        ttl_ms,
        renew_interval_ms,
        fence_budget_ms,
        nonce: parse_nonce("nonce", request.nonce)?,
        label: parse_text("label", &request.label)?,
    }))
}

/// Converts a `CloseSession` request to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_close_session(
    request: &v1::CloseSessionRequest,
) -> Result<StateCommand, InvalidField> {
    Ok(StateCommand::Session(SessionCommand::Close {
        session: parse_session_id("session", request.session)?,
        nonce: parse_nonce("nonce", request.nonce)?,
    }))
}

/// Converts a `Campaign` request to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_campaign(request: &v1::CampaignRequest) -> Result<StateCommand, InvalidField> {
    Ok(StateCommand::Election(
        parse_election_name("election", &request.election)?,
        ElectionCommand::Campaign {
            session: parse_session_id("session", request.session)?,
            nonce: parse_nonce("nonce", request.nonce)?,
            priority: request.priority,
            locality: parse_locality("locality", request.locality.clone())?,
            value: parse_election_value("value", &request.value)?,
        },
    ))
}

/// Converts a `Resign` request to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_resign(request: &v1::ResignRequest) -> Result<StateCommand, InvalidField> {
    let election = parse_election_name("election", &request.election)?;
    let session = parse_session_id("session", request.session)?;
    let nonce = parse_nonce("nonce", request.nonce)?;
    Ok(match request.epoch.map(epoch_from_proto) {
        Some(epoch) => {
            StateCommand::Election(election, ElectionCommand::ResignEpoch { session, nonce, epoch })
        }
        None => StateCommand::Election(election, ElectionCommand::Resign { session, nonce }),
    })
}

/// Converts a `Proclaim` request, which publishes the leader's value, to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_proclaim(request: &v1::ProclaimRequest) -> Result<StateCommand, InvalidField> {
    Ok(StateCommand::Election(
        parse_election_name("election", &request.election)?,
        ElectionCommand::Proclaim {
            session: parse_session_id("session", request.session)?,
            epoch: require_epoch("epoch", request.epoch)?,
            value: parse_election_value("value", &request.value)?,
        },
    ))
}

/// Converts a `PutElection` request to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_put_election(request: &v1::PutElectionRequest) -> Result<StateCommand, InvalidField> {
    Ok(StateCommand::Election(
        parse_election_name("election", &request.election)?,
        ElectionCommand::Put {
            preferred: parse_locality("preferred", request.preferred.clone())?,
            expect: parse_precondition("expect", request.expect)?,
        },
    ))
}

/// Converts a `DeleteElection` request to a command.
///
/// # Errors
/// [`InvalidField`] identifies the bad field.
pub fn parse_delete_election(
    request: &v1::DeleteElectionRequest,
) -> Result<StateCommand, InvalidField> {
    Ok(StateCommand::Election(
        parse_election_name("election", &request.election)?,
        ElectionCommand::Delete { expect: parse_precondition("expect", request.expect)? },
    ))
}

/// Selects the elections that an observer watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObserveScope {
    /// One election.
    One(ElectionName),
    /// All elections whose names begin with this prefix.
    Prefix(String),
    All,
}

impl ObserveScope {
    /// True if the election `name` is in this scope.
    pub fn covers(&self, name: &ElectionName) -> bool {
        match self {
            Self::One(one) => one == name,
            Self::Prefix(prefix) => name.as_str().starts_with(prefix.as_str()),
            Self::All => true,
        }
    }

    /// Parses the scope of an `Observe` request.
    ///
    /// # Errors
    /// [`InvalidField`] unless exactly one of `election`, `prefix` and `all` is set.
    pub fn of(request: &v1::ObserveRequest) -> Result<Self, InvalidField> {
        match (request.election.as_str(), request.prefix.as_str(), request.all) {
            ("", "", true) => Ok(Self::All),
            (one, "", false) if !one.is_empty() => {
                parse_election_name("election", one).map(Self::One)
            }
            ("", prefix, false) if !prefix.is_empty() => {
                // A prefix may contain only the characters that are valid in a name.
                parse_election_name("prefix", prefix).map(|_| Self::Prefix(prefix.to_owned()))
            }
            ("", "", false) => Err(InvalidField::new(
                "election",
                "it is not set",
                "specify an election or a prefix, or set all",
            )),
            _ => Err(InvalidField::new(
                "election",
                "more than one of election, prefix and all is set",
                "set only one of them",
            )),
        }
    }

    /// Builds an `Observe` request for this scope, without a resume position.
    pub fn request(&self) -> v1::ObserveRequest {
        let mut request = v1::ObserveRequest::default();
        match self {
            Self::One(name) => request.election = name.to_string(),
            Self::Prefix(prefix) => request.prefix.clone_from(prefix),
            Self::All => request.all = true,
        }
        request
    }
}

/// The renewals of one keep-alive message.
///
/// # Errors
/// [`InvalidField`] for too many, or a renewal without session or number.
pub fn renewals_from_proto(
    request: &v1::KeepAliveRequest,
) -> Result<Vec<RenewalWithReport>, InvalidField> {
    let count = request.renewals.len();
    if count > MAX_RENEWALS_PER_MESSAGE {
        let problem =
            format!("it has {count} entries, and the maximum is {MAX_RENEWALS_PER_MESSAGE}");
        return Err(InvalidField::new("renewals", problem, "split them over several messages"));
    }
    let one = |renewal: &v1::Renewal| {
        let report =
            renewal.report.clone().map(|report| Box::new(holder_report_from_proto(report)));
        let renewal = Renewal {
            session: parse_session_id("session", renewal.session)?,
            nonce: Nonce(renewal.nonce),
            number: RenewalNumber(require_positive("number", renewal.number)?),
            acked: RenewalNumber(renewal.acked),
            known_grant: Revision(renewal.known_grant),
        };
        Ok(RenewalWithReport { renewal, report })
    };
    let all = request.renewals.iter().enumerate();
    all.map(|(at, r)| one(r).map_err(|e: InvalidField| e.within(&format!("renewals[{at}]"))))
        .collect()
}

pub fn renewal_to_proto(full: &RenewalWithReport) -> v1::Renewal {
    let renewal = &full.renewal;
    v1::Renewal {
        session: renewal.session.0,
        nonce: renewal.nonce.0,
        number: renewal.number.0,
        acked: renewal.acked.0,
        known_grant: renewal.known_grant.0,
        report: full.report.as_deref().map(holder_report_to_proto),
        may_wait: false,
    }
}

pub(super) fn holder_report_to_proto(report: &PrimaryRenewalReport) -> v1::HolderReport {
    let WitnessGuarantees { hold, rpo } = report.promises.as_deref().cloned().unwrap_or_default();
    let names = |all: &BTreeSet<InstanceName>| all.iter().map(ToString::to_string).collect();
    let watermark = report.watermark.map(|mark| v1::Watermark {
        at: Some(wal_position_to_proto(&mark.at)),
        sampled_us: mark.sampled.0,
    });
    v1::HolderReport {
        armed: report.armed == FencerGuarantee::Armed,
        boot: report.boot.0,
        sent_us: report.sent.0,
        watermark,
        pause: report.pause.map_or(0, |pause| pause.0),
        policy: report.policy.0,
        set: report.set.map_or(0, |set| set.0),
        hold_limit_ms: report.hold_limit_ms,
        hold: hold.map(|it| Hold { witnesses: names(&it.witnesses), run: it.run.0 }),
        rpo: rpo.map(|it| Rpo { ms: it.ms, witnesses: names(&it.witnesses) }),
    }
}

/// Parses a lease holder's report. A watermark without a position and a witness with an invalid
/// name are dropped, which only weakens what the report proves.
fn holder_report_from_proto(report: v1::HolderReport) -> PrimaryRenewalReport {
    let names = |all: Vec<String>| {
        all.iter().take(MAX_INSTANCES).filter_map(|name| name.parse().ok()).collect()
    };
    let promises = WitnessGuarantees {
        hold: report
            .hold
            .map(|it| FailsafeGuarantee { witnesses: names(it.witnesses), run: Nonce(it.run) }),
        rpo: report.rpo.map(|it| RpoGuarantee { ms: it.ms, witnesses: names(it.witnesses) }),
    };
    let revision = |number: u64| (number > 0).then_some(Revision(number));
    let watermark = |mark: v1::Watermark| {
        Some(WalFlushWatermark {
            at: wal_position_from_proto(mark.at?),
            sampled: LeaseHolderInstant(mark.sampled_us),
        })
    };
    PrimaryRenewalReport {
        armed: if report.armed { FencerGuarantee::Armed } else { FencerGuarantee::Weak },
        boot: MachineBoot(report.boot),
        sent: LeaseHolderInstant(report.sent_us),
        watermark: report.watermark.and_then(watermark),
        pause: revision(report.pause),
        policy: Revision(report.policy),
        set: revision(report.set),
        hold_limit_ms: report.hold_limit_ms,
        promises: promises.into_boxed_option(),
    }
}

/// Builds the response to renewal `number` of `session`.
pub fn renewal_response_to_proto(
    session: SessionId,
    number: RenewalNumber,
    answer: RenewalReply,
) -> v1::Renewed {
    use v1::renewed::Outcome;
    let mut renewed =
        v1::Renewed { session: session.0, number: number.0, ..v1::Renewed::default() };
    let outcome = match answer {
        RenewalReply::Resend => Outcome::Resend,
        RenewalReply::Outcome(RenewalOutcome::Extended { number, grant }) => {
            renewed.number = number.0;
            renewed.grant = grant.0;
            Outcome::Extended
        }
        RenewalReply::Outcome(RenewalOutcome::SessionGone) => Outcome::SessionGone,
        RenewalReply::Outcome(RenewalOutcome::NonceStale) => Outcome::NonceStale,
        RenewalReply::Outcome(RenewalOutcome::NumberStale { have }) => {
            renewed.have = have.0;
            Outcome::NumberStale
        }
    };
    renewed.outcome = outcome.into();
    renewed
}

/// Parses the response to a renewal. Returns `None` for an outcome that this release does not know,
/// so that it extends no lease.
pub fn renewal_response_from_proto(
    renewed: &v1::Renewed,
) -> Option<(SessionId, RenewalNumber, RenewalReply)> {
    use v1::renewed::Outcome;
    let number = RenewalNumber(renewed.number);
    let answer = match Outcome::try_from(renewed.outcome).ok()? {
        Outcome::Unspecified => return None,
        Outcome::Resend => RenewalReply::Resend,
        Outcome::Extended => RenewalReply::Outcome(RenewalOutcome::Extended {
            number,
            grant: Revision(renewed.grant),
        }),
        Outcome::SessionGone => RenewalReply::Outcome(RenewalOutcome::SessionGone),
        Outcome::NonceStale => RenewalReply::Outcome(RenewalOutcome::NonceStale),
        Outcome::NumberStale => {
            RenewalReply::Outcome(RenewalOutcome::NumberStale { have: RenewalNumber(renewed.have) })
        }
    };
    Some((SessionId(renewed.session), number, answer))
}

/// Details of a leading or queued session that the responding coordinator adds to an election's
/// row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElectionSessionDetails {
    /// The session's owner, as `<role>/<name>`.
    pub owner: String,
    /// The label with which the session was opened.
    pub label: String,
    pub ttl_ms: u64,
    /// The highest grant that the session has confirmed in a renewal, under the grant confirmation
    /// rule (C8).
    pub known_grant: Revision,
}

/// Converts an election. `name_holder` is true if the bounded staleness rule (C3) allows this
/// coordinator to advertise the holder.
pub fn election_to_proto(
    name: &ElectionName,
    row: &Election,
    name_holder: bool,
    facts: impl Fn(SessionId) -> ElectionSessionDetails,
) -> v1::Election {
    v1::Election {
        name: name.to_string(),
        epoch: Some(epoch_to_proto(row.epoch)),
        holder: match &row.holder {
            Some(holder) if name_holder => Some(holder_to_proto(holder, facts(holder.session))),
            _ => None,
        },
        queue: row.queue.iter().map(|c| candidate_to_proto(c, facts(c.session))).collect(),
        preferred: Some(locality_to_proto(&row.preferred)),
        changed: row.changed.0,
    }
}

fn holder_to_proto(holder: &ElectionHolder, facts: ElectionSessionDetails) -> v1::Holder {
    v1::Holder {
        session: holder.session.0,
        epoch: Some(epoch_to_proto(holder.epoch)),
        value: holder.value.clone().into(),
        locality: Some(locality_to_proto(&holder.locality)),
        priority: holder.priority,
        confirmed: facts.known_grant >= holder.epoch.revision,
        owner: facts.owner,
        label: facts.label,
        ttl_ms: facts.ttl_ms,
    }
}

fn candidate_to_proto(
    candidate: &ElectionCandidate,
    facts: ElectionSessionDetails,
) -> v1::Candidate {
    v1::Candidate {
        session: candidate.session.0,
        owner: facts.owner,
        priority: candidate.priority,
        locality: Some(locality_to_proto(&candidate.locality)),
        since: candidate.since.0,
    }
}

/// The result of a campaign request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CampaignOutcome {
    /// The caller leads under this epoch, as soon as a renewal that includes the grant is
    /// acknowledged.
    Granted(Epoch),
    /// The caller is queued behind this many candidates.
    Queued(u32),
}

pub fn campaign_outcome_from_proto(response: &v1::CampaignResponse) -> CampaignOutcome {
    match response.epoch {
        Some(epoch) => CampaignOutcome::Granted(super::common::epoch_from_proto(epoch)),
        None => CampaignOutcome::Queued(response.ahead),
    }
}

fn parse_session_id(field: &str, id: u64) -> Result<SessionId, InvalidField> {
    require_positive(field, id).map(SessionId)
}

fn parse_nonce(field: &str, nonce: u64) -> Result<Nonce, InvalidField> {
    if nonce == 0 {
        let fix = "generate a random number every time the client starts";
        return Err(InvalidField::new(field, "it is 0 or not set", fix));
    }
    Ok(Nonce(nonce))
}
