"""One connection to a coordinator, which carries gRPC calls over HTTP/2 and TLS. Only its channel's thread uses it.

The client does not use grpcio, because a program cannot fork safely while grpcio has open streams. Its fork handlers
restart its native threads in the child, where they write to the parent's TLS connections or abort the process. Without
those handlers, every gRPC call in the child hangs. The library h2 has no threads and performs no I/O.
"""

import base64
import math
import re
import select
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

import h2.connection
import h2.events
import h2.exceptions
from google.rpc import code_pb2
from h2.errors import ErrorCodes

from . import _clock, _fork

CONNECT_TIMEOUT = 5.0
# A suspended coordinator keeps its connections open, so only an unanswered ping reveals it.
PING_INTERVAL = 1.0
PING_TIMEOUT = 3.0
# The default limit of gRPC's own libraries.
MAX_MESSAGE_BYTES = 4 << 20
# Each message is preceded by a compression flag and its length in four bytes.
PREFIX_BYTES = 5


@dataclass(frozen=True)
class Status:
    """The end of a call. `code` is the name of a gRPC status code, and `details` an encoded `google.rpc.Status`."""

    code: str
    text: str
    details: bytes = b""


@dataclass(eq=False)
class CallState:
    path: str
    timeout: float | None
    # Gets each message and then one status. It runs in the channel's thread, so it must not block.
    deliver: Callable[[bytes | Status], None]
    stream_id: int | None = None
    unsent: bytearray = field(default_factory=bytearray)
    received: bytearray = field(default_factory=bytearray)
    # Whether the request ends after `unsent`.
    is_last: bool = False
    is_over: bool = False

    def end(self, status: Status) -> None:
        if not self.is_over:
            self.is_over = True
            self.deliver(status)


def status_in(headers: dict[bytes, bytes]) -> Status:
    number = int(headers.get(b"grpc-status", code_pb2.UNKNOWN))
    code = code_pb2.Code.Name(number) if number in code_pb2.Code.values() else "UNKNOWN"
    # The sender may omit the padding of base64.
    details = base64.b64decode(headers.get(b"grpc-status-details-bin", b"") + b"==")
    return Status(code, unquote(headers.get(b"grpc-message", b"")), details)


def require_coordinator(secure: ssl.SSLSocket) -> None:
    """Checks the server's role, because the certificate of an agent or a client can name the same host."""
    names = (secure.getpeercert() or {}).get("subjectAltName", ())
    uris = [str(name[1]) for name in names if name[0] == "URI"]
    if len(uris) != 1 or not re.fullmatch(r"spiffe://[^/]+/node/[^/]+", uris[0]):
        raise ssl.SSLError(ssl.SSL_ERROR_SSL, f"the server's certificate is not a coordinator's: its URIs are {uris}")


def open_tls(endpoint: str, tls: ssl.SSLContext) -> ssl.SSLSocket:
    """Connects, and returns a non-blocking socket."""
    host, _, port = endpoint.rpartition(":")
    host, deadline = host.strip("[]"), time.monotonic() + CONNECT_TIMEOUT
    with socket.create_connection((host, int(port)), CONNECT_TIMEOUT) as plain, _fork.handshake_lock:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setblocking(False)
        secure = tls.wrap_socket(plain, server_hostname=host, do_handshake_on_connect=False)
    try:
        while True:
            poller = select.poll()
            try:
                with _fork.handshake_lock:
                    secure.do_handshake()
                    require_coordinator(secure)
                return secure
            except ssl.SSLWantReadError:
                poller.register(secure, select.POLLIN)
            except ssl.SSLWantWriteError:
                poller.register(secure, select.POLLOUT)
            # The address that answered may have been the last of several, so it gets at least a second.
            if not poller.poll(max(deadline - time.monotonic(), 1) * 1000):
                raise TimeoutError("the TLS handshake timed out")
    except BaseException:
        secure.close()
        raise


