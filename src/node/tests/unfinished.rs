//! Tests how a coordinator handles requests whose body is never completed.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use regent_core::authz::AccessRole;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Service as _, ServiceExt as _};

use super::rig::{PATIENCE, Rig, eventually};

/// The beginning of a message, and then nothing.
struct Unfinished(Option<Bytes>);

impl HttpBody for Unfinished {
    type Data = Bytes;
    type Error = Status;
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.0.take() {
            Some(bytes) => Poll::Ready(Some(Ok(Frame::data(bytes)))),
            None => Poll::Pending,
        }
    }
}

/// Announces a message of `length` bytes, sends `sent` of them, and waits for an answer.
async fn apply_service(rig: &Rig, role: AccessRole, length: u32, sent: usize) -> Option<Status> {
    let mut bytes = vec![0];
    bytes.extend(length.to_be_bytes());
    bytes.resize(5 + sent, 0);
    let (_, mut channel) = rig.client(role).channels().swap_remove(0);
    let request = http::Request::post("/regent.v1.TopologyService/ApplyService")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Unfinished(Some(bytes.into()))))
        .unwrap();
    let answer = channel.ready().await.unwrap().call(request);
    let answer = tokio::time::timeout(Duration::from_secs(3), answer).await.ok()?.unwrap();
    Status::from_header_map(answer.headers())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_caller_without_the_right_is_refused_before_its_request_is_there() {
    let rig = Rig::start(1).await;
    for sent in [0, 100, 300_000] {
        let status =
            apply_service(&rig, AccessRole::Router, 1_000_000, sent).await.expect("an answer");
        assert_eq!(status.code(), Code::PermissionDenied, "{sent}: {status}");
    }
    let context = rig.node(1).context().clone();
    eventually("the attempts are in the audit chain", || {
        let state = context.state.read();
        state
            .recent_audit_log()
            .records()
            .any(|r| r.what == "services.write" && r.outcome.contains("refused"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn unfinished_requests_of_one_certificate_hold_a_bounded_memory() {
    let rig = Rig::start(1).await;
    let rig = &rig;
    let many = (0..60).map(|_| apply_service(rig, AccessRole::Operator, 1_900_000, 1_000));
    let answers = futures::future::join_all(many).await;
    let (refused, waiting): (Vec<_>, Vec<_>) = answers.into_iter().partition(Option::is_some);
    assert!(refused.iter().flatten().all(|status| status.code() == Code::ResourceExhausted));
    // 16 requests of the largest size; each has a connection of its own.
    assert_eq!(waiting.len(), 17, "{} refused", refused.len());
    let operator = rig.client(AccessRole::Operator).with_timeout(PATIENCE);
    operator.list_members().await.expect("small requests go on");
}
