//! Tests that commands keep the variant numbers and encoded sizes that they have in existing Raft
//! logs.

use super::*;
use crate::authz::Principal;
use crate::id::{Epoch, Incarnation, Nonce, RenewalNumber, SessionId};
use crate::limits::{MAX_ENTRY_BYTES, MAX_RENEWALS_PER_ENTRY};
use crate::reason::Reason;
use crate::role::{LeaseHolderInstant, Lsn, Position, PrimaryRenewalReport, WalFlushWatermark};
use crate::state::legacy::command::encode;
use crate::state::version::CBOR_ENCODING_LEVEL;
use crate::time::WallMs;

fn renewal() -> Renewal {
    Renewal {
        session: SessionId(3),
        nonce: Nonce(4),
        number: RenewalNumber(5),
        acked: RenewalNumber(4),
        known_grant: Revision(2),
    }
}

fn report() -> PrimaryRenewalReport {
    PrimaryRenewalReport {
        armed: crate::role::FencerGuarantee::Armed,
        boot: crate::role::MachineBoot(u64::MAX),
        sent: crate::role::LeaseHolderInstant(3_600_000_000),
        watermark: None,
        pause: None,
        policy: Revision(9),
        set: None,
        hold_limit_ms: 0,
        promises: None,
    }
}

#[test]
fn renewals_without_a_report_cost_what_they_always_did_and_one_with_it_a_few_bytes() {
    let size = |batch: &[RenewalWithReport], level| {
        let command = StateCommand::from_renewals(batch, level);
        (encode(&command).len(), command.required_feature_level())
    };
    let plain: Vec<RenewalWithReport> = (0..1_000).map(|_| renewal().into()).collect();
    let mut one = plain.clone();
    one[700].report = Some(Box::new(report()));
    assert_eq!(size(&plain, RENEWAL_REPORTS_LEVEL), size(&plain, 1));
    let (renewals, reports) = RenewalWithReport::split_batch(&one);
    assert_eq!(RenewalWithReport::join_batch(renewals, reports), one);
    let ((many, level), (more, new)) = (size(&plain, 1), size(&one, RENEWAL_REPORTS_LEVEL));
    assert_eq!((level, new), (1, 3));
    assert!(more - many < 30, "{more} {many}");
    assert_eq!(size(&one, RENEWAL_REPORTS_LEVEL - 1), (many, 1), "a member could not read it");
}

#[test]
fn a_command_keeps_the_number_under_which_it_is_in_old_logs() {
    let election = || "a".parse().expect("a name");
    let (session, nonce, expect) = (SessionId(3), Nonce(4), Expect::Any);
    let epoch = Epoch { incarnation: 1, revision: Revision(2) };
    let number = |command: &StateCommand| encode(command)[0];
    let resign = StateCommand::Election(election(), ElectionCommand::Resign { session, nonce });
    assert_eq!(encode(&resign), [18, 1, b'a', 3, 4]);
    assert_eq!(number(&StateCommand::Election(election(), ElectionCommand::Delete { expect })), 21);
    let under =
        StateCommand::Election(election(), ElectionCommand::ResignEpoch { session, nonce, epoch });
    assert_eq!(number(&under), 22);
    let service = || "s".parse().expect("a name");
    let pause =
        StateCommand::Role(service(), RoleCommand::SetPause { paused: true, reason: Reason::NONE });
    assert_eq!((number(&pause), pause.required_feature_level()), (39, 2));
    let full = RenewalWithReport { renewal: renewal(), report: Some(Box::new(report())) };
    let holders = StateCommand::from_renewals(&[renewal().into(), full], RENEWAL_REPORTS_LEVEL);
    assert_eq!((number(&holders), holders.required_feature_level()), (40, 3));
    let (seen, reason) = (epoch, String::new());
    let plan = StateCommand::Role(
        service(),
        RoleCommand::PlanSwitchover { to: None, seen, reason: reason.into() },
    );
    assert_eq!((number(&plan), plan.required_feature_level()), (42, 4));
    let (service, work) = (service(), Revision(1));
    let end = StateCommand::Work(service, MaintenanceCommand::End { work, reason: Reason::NONE });
    assert_eq!((number(&end), end.required_feature_level()), (47, 9));
    let service = || "s".parse().expect("a name");
    let candidate = "i".parse().expect("a name");
    assert_eq!(number(&StateCommand::Role(service(), RoleCommand::GrantFirst { candidate })), 25);
    let by = Principal::cluster_identity();
    assert_eq!(CommandEntry::new(WallMs(0), by.clone(), None, &pause).version, 2);
    assert_eq!(CommandEntry::new(WallMs(0), by, None, &resign).version, 1);
    let incarnation = Incarnation { counter: 1, id: 7 };
    assert_eq!(number(&StateCommand::Cluster(ClusterCommand::OpenGrants { incarnation })), 23);
}

#[test]
fn a_batch_of_renewals_that_fitted_into_a_positional_entry_still_fits() {
    let (revision, nonce) = (Revision(100_000), Nonce(u64::MAX));
    let number = RenewalNumber(100_000);
    let renewal = Renewal {
        session: SessionId(100_000),
        nonce,
        number,
        acked: number,
        known_grant: revision,
    };
    let at =
        Position { end: Lsn(1 << 40), epoch: Epoch { incarnation: 1, revision }, timeline: 1_000 };
    let sent = LeaseHolderInstant(1 << 40);
    let watermark = Some(WalFlushWatermark { at, sampled: sent });
    let report = PrimaryRenewalReport {
        watermark,
        sent,
        set: Some(revision),
        pause: Some(revision),
        policy: revision,
        hold_limit_ms: 100_000,
        ..report()
    };
    for (report, version) in [(None, 18), (Some(Box::new(report)), 11)] {
        let batch = vec![RenewalWithReport { renewal, report }; MAX_RENEWALS_PER_ENTRY];
        let command = StateCommand::from_renewals(&batch, CBOR_ENCODING_LEVEL);
        let entry = CommandEntry::encode_for_feature_level(
            CBOR_ENCODING_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            &command,
        );
        assert!(entry.encode().len() <= MAX_ENTRY_BYTES, "{} bytes", entry.encode().len());
        assert_eq!(entry.version, version);
        assert!(entry.decode_command() == Ok(command));
    }
}
