//! Compares this coordinator's clock and state hash with those of every other coordinator once a
//! second. Only voters count, and each also reports whether it can write to its disk
//! ([`VoterDiskHealth`]).
//!
//! This detects two silent faults. Under the clock skew rule (C9), a coordinator whose clock rate
//! disagrees with the majority proposes no lease expiry. A coordinator whose state hash disagrees
//! with the majority has violated the deterministic state machine rule (S9) and stops, because its
//! later answers and votes would be wrong.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use regent_core::id::{NodeId, Nonce, Revision};
use regent_core::lease::SkewDetector;
use regent_core::lease::skew::{ClockExchange, SkewVerdict};
use regent_core::state::ReplicatedState;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::time::ClockReading;
use regent_rpc::pb::raft::{CompareRequest, CompareResponse};
use tonic::Status;

use crate::aligned_sleep;
use crate::cluster::disks::VoterDiskHealth;
use crate::cluster::peers::ConnectionClass;
use crate::cluster::sentinel_ports::SentinelPorts;
use crate::context::NodeContext;

/// Time between two comparisons.
pub const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a comparison call. A slower answer says little about the peer's clock.
const CALL_TIMEOUT: Duration = Duration::from_millis(800);
/// A peer that takes longer to answer counts as missed. Agents that renew rarely under standby
/// session keepalive (Q6) are then told to test their own coordinator.
const MISSED_AFTER: Duration = Duration::from_millis(300);
/// Number of recent entries whose state hashes are kept. This is more than a second's worth at full
/// speed.
const MAX_HASHES: usize = 32_768;

/// The rolling hash of the replicated state after one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash {
    /// The last entry that the hash includes.
    pub revision: Revision,
    pub hash: [u8; 16],
}

/// The recent state hashes, and the results of comparing clocks, hashes and feature levels with the
/// peers.
#[derive(Default)]
pub struct PeerComparison {
    hashes: Mutex<VecDeque<StateHash>>,
    /// The hash to compare next. It was the newest at the previous round, so the peers have applied
    /// that entry by now.
    next_to_compare: Mutex<Option<StateHash>>,
    skew: Mutex<SkewDetector>,
    /// The feature level that each peer supports, for the peers that answered in the last round.
    levels: Mutex<BTreeMap<NodeId, u32>>,
    /// The peers whose last answer was late or missing.
    missed: Mutex<BTreeSet<NodeId>>,
    is_odd_round: AtomicBool,
    /// Tracks which voters cannot write to their disks.
    pub disks: Arc<VoterDiskHealth>,
    /// Tracks which coordinators serve the Sentinel protocol.
    pub(crate) sentinel_ports: SentinelPorts,
}

impl PeerComparison {
    /// Records the state hash after an entry was applied.
    pub fn on_applied(&self, state: &ReplicatedState) {
        let mut hashes = self.hashes.lock();
        if hashes.len() == MAX_HASHES {
            hashes.pop_front();
        }
        hashes.push_back(StateHash { revision: state.revision(), hash: state.rolling_hash() });
    }

    /// Discards the recorded hashes after the state was replaced, because they may belong to
    /// another history.
    pub fn on_state_replaced(&self, state: &ReplicatedState) {
        self.hashes.lock().clear();
        *self.next_to_compare.lock() = None;
        self.on_applied(state);
    }

    /// The hash after `revision`, if it is remembered.
    pub fn hash_at(&self, revision: Revision) -> Option<[u8; 16]> {
        let hashes = self.hashes.lock();
        let at = hashes.binary_search_by_key(&revision, |h| h.revision).ok()?;
        Some(hashes[at].hash)
    }

    /// Returns whether this coordinator's clock rate agrees with its peers, under the clock skew
    /// rule (C9).
    pub fn clock_skew_verdict(&self) -> SkewVerdict {
        self.skew.lock().verdict()
    }

    /// Largest proven difference of clock rates, in parts per million.
    pub fn max_clock_skew_ppm(&self) -> u64 {
        self.skew.lock().max_drift_ppm()
    }

    /// Returns the highest feature level that all `members` and this binary support. `None` while a
    /// member has not reported its level.
    pub fn common_feature_level(&self, members: impl IntoIterator<Item = NodeId>) -> Option<u32> {
        let levels = self.levels.lock();
        members.into_iter().try_fold(FEATURE_LEVEL, |least, id| Some(least.min(*levels.get(&id)?)))
    }

    /// Returns true if all `members` have reported the same feature level as this binary supports.
    pub fn do_all_support_own_level(&self, members: impl IntoIterator<Item = NodeId>) -> bool {
        let levels = self.levels.lock();
        members.into_iter().all(|id| levels.get(&id) == Some(&FEATURE_LEVEL))
    }
}