class Connection:
    """After any exception of its methods, the connection is unusable and must be closed."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext) -> None:
        self._endpoint, self._socket = endpoint, open_tls(endpoint, tls)
        self._http = h2.connection.H2Connection()
        self._http.initiate_connection()
        self._calls: dict[int, CallState] = {}
        self._unsent = bytearray()
        # When the unanswered ping was sent.
        self._ping: _clock.Reading | None = None
        # When the next ping is due, on `time.monotonic`. An idle connection sends none.
        self._ping_at = math.inf
        # When the last answered ping was sent. All that the coordinator had sent by then has been delivered.
        self.current_at: _clock.Reading | None = None

    def start(self, call: CallState) -> None:
        headers = [(":method", "POST"), (":scheme", "https"), (":path", call.path), (":authority", self._endpoint)]
        headers += [("content-type", "application/grpc"), ("te", "trailers")]
        if call.timeout is not None:
            # gRPC allows eight digits.
            headers.append(("grpc-timeout", f"{math.ceil(min(call.timeout * 1000, 10**8 - 1))}m"))
        stream_id = self._http.get_next_available_stream_id()
        try:
            self._http.send_headers(stream_id, headers)
        except h2.exceptions.TooManyStreamsError:
            call.end(Status("UNAVAILABLE", "this client has too many open calls at the coordinator"))
            return
        call.stream_id, self._calls[stream_id] = stream_id, call
        self._ping_at = min(self._ping_at, time.monotonic() + PING_INTERVAL)

    def finish(self, call: CallState, status: Status) -> None:
        call.end(status)
        if call.stream_id is not None and call.stream_id in self._calls:
            del self._calls[call.stream_id]
            with suppress(h2.exceptions.StreamClosedError):
                self._http.reset_stream(call.stream_id, ErrorCodes.CANCEL)

    def exchange(self, wake_fd: int) -> None:
        """Sends what is due, and then waits until the coordinator, a timer or `wake_fd` needs attention."""
        self._send()
        poller = select.poll()
        poller.register(wake_fd, select.POLLIN)
        poller.register(self._socket, select.POLLIN | (select.POLLOUT if self._unsent else 0))
        wait = PING_INTERVAL if self._ping else max(self._ping_at - time.monotonic(), 0)
        poller.poll(None if wait == math.inf else wait * 1000)
        # Read the clock first, so that a ping is not counted as unanswered because this process was suspended.
        now = _clock.now()
        self._receive()
        if self._ping and now.since(self._ping) > PING_TIMEOUT:
            raise TimeoutError(f"the coordinator has not answered a ping for {PING_TIMEOUT:g} s")

    def _send(self) -> None:
        for stream_id, call in self._calls.items():
            while size := min(len(call.unsent), self._room(stream_id)):
                self._http.send_data(stream_id, bytes(call.unsent[:size]), call.is_last and size == len(call.unsent))
                del call.unsent[:size]
        if self._ping is None and time.monotonic() >= self._ping_at:
            self._http.ping(bytes(8))
            self._ping = _clock.now()
            self._ping_at = time.monotonic() + PING_INTERVAL if self._calls else math.inf
        self._unsent += self._http.data_to_send()
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while self._unsent:
                del self._unsent[: self._socket.send(self._unsent)]

    def _room(self, stream_id: int) -> int:
        return max(min(self._http.local_flow_control_window(stream_id), self._http.max_outbound_frame_size), 0)

    def _receive(self) -> None:
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while data := self._socket.recv(1 << 16):
                for event in self._http.receive_data(data):
                    self._handle(event)
            raise ConnectionError("the coordinator has closed the connection")

    def _handle(self, event: h2.events.Event) -> None:
        match event:
            case h2.events.ConnectionTerminated():
                raise ConnectionError("the coordinator is closing the connection")
            case h2.events.PingAckReceived() if self._ping:
                self.current_at, self._ping = self._ping, None
            case h2.events.DataReceived():
                self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if call := self._calls.get(event.stream_id):
                    self._deliver_messages(call, event.data)
            case h2.events.ResponseReceived() | h2.events.TrailersReceived() if event.stream_ended:
                if call := self._calls.get(event.stream_id):
                    self.finish(call, status_in(dict(event.headers)))
            case h2.events.StreamEnded() | h2.events.StreamReset() if event.stream_id in self._calls:
                self.finish(self._calls[event.stream_id], Status("UNAVAILABLE", "the call ended without a status"))

    def _deliver_messages(self, call: CallState, data: bytes) -> None:
        call.received += data
        while len(call.received) >= PREFIX_BYTES:
            length = int.from_bytes(call.received[1:PREFIX_BYTES])
            if length > MAX_MESSAGE_BYTES:
                self.finish(call, Status("RESOURCE_EXHAUSTED", f"a message of {length} bytes is too large"))
                return
            if len(call.received) < PREFIX_BYTES + length:
                return
            message = bytes(call.received[PREFIX_BYTES : PREFIX_BYTES + length])
            del call.received[: PREFIX_BYTES + length]
            call.deliver(message)

    def close(self, status: Status) -> None:
        """Ends all calls with `status`."""
        # Closing alone would leave the connection open while a forked child has a copy of the socket.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for call in self._calls.values():
            call.end(status)
