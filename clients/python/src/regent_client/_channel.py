"""The thread that performs all calls to one coordinator, and connects again when a call needs it.

Other threads only add requests to its queue. That takes no lock, so the garbage collector may cancel a call too.
"""

import os
import select
import ssl
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TypeVar

from google.protobuf.message import Message

from . import _clock, _fork
from ._connection import PREFIX_BYTES, CallState, Connection, Status

T = TypeVar("T")

# After a connection has failed, calls fail with the same error for this long instead of connecting again.
RECONNECT_DELAY = 0.1
CANCELLED = Status("CANCELLED", "the call was cancelled")
CLOSED = Status("CANCELLED", "the client is closed")

# A call with its next message and whether that is its last, or with `None` to cancel the call.
Request = tuple[CallState, bytes | None, bool]


def when_collected(owner: object, action: Callable[[T], None], argument: T) -> None:
    """Runs `action` when `owner` is garbage collected, but not at exit, when an exit handler may still need `owner`."""
    weakref.finalize(owner, action, argument).atexit = False  # type: ignore[misc]


def tls_context(ca: str | Path, cert: str | Path, key: str | Path) -> ssl.SSLContext:
    with _fork.handshake_lock:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(ca)
    # Without a password, OpenSSL would prompt for one if the key is encrypted.
    tls.load_cert_chain(cert, key, password="")
    # As in the Rust client, `ca` may be an intermediate CA.
    tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    tls.set_alpn_protocols(["h2"])
    return tls


class Call:
    """A call of any kind. It starts with its first message, and `deliver` gets each answer and then one status."""

    def __init__(
        self, channel: "Channel", method: str, deliver: Callable[[bytes | Status], None], timeout: float | None = None
    ) -> None:
        self._channel, self._state = channel, CallState(f"/regent.v1.{method}", timeout, deliver)

    def send(self, message: Message, *, is_last: bool) -> None:
        encoded = message.SerializeToString()
        self._channel.post((self._state, len(encoded).to_bytes(PREFIX_BYTES) + encoded, is_last))

    def cancel(self) -> None:
        self._channel.post((self._state, None, True))


class Channel:
    def __init__(self, endpoint: str, tls: ssl.SSLContext) -> None:
        self.endpoint, self._tls = endpoint, tls
        self._process = _fork.process_identity()
        self._requests: SimpleQueue[Request] = SimpleQueue()
        self._connection: Connection | None = None
        self._failure, self._reconnect_at = CLOSED, 0.0
        self._is_closed = False
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        # Any thread that has the channel may still write to the descriptor, so it lives as long as the channel.
        when_collected(self, os.close, self._wake_fd)
        threading.Thread(target=self._run, name="regent-channel", daemon=True).start()

    def current_at(self) -> _clock.Reading | None:
        """Returns an instant such that all that the coordinator had sent by then has been delivered."""
        connection = self._connection
        return connection.current_at if connection else None

    def call(self, method: str, request: Message, timeout: float) -> bytes | Status:
        """Performs a unary call, and returns its answer or its error."""
        inbox: SimpleQueue[bytes | Status] = SimpleQueue()
        call, deadline = Call(self, method, inbox.put, timeout), time.monotonic() + timeout
        answer: bytes | Status = Status("UNAVAILABLE", "the call ended without an answer")
        try:
            call.send(request, is_last=True)
            while isinstance(item := inbox.get(timeout=max(deadline - time.monotonic(), 0)), bytes):
                answer = item
        except BaseException as error:
            call.cancel()
            if not isinstance(error, Empty):
                raise
            return Status("DEADLINE_EXCEEDED", f"no answer within {timeout:.2g} s")
        return answer if item.code == "OK" else item

    def post(self, request: Request) -> None:
        if self._process != _fork.process_identity():
            return
        self._requests.put(request)
        os.eventfd_write(self._wake_fd, 1)
        if self._is_closed:
            self._refuse_requests()

    def close(self) -> None:
        if self._process == _fork.process_identity():
            self._is_closed = True
            os.eventfd_write(self._wake_fd, 1)

    def _run(self) -> None:
        idle = select.poll()
        idle.register(self._wake_fd, select.POLLIN)
        while not self._is_closed:
            try:
                if self._connection:
                    self._connection.exchange(self._wake_fd)
                else:
                    idle.poll()
            except Exception as error:
                self._disconnect(error)
            with suppress(BlockingIOError):
                os.eventfd_read(self._wake_fd)
            for call, data, is_last in self._take_requests():
                try:
                    self._serve(call, data, is_last)
                except Exception as error:
                    self._disconnect(error)
                    call.end(self._failure)
        if self._connection:
            self._connection.close(CLOSED)
        self._refuse_requests()

    def _take_requests(self) -> list[Request]:
        requests = []
        with suppress(Empty):
            while True:
                requests.append(self._requests.get_nowait())
        return requests

    def _serve(self, call: CallState, data: bytes | None, is_last: bool) -> None:
        if call.is_over:
            return
        if data is None:
            if self._connection:
                self._connection.finish(call, CANCELLED)
            call.end(CANCELLED)
            return
        if self._connection is None:
            if time.monotonic() < self._reconnect_at:
                call.end(self._failure)
                return
            self._connection = Connection(self.endpoint, self._tls)
        if call.stream_id is None:
            self._connection.start(call)
        call.unsent += data
        call.is_last = is_last

    def _disconnect(self, error: Exception) -> None:
        self._failure = Status("UNAVAILABLE", str(error) or repr(error))
        self._reconnect_at = time.monotonic() + RECONNECT_DELAY
        connection, self._connection = self._connection, None
        if connection:
            connection.close(self._failure)

    def _refuse_requests(self) -> None:
        for call, _, _ in self._take_requests():
            call.end(CLOSED)