/// The result of comparing state hashes with the other voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashComparison {
    /// No hash differs.
    Agree,
    /// A majority agrees on a different hash, so this coordinator must stop.
    Minority(String),
    /// The hashes differ, but no majority contradicts this coordinator. Either a peer is wrong, or
    /// no majority shows which state is right.
    Differ(String),
}

/// Compares the voters' state hashes at one revision. The count `voters` includes this coordinator.
pub fn compare_hashes(
    mine: StateHash,
    others: &[(NodeId, [u8; 16])],
    voters: usize,
) -> HashComparison {
    let majority = voters / 2 + 1;
    let mut votes: BTreeMap<[u8; 16], usize> = BTreeMap::new();
    *votes.entry(mine.hash).or_default() += 1;
    for (_, hash) in others {
        *votes.entry(*hash).or_default() += 1;
    }
    if votes.len() == 1 {
        return HashComparison::Agree;
    }
    let differing: Vec<String> = others
        .iter()
        .filter(|(_, hash)| *hash != mine.hash)
        .map(|(node, _)| node.to_string())
        .collect();
    let text = format!(
        "at revision {}, this coordinator's replicated state differs from that of coordinator {}",
        mine.revision,
        differing.join(", ")
    );
    let outvoted = votes.iter().any(|(hash, count)| *hash != mine.hash && *count >= majority);
    if outvoted { HashComparison::Minority(text) } else { HashComparison::Differ(text) }
}

impl NodeContext {
    /// Runs one comparison round with every other coordinator. Learners contribute only their
    /// feature level.
    pub async fn run_peer_comparison_round(&self) -> HashComparison {
        let status = self.leadership.status();
        let others: Vec<_> = status
            .members
            .iter()
            .filter(|(id, _, _)| *id != self.node)
            .map(|(id, member, voter)| (*id, member.address.clone(), *voter))
            .collect();
        let voters = || others.iter().filter(|(_, _, voter)| *voter).map(|(id, _, _)| *id);
        self.comparison.skew.lock().set_peers(voters());
        self.comparison.levels.lock().retain(|id, _| others.iter().any(|(o, _, _)| o == id));
        self.comparison.sentinel_ports.retain(|id| others.iter().any(|other| other.0 == id));
        let mine = *self.comparison.next_to_compare.lock();
        // Alternate between the two connections to keep both open. Two followers use neither
        // otherwise, and an election must not wait for a handshake.
        let is_odd = self.comparison.is_odd_round.fetch_not(Ordering::Relaxed);
        let asked = others.iter().map(|(id, address, _)| {
            let is_unused = !status.is_leader && status.leader.is_some_and(|it| it != *id);
            let connection_class =
                if is_odd && is_unused { ConnectionClass::Raft } else { ConnectionClass::Peer };
            self.compare_with(*id, address, connection_class, mine)
        });
        let answers = join_all(asked).await;
        *self.comparison.next_to_compare.lock() = self.comparison.hashes.lock().back().copied();
        let voices: Vec<(NodeId, CompareResponse)> = others
            .iter()
            .zip(answers)
            .filter(|((_, _, voter), _)| *voter)
            .filter_map(|((id, _, _), answer)| Some((*id, answer?)))
            .collect();
        let own = (self.node, status.storage_problem.clone());
        let reported = voices.iter().map(|(id, answer)| (*id, answer.storage_problem.clone()));
        let problems = reported.chain([own]).filter(|(_, problem)| !problem.is_empty()).collect();
        self.comparison.disks.record_problems(voters().count() + 1, &problems);
        let Some(mine) = mine else { return HashComparison::Agree };
        let known = |(id, answer): &(NodeId, CompareResponse)| {
            Some((*id, answer.hash.as_ref().try_into().ok()?))
        };
        let hashes: Vec<_> = voices.iter().filter_map(known).collect();
        compare_hashes(mine, &hashes, voters().count() + 1)
    }

