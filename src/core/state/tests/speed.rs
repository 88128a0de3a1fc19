//! Checks the time that applying a log entry takes, to catch order-of-magnitude regressions. The
//! limits are loose enough for a busy machine and the dev profile, so this is not a benchmark for
//! comparing releases. `--nocapture` prints the measurements.

use std::time::Instant;

use super::*;
use crate::command::{ClusterCommand, ElectionCommand, Renewal, SessionCommand};
use crate::id::RenewalNumber;

const SESSIONS: u64 = 20_000;

fn loaded() -> Bench {
    let mut bench =
        Bench { state: ReplicatedState::default(), by: Principal::new(AccessRole::Client, "ann") };
    let incarnation = Incarnation { counter: 1, id: 7 };
    let timing = RaftTimingProfile::LAN;
    let boot = StateCommand::Cluster(ClusterCommand::Bootstrap {
        incarnation,
        cluster: "lab".into(),
        timing,
    });
    apply(&mut bench, &[boot]);
    let open: Vec<_> = (0..SESSIONS).map(|n| open_session(5_000, n)).collect();
    apply(&mut bench, &open);
    bench
}

/// Applies without the full check; microseconds per entry.
fn apply(bench: &mut Bench, commands: &[StateCommand]) -> f64 {
    let by = &bench.by;
    let entries: Vec<_> = commands
        .iter()
        .enumerate()
        .map(|(n, command)| {
            let request =
                IdempotencyKey { client: ClientId(n as u64 % 256), serial: Serial(u64::MAX) };
            // One lane in use, so that the cost of lanes is in; never the same serial twice.
            let serial = Serial(bench.state.revision().0 + n as u64 + 1);
            let request = Some(IdempotencyKey { serial, ..request });
            CommandEntry::new(WallMs(0), by.clone(), request, command).encode()
        })
        .collect();
    let start = Instant::now();
    for entry in &entries {
        let revision = bench.state.revision().next();
        let applied = bench.state.apply(revision, entry);
        assert!(!matches!(applied.reply, Reply::Rejected(_)), "{:?}", applied.reply);
    }
    start.elapsed().as_secs_f64() * 1e6 / entries.len() as f64
}

#[test]
fn proclaiming_and_renewing_cost_microseconds() {
    let mut bench = loaded();
    let sessions: Vec<_> = bench.state.sessions().keys().copied().collect();
    let first = sessions[0];
    let granted = apply(&mut bench, &[campaign("e", first, 0, 0)]);
    let epoch = bench.state.elections().values().next().unwrap().epoch;
    let proclaim = StateCommand::Election(
        "e".parse().unwrap(),
        ElectionCommand::Proclaim { session: first, epoch, value: vec![7; 256] },
    );
    let proclaims = apply(&mut bench, &vec![proclaim; 20_000]);
    let tick = |number| {
        StateCommand::Session(SessionCommand::Renew {
            renewals: sessions
                .iter()
                .enumerate()
                .take(660)
                .map(|(n, session)| Renewal {
                    session: *session,
                    nonce: Nonce(n as u64),
                    number: RenewalNumber(number),
                    acked: RenewalNumber(number - 1),
                    known_grant: Revision(0),
                })
                .collect(),
            reports: Vec::new(),
        })
    };
    let ticks: Vec<_> = (1..=100).map(tick).collect();
    let renewal = apply(&mut bench, &ticks) / 660.0;
    let start = Instant::now();
    let bytes = bench.state.encode_snapshot();
    let encode = start.elapsed();
    let start = Instant::now();
    let back = ReplicatedState::decode_snapshot(&bytes).unwrap();
    let decode = start.elapsed();
    assert_eq!(back.encode_snapshot(), bytes);
    println!(
        "campaign {granted:.1} us; proclaim of 256 bytes {proclaims:.2} us; renewal {renewal:.3} us; \
         snapshot of {SESSIONS} sessions: {} KiB, encoded in {encode:?}, decoded in {decode:?}",
        bytes.len() / 1024
    );
    assert!(proclaims < 500.0, "{proclaims} us per proclaim");
    assert!(renewal < 50.0, "{renewal} us per renewal");
}
