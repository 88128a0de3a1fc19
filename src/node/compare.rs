//! Clocks and state hashes, compared with every other node once a second. Only voters count. Each
//! of them also says whether it can write ([`Disks`]).
//!
//! Two things can go wrong without any error message: a clock that runs differently (C9), and a
//! state that came out differently (S9). A node whose clock a majority contradicts proposes no
//! expiry. A node whose state hash a majority contradicts stops: all its later answers and votes
//! would be wrong, and nothing would show it.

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
use crate::context::NodeContext;
use crate::disks::VoterDisks;
use crate::peers::ConnectionClass;

/// Time between two comparisons.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// A slower answer says little about a clock.
const CALL_TIMEOUT: Duration = Duration::from_millis(800);
/// A node that needs longer is missed. Agents that renew rarely then test their own node (Q6).
const MISSED_AFTER: Duration = Duration::from_millis(300);
/// Hashes of this many entries are remembered: more than a second's worth at full speed.
const MAX_HASHES: usize = 32_768;

/// The rolling hash after one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash {
    /// After this entry.
    pub revision: Revision,
    /// The hash.
    pub hash: [u8; 16],
}

/// What was compared, and what came out.
#[derive(Default)]
pub struct PeerComparison {
    hashes: Mutex<VecDeque<StateHash>>,
    /// The newest hash at the time of the last round: by now the others have applied it, too.
    next_to_compare: Mutex<Option<StateHash>>,
    skew: Mutex<SkewDetector>,
    levels: Mutex<BTreeMap<NodeId, u32>>,
    /// The nodes whose last answer was late, or did not come.
    missed: Mutex<BTreeSet<NodeId>>,
    is_odd_round: AtomicBool,
    /// Which voters cannot write.
    pub disks: Arc<VoterDisks>,
}

impl PeerComparison {
    /// An entry was applied.
    pub fn on_applied(&self, state: &ReplicatedState) {
        let mut hashes = self.hashes.lock();
        if hashes.len() == MAX_HASHES {
            hashes.pop_front();
        }
        hashes.push_back(StateHash { revision: state.revision(), hash: state.rolling_hash() });
    }

    /// The state was replaced; hashes of before may belong to another history.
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

    /// What C9 says of this node's clock.
    pub fn skew(&self) -> SkewVerdict {
        self.skew.lock().verdict()
    }

    /// Largest proven difference of clock rates, in parts per million.
    pub fn worst_ppm(&self) -> u64 {
        self.skew.lock().max_drift_ppm()
    }

    /// The feature level that every one of `members` has reported, this binary's own included;
    /// `None` while one is missing.
    pub fn common_level(&self, members: impl IntoIterator<Item = NodeId>) -> Option<u32> {
        let levels = self.levels.lock();
        members.into_iter().try_fold(FEATURE_LEVEL, |least, id| Some(least.min(*levels.get(&id)?)))
    }
}

/// What a round found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashComparison {
    /// Nothing wrong.
    Agree,
    /// A majority has the same state, and this node has another one: it must stop.
    Minority(String),
    /// The hashes differ, but no majority contradicts this node: another node is wrong, or no
    /// majority shows which one is right.
    Differ(String),
}

/// Judges the hashes of all voters at one revision. `mine` counts as one of `voters`.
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
    /// One round with every other node. Learners only tell their feature level.
    pub async fn compare_round(&self) -> HashComparison {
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
        let mine = *self.comparison.next_to_compare.lock();
        // Two followers use neither lane otherwise, and an election must not wait for a handshake.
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

    /// One exchange with one node; what it said, if it was heard.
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
            nonce: self.peers.start().nonce.0,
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
            self.renewer.warn_agents();
        }
        let answer = if let Ok(answer) = soon { answer } else { call.await };
        let answer = answer.ok()?.ok()?.into_inner();
        let received = self.clock.now();
        let peer = ClockReading { boottime_us: answer.boottime_us, raw_us: answer.raw_us };
        let exchange = ClockExchange { sent, received, peer, nonce: Nonce(answer.nonce) };
        self.comparison.skew.lock().record_exchange(node, exchange);
        self.comparison.levels.lock().insert(node, answer.feature_level);
        Some(answer)
    }

    /// This node's answer to another node's comparison.
    ///
    /// # Errors
    /// Never for a readable request.
    pub fn compare_answer(&self, request: &CompareRequest) -> Result<CompareResponse, Status> {
        let now = self.clock.now();
        let hash = match request.hash_revision {
            0 => None,
            revision => self.comparison.hash_at(Revision(revision)),
        };
        Ok(CompareResponse {
            boottime_us: now.boottime_us,
            raw_us: now.raw_us,
            nonce: self.peers.start().nonce.0,
            hash: hash.map_or_else(Vec::new, |h| h.to_vec()).into(),
            feature_level: FEATURE_LEVEL,
            storage_problem: self.leadership.status().storage_problem.clone(),
        })
    }

    /// Compares until the node is stopping; returns the reason if this node must stop.
    pub async fn compare_forever(self: Arc<Self>) -> String {
        let mut skewed = false;
        loop {
            let next = tokio::time::sleep(aligned_sleep::until_next_tick(INTERVAL));
            match self.compare_round().await {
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
            let verdict = self.comparison.skew();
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
                // What was counted with a clock that cannot be trusted is void either way (C9).
                self.clocks.restart();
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
