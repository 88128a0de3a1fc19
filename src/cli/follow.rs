//! Follows a watch stream without gaps. A broken stream is resumed on another coordinator at the
//! revision where it ended. If it cannot be resumed, because the history was compacted or the
//! cluster has a new incarnation, the caller is notified and receives a new snapshot.

use std::future::Future;
use std::ops::ControlFlow;
use std::time::Duration;

use regent_rpc::pb::v1;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::connect::ClusterClient;
use crate::error::{CliError, CliErrorKind, CliResult};

/// Delay before a broken stream is reopened. It is short because another coordinator can continue
/// at once, but not zero, so that a stream that ends immediately causes no busy loop.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// How a message of a watch stream affects the position from which the stream can be resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchResumePosition {
    /// The message carries a row that changed at this revision.
    Change(u64),
    /// The snapshot is complete.
    SnapshotEnd(v1::Stamp),
    /// There are no further changes up to this revision.
    Bookmark(v1::Stamp),
    /// The message carries no position.
    None,
}

/// An event that `follow_watch_stream` passes to its callback.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchStreamEvent<T> {
    /// A new snapshot begins, so anything received earlier may be out of date.
    Begin {
        /// The reason why the previous stream could not be resumed. Empty for the first snapshot.
        why: String,
    },
    /// A message, and whether it belongs to the snapshot.
    Message(T, bool),
}

/// The position from which a watch stream can be resumed.
#[derive(Clone, Copy, Debug, Default)]
struct ResumePosition {
    from: v1::WatchFrom,
    is_snapshot_complete: bool,
}

impl ResumePosition {
    fn advance_to(&mut self, stamp: v1::Stamp) {
        self.is_snapshot_complete = true;
        self.from = v1::WatchFrom {
            revision: stamp.revision,
            incarnation: stamp.incarnation,
            incarnation_id: stamp.incarnation_id,
        };
    }

    fn apply_mark(&mut self, mark: WatchResumePosition) {
        match mark {
            // Rows of a snapshot arrive in name order, not revision order, so the stream cannot be
            // resumed in the middle of a snapshot.
            WatchResumePosition::Change(revision) if self.is_snapshot_complete => {
                self.from.revision = revision
            }
            WatchResumePosition::SnapshotEnd(stamp) | WatchResumePosition::Bookmark(stamp) => {
                self.advance_to(stamp)
            }
            WatchResumePosition::Change(_) | WatchResumePosition::None => {}
        }
    }
}

/// Passes the events of a watch stream to `each` until `each` returns `Break`, and reconnects
/// whenever the stream is interrupted.
///
/// # Errors
/// Fails if the cluster refuses the watch, or if no coordinator responds within the timeout.
pub async fn follow_watch_stream<T: 'static, F, Answer>(
    cluster: &ClusterClient,
    what: &str,
    open: F,
    mark: impl Fn(&T) -> WatchResumePosition,
    mut each: impl FnMut(WatchStreamEvent<T>) -> CliResult<ControlFlow<()>>,
) -> CliResult
where
    F: Fn(Channel, v1::WatchFrom) -> Answer + Sync,
    Answer: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
{
    let mut place = ResumePosition::default();
    let mut why = String::new();
    loop {
        if !place.is_snapshot_complete
            && each(WatchStreamEvent::Begin { why: why.clone() })?.is_break()
        {
            return Ok(());
        }
        let from = place.from;
        let mut stream = match cluster.call_with(what, |channel| open(channel, from)).await {
            Ok(stream) => stream,
            Err(error) if is_compacted(&error) && place.is_snapshot_complete => {
                why = error.causes.join("; ");
                place = ResumePosition::default();
                continue;
            }
            Err(error) => return Err(error),
        };
        why = loop {
            match stream.message().await {
                Ok(Some(message)) => {
                    let snapshot = !place.is_snapshot_complete;
                    place.apply_mark(mark(&message));
                    if each(WatchStreamEvent::Message(message, snapshot))?.is_break() {
                        return Ok(());
                    }
                }
                Ok(None) => break "the coordinator ended the watch".to_owned(),
                Err(status) if status.code() == Code::OutOfRange => {
                    place = ResumePosition::default();
                    break status.message().to_owned();
                }
                Err(status) if is_permanent(&status) => {
                    return Err(crate::connect::error_from_status(
                        what,
                        "the coordinator",
                        &status,
                    ));
                }
                Err(status) => break status.message().to_owned(),
            }
        };
        if !place.is_snapshot_complete {
            place = ResumePosition::default();
        }
        tracing::debug!(what, why, "the watch was interrupted; reconnecting");
        cluster.prefer_next_endpoint();
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

fn is_compacted(error: &CliError) -> bool {
    error.kind == CliErrorKind::Refused && error.code == Some(Code::OutOfRange)
}

/// True if the error is permanent, so that reopening the stream would not help.
fn is_permanent(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::PermissionDenied
            | Code::Unauthenticated
            | Code::InvalidArgument
            | Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_is_taken_up_after_the_last_change_seen_but_never_inside_a_snapshot() {
        let mut place = ResumePosition::default();
        place.apply_mark(WatchResumePosition::Change(7));
        assert_eq!(place.from.revision, 0, "a row of the snapshot is no place to go on from");
        let stamp = v1::Stamp { incarnation: 2, revision: 9, ..Default::default() };
        place.apply_mark(WatchResumePosition::SnapshotEnd(stamp));
        place.apply_mark(WatchResumePosition::Change(12));
        assert_eq!((place.from.incarnation, place.from.revision), (2, 12));
        place.apply_mark(WatchResumePosition::Bookmark(v1::Stamp {
            incarnation: 2,
            revision: 40,
            ..stamp
        }));
        assert_eq!(place.from.revision, 40);
    }
}
