"""Records its epoch in a file every 5 ms, from a child that has left its session. The parent answers on a port."""

import contextlib
import os
import signal
import socket
import sys
import time

if os.fork() == 0:
    os.setsid()
    with open(sys.argv[1], "a", buffering=1) as file:
        while True:
            file.write(f"{os.environ['REGENT_EPOCH']}\n")
            time.sleep(0.005)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.makedirs(f"{sys.argv[1]}.terminated", exist_ok=True)))
server = socket.create_server(("127.0.0.1", int(sys.argv[2])))
while True:
    with server.accept()[0] as client, contextlib.suppress(OSError):
        client.sendall(b"ok\n")