    /// Exchanges clock readings and hashes with one peer. Returns `None` if the peer did not
    /// answer.
    async fn compare_with(
        &self,
        node: NodeId,
        address: &str,
        connection_class: ConnectionClass,
        mine: Option<StateHash>,
    ) -> Option<CompareResponse> {
        let mut client = self.peers.peer_on(node, address, connection_class).ok()?;
        let sent = self.clock.now();
        let held = self.consensus.durable_position();
        let message = CompareRequest {
            boottime_us: sent.boottime_us,
            raw_us: sent.raw_us,
            hash_revision: mine.map_or(0, |h| h.revision.0),
            hash: mine.map_or_else(Vec::new, |h| h.hash.to_vec()).into(),
            nonce: self.peers.own_process_start().nonce.0,
            feature_level: FEATURE_LEVEL,
            held_term: held.term,
            held_leader: held.leader.0,
            held_last: held.last.0,
        };
        let call = client.compare(self.peers.request(message, CALL_TIMEOUT));
        let mut call = std::pin::pin!(tokio::time::timeout(CALL_TIMEOUT, call));
        let soon = tokio::time::timeout(MISSED_AFTER, &mut call).await;
        if matches!(soon, Ok(Ok(Ok(_)))) {
            self.comparison.missed.lock().remove(&node);
        } else if self.comparison.missed.lock().insert(node) {
            self.renewer.warn_agents_of_lost_peer();
        }
        let answer = if let Ok(answer) = soon { answer } else { call.await };
        let Ok(Ok(answer)) = answer else {
            // The peer may return with another release, for example in a downgrade.
            self.comparison.levels.lock().remove(&node);
            return None;
        };
        let answer = answer.into_inner();
        let received = self.clock.now();
        let peer = ClockReading { boottime_us: answer.boottime_us, raw_us: answer.raw_us };
        let exchange = ClockExchange { sent, received, peer, nonce: Nonce(answer.nonce) };
        self.comparison.skew.lock().record_exchange(node, exchange);
        self.comparison.levels.lock().insert(node, answer.feature_level);
        self.comparison.sentinel_ports.record_answer(node, &answer.sentinel_listen);
        Some(answer)
    }

    /// Builds this coordinator's response to a peer's comparison request.
    ///
    /// # Errors
    /// None at present.
    pub fn build_comparison_response(
        &self,
        request: &CompareRequest,
    ) -> Result<CompareResponse, Status> {
        let now = self.clock.now();
        let hash = match request.hash_revision {
            0 => None,
            revision => self.comparison.hash_at(Revision(revision)),
        };
        Ok(CompareResponse {
            boottime_us: now.boottime_us,
            raw_us: now.raw_us,
            nonce: self.peers.own_process_start().nonce.0,
            hash: hash.map_or_else(Vec::new, |h| h.to_vec()).into(),
            feature_level: FEATURE_LEVEL,
            storage_problem: self.leadership.status().storage_problem.clone(),
            sentinel_listen: self.comparison.sentinel_ports.own_listen_text(),
        })
    }

    /// Runs comparison rounds forever. Returns only if a majority has a different state hash, with
    /// the reason why this coordinator must stop.
    pub async fn compare_with_peers_forever(self: Arc<Self>) -> String {
        let mut skewed = false;
        loop {
            let next = tokio::time::sleep(aligned_sleep::until_next_tick(COMPARISON_INTERVAL));
            match self.run_peer_comparison_round().await {
                HashComparison::Agree => {}
                HashComparison::Minority(text) => return text,
                HashComparison::Differ(text) => {
                    tracing::error!(
                        "{text}; no majority of the coordinators has the same state, so Regent \
                         cannot tell which copy is correct. Keep the data directories, and report \
                         this as a bug"
                    );
                }
            }
            let verdict = self.comparison.clock_skew_verdict();
            let differs = verdict != SkewVerdict::Agrees;
            if differs != skewed {
                skewed = differs;
                match verdict {
                    SkewVerdict::Differs { disagreeing, peers } => tracing::error!(
                        against = disagreeing,
                        peers,
                        "this coordinator's clock runs faster or slower than the other \
                         coordinators' clocks; it will not expire any lease until the rates agree \
                         again. Check this machine's clock"
                    ),
                    SkewVerdict::Agrees => tracing::info!(
                        "this coordinator's clock rate agrees with the other coordinators again"
                    ),
                }
                // Restart the lease clocks on either change, because the clock skew rule (C9) voids
                // any time measured with an untrusted clock.
                self.clocks.discard_measured_time();
            }
            next.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: [u8; 16] = [1; 16];
    const B: [u8; 16] = [2; 16];
    const C: [u8; 16] = [3; 16];

    fn mine(hash: [u8; 16]) -> StateHash {
        StateHash { revision: Revision(9), hash }
    }

    #[test]
    fn only_the_node_in_the_minority_stops() {
        let (two, three) = (NodeId(2), NodeId(3));
        assert_eq!(compare_hashes(mine(A), &[(two, A), (three, A)], 3), HashComparison::Agree);
        assert!(matches!(
            compare_hashes(mine(B), &[(two, A), (three, A)], 3),
            HashComparison::Minority(_)
        ));
        assert!(matches!(
            compare_hashes(mine(A), &[(two, B), (three, A)], 3),
            HashComparison::Differ(_)
        ));
        assert!(matches!(
            compare_hashes(mine(A), &[(two, B), (three, C)], 3),
            HashComparison::Differ(_)
        ));
        // One of three is silent: one against one is no majority.
        assert!(matches!(compare_hashes(mine(A), &[(two, B)], 3), HashComparison::Differ(_)));
    }
}
