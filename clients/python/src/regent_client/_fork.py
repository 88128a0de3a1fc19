"""Keeps the objects of a parent process out of use in its forked children.

A child inherits the sockets and locks of a client, but not the threads that serve them. It must therefore find out that
an object is inherited without taking any of its locks, and must send nothing, or it could resign its parent's lease.
"""

import os
import threading

# Held during each step of a TLS handshake, which takes global locks inside OpenSSL. A fork waits for it, because a
# child that inherited one of those locks would hang at its own first TLS connection.
handshake_lock = threading.Lock()
_fork_count = 0


def _after_fork_in_child() -> None:
    global _fork_count
    _fork_count += 1
    handshake_lock.release()


os.register_at_fork(
    before=handshake_lock.acquire, after_in_parent=handshake_lock.release, after_in_child=_after_fork_in_child
)


def process_identity() -> tuple[int, int]:
    """Returns a value that differs in every forked descendant, even in one that gets the pid of its dead ancestor."""
    return os.getpid(), _fork_count
