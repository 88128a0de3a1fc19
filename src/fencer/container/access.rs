//! Gives the agent access to the processes in the fencer's container. This module has both the
//! server side, which runs in the fencer's supervisor process, and the agent's client side.
//!
//! The supervisor passes file descriptors for the container's `/proc` and for pidfds. It also kills
//! processes for the agent, because a signal cannot be sent into a sibling PID namespace. It keeps
//! responding while the fencer's init process is frozen.
//!
//! The socket has an abstract name, so it is visible only within the pod's network namespace. An
//! agent in another pod that mounts the same volume cannot find it and so never controls this
//! fencer, as the fencer access control rule (F5) requires.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use regent_core::id::Nonce;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recvmsg,
    sendmsg, socket_with,
};
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, getpid, kill_process, pidfd_open};
use serde::{Deserialize, Serialize};

use crate::wire;

/// The time that each side waits for the other side's request or reply.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request from the agent to the supervisor process in the fencer's container. A request with a
/// PID also identifies the fencer, because the PID could refer to a different process after the
/// container restarts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum ContainerRequest {
    Proc,
    Pidfd { fencer: Nonce, pid: i32 },
    Kill { fencer: Nonce, pid: i32 },
}

/// The supervisor's reply to the agent. If the agent requested a file descriptor, the descriptor is
/// attached to the same socket message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerReply {
    fencer: Nonce,
    error: Option<String>,
}

fn socket_name(state_dir: &Path) -> io::Result<String> {
    let dir = std::fs::metadata(state_dir)?;
    Ok(format!("regent-keeper-{}-{}", dir.dev(), dir.ino()))
}

/// Starts the thread in the supervisor process that serves the agent's requests for `/proc`, pidfds
/// and kills.
pub(super) fn serve(state_dir: &Path, fencer: Nonce) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(socket_name(state_dir)?)?;
    let listener = UnixListener::bind_addr(&address)?;
    let body = move || {
        for stream in listener.incoming() {
            match stream {
                // Errors are dropped here, because the client detects them when the connection
                // closes.
                Ok(stream) => drop(serve_connection(&stream, fencer)),
                Err(_) => std::thread::sleep(MESSAGE_TIMEOUT),
            }
        }
    };
    std::thread::Builder::new().name("access".to_owned()).spawn(body).map(drop)
}

fn serve_connection(stream: &UnixStream, fencer: Nonce) -> io::Result<()> {
    let peer = getsockopt(stream, PeerCredentials)?;
    if peer.pid() != 0 || ![0, geteuid().as_raw()].contains(&peer.uid()) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    stream.set_read_timeout(Some(MESSAGE_TIMEOUT))?;
    let done = execute_request(super::start::read_json_line(stream)?, fencer);
    let line = wire::encode_line(&ContainerReply {
        fencer,
        error: done.as_ref().err().map(ToString::to_string),
    });
    let files: Vec<_> = done.iter().flatten().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&files));
    sendmsg(stream, &[IoSlice::new(&line)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn execute_request(call: ContainerRequest, own: Nonce) -> io::Result<Option<OwnedFd>> {
    let process = |fencer, pid: i32| {
        let pid = Pid::from_raw(pid.max(0)).filter(|_| fencer == own);
        pid.ok_or_else(|| io::Error::other("the process does not belong to this container"))
    };
    match call {
        ContainerRequest::Proc => Ok(Some(File::open("/proc")?.into())),
        ContainerRequest::Pidfd { fencer, pid } => {
            Ok(Some(pidfd_open(process(fencer, pid)?, PidfdFlags::empty())?))
        }
        ContainerRequest::Kill { fencer, pid } => {
            let pid = process(fencer, pid)?;
            // PID 1 ignores a SIGKILL from inside its own namespace, but it dies when its tracer
            // exits. The supervisor is that tracer, so it kills itself instead.
            kill_process(if pid.is_init() { getpid() } else { pid }, Signal::KILL)?;
            Ok(None)
        }
    }
}

/// A handle through which the agent inspects and kills processes in the fencer's container. It is
/// valid only until that container restarts. Each call blocks for at most one second.
#[derive(Clone, Debug)]
pub struct FencerContainer {
    socket_name: String,
    pub(crate) fencer: Nonce,
}

impl FencerContainer {
    /// Connects to the supervisor process that serves `state_dir` in this network namespace, and
    /// returns a handle to its container.
    pub(crate) fn find(state_dir: &Path) -> io::Result<Self> {
        let socket = socket_name(state_dir)?;
        let (fencer, _) = call_supervisor(&socket, ContainerRequest::Proc)?;
        Ok(Self { socket_name: socket, fencer })
    }

    /// Opens the container's `/proc` directory.
    ///
    /// # Errors
    /// Fails if the supervisor process does not respond, or if the container has exited or
    /// restarted.
    pub fn open_proc_dir(&self) -> io::Result<OwnedFd> {
        self.request_fd(ContainerRequest::Proc)
    }

    /// Opens a pidfd for the process that has the PID `pid` inside the container.
    ///
    /// # Errors
    /// The same errors as `Self::open_proc_dir`. Also fails if there is no such process.
    pub fn open_pidfd(&self, pid: i32) -> io::Result<OwnedFd> {
        self.request_fd(ContainerRequest::Pidfd { fencer: self.fencer, pid })
    }

    /// Sends SIGKILL to the process that has the PID `pid` inside the container.
    ///
    /// # Errors
    /// The same errors as `Self::open_pidfd`.
    pub fn kill(&self, pid: i32) -> io::Result<()> {
        call_supervisor(&self.socket_name, ContainerRequest::Kill { fencer: self.fencer, pid })
            .map(drop)
    }

    fn request_fd(&self, request: ContainerRequest) -> io::Result<OwnedFd> {
        match call_supervisor(&self.socket_name, request)? {
            (fencer, _) if fencer != self.fencer => {
                Err(io::Error::other("the container has exited"))
            }
            (_, file) => file.ok_or_else(|| {
                io::Error::other(
                    "the fencer's container answered \
                without the requested file descriptor",
                )
            }),
        }
    }
}

fn call_supervisor(name: &str, request: ContainerRequest) -> io::Result<(Nonce, Option<OwnedFd>)> {
    // Connect without blocking. If the supervisor is frozen and its listen queue is full, a
    // blocking `connect` would wait forever.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    let mut stream = UnixStream::from(socket);
    // An abstract socket name has no owner or permissions, so any user could be listening on it.
    // Unless this process is root, require the listener to run as the same user.
    if !geteuid().is_root() && getsockopt(&stream, PeerCredentials)?.uid() != geteuid().as_raw() {
        return Err(io::Error::other("the fencer's container runs as another user"));
    }
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(MESSAGE_TIMEOUT))?;
    stream.write_all(&wire::encode_line(&request))?;
    let mut bytes = [0; 1024];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let got = rustix::io::retry_on_intr(|| {
        recvmsg(&stream, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let ContainerReply { fencer, error } = serde_json::from_slice(&bytes[..got.bytes])?;
    error.map_or(Ok((fencer, file)), |why| Err(io::Error::other(why)))
}
