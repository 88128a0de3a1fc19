"""Passes calls to another driver. If the file `CALL.FAULT` exists, it passes that call on, and then has the fault."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

driver = subprocess.Popen(sys.argv[2:], stdin=subprocess.PIPE, text=True, bufsize=1)
for line in sys.stdin:
    request, fault = json.loads(line), None
    for order in Path(sys.argv[1]).glob(f"{request['call']}.*"):
        with contextlib.suppress(FileNotFoundError):
            order.unlink()
            fault = order.suffix
    if fault:
        # The server may get the command, and the agent gets no answer to it.
        request["id"] += 1_000_000
    driver.stdin.write(json.dumps(request) + "\n")
    if fault == ".garble":
        print("nonsense", flush=True)
    elif fault:
        os.killpg(0, signal.SIGKILL if fault == ".kill" else signal.SIGSTOP)
