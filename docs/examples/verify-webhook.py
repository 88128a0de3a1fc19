#!/usr/bin/env python3
"""Checks the signature of a notification, whose body is on standard input.

Usage: verify-webhook.py SECRET_FILE WEBHOOK_ID WEBHOOK_TIMESTAMP WEBHOOK_SIGNATURE
"""

import base64
import hmac
import sys
import time
from pathlib import Path

MAX_AGE_SECONDS = 300


def is_genuine(secret: str, message_id: str, timestamp: str, signatures: str, body: bytes) -> bool:
    """The body must be the received bytes: JSON that was parsed and written again may differ."""
    key = base64.b64decode(secret.removeprefix("whsec_"))
    digest = hmac.digest(key, f"{message_id}.{timestamp}.".encode() + body, "sha256")
    expected = b"v1," + base64.b64encode(digest)
    is_signed = any(hmac.compare_digest(expected, one) for one in signatures.encode().split())
    return is_signed and abs(time.time() - int(timestamp)) <= MAX_AGE_SECONDS


if __name__ == "__main__":
    first_key = Path(sys.argv[1]).read_text().split()[0]
    if not is_genuine(first_key, sys.argv[2], sys.argv[3], sys.argv[4], sys.stdin.buffer.read()):
        sys.exit("the signature is wrong or too old")
