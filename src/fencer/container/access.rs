//! The agent's access to the processes of the fencer's container: both sides of the keeper's socket.
//!
//! The keeper hands out the container's `/proc` and pidfds. It also kills, because a signal cannot cross
//! into a sibling PID namespace. It answers while the init is frozen.
//!
//! The socket is abstract, so it belongs to the network namespace. The agent of a second pod on the same
//! volume does not find it, and so never commands this fencer (F5).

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

/// Each side waits so long for the other's one message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// What an agent asks of the keeper. A pid has a meaning only in the container of the named fencer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum ContainerRequest {
    Proc,
    Pidfd { fencer: Nonce, pid: i32 },
    Kill { fencer: Nonce, pid: i32 },
}

/// What the keeper answers. The descriptor, if one was asked for, comes with the same message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerReply {
    fencer: Nonce,
    error: Option<String>,
}

fn socket_name(state_dir: &Path) -> io::Result<String> {
    let dir = std::fs::metadata(state_dir)?;
    Ok(format!("regent-keeper-{}-{}", dir.dev(), dir.ino()))
}

/// Starts the keeper's thread for these calls.
pub(super) fn serve(state_dir: &Path, fencer: Nonce) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(socket_name(state_dir)?)?;
    let listener = UnixListener::bind_addr(&address)?;
    let body = move || {
        for stream in listener.incoming() {
            match stream {
                // The caller learns of a failure by the closed connection.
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
            // Only the end of its tracer kills process 1.
            kill_process(if pid.is_init() { getpid() } else { pid }, Signal::KILL)?;
            Ok(None)
        }
    }
}

/// One run of the fencer's container, as an agent in another container reaches it. Each call blocks for at
/// most a second.
#[derive(Clone, Debug)]
pub struct FencerContainer {
    socket_name: String,
    pub(crate) fencer: Nonce,
}

impl FencerContainer {
    /// Finds the keeper of `state_dir` in this network namespace.
    pub(crate) fn find(state_dir: &Path) -> io::Result<Self> {
        let socket = socket_name(state_dir)?;
        let (fencer, _) = call_supervisor(&socket, ContainerRequest::Proc)?;
        Ok(Self { socket_name: socket, fencer })
    }

    /// The container's `/proc`, as an open directory.
    ///
    /// # Errors
    /// The keeper does not answer, or the container has ended.
    pub fn open_proc_dir(&self) -> io::Result<OwnedFd> {
        self.request_fd(ContainerRequest::Proc)
    }

    /// A pidfd of the process that has this pid in the container.
    ///
    /// # Errors
    /// As [`Self::proc`], or there is no such process.
    pub fn open_pidfd(&self, pid: i32) -> io::Result<OwnedFd> {
        self.request_fd(ContainerRequest::Pidfd { fencer: self.fencer, pid })
    }

    /// Sends SIGKILL to one process of the container.
    ///
    /// # Errors
    /// As [`Self::pidfd`].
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
    // A blocking connect would wait for ever at the full queue of a frozen keeper.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    connect(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    let mut stream = UnixStream::from(socket);
    // An abstract name has no owner, so any user could listen there.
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
