"""Leads an election, works while the lease is held, and resigns.

Usage: campaign.py ELECTION CA CERT KEY HOST:PORT...
It needs the package of docs/python.md: pip install ./clients/python
"""

import sys
import time

from regent_client import Client


def main() -> None:
    if len(sys.argv) < 6:
        sys.exit(__doc__)
    election, ca, cert, key, *endpoints = sys.argv[1:]
    with (
        Client(endpoints, ca=ca, cert=cert, key=key, timeout=15) as client,
        client.campaign(election, b"campaign.py", ttl=5, label="campaign.py") as lease,
    ):
        for step in range(10):
            if not lease.is_held():
                sys.exit("the lease is over: another client may lead now")
            # Send the epoch with every write. The receiver refuses an epoch lower than the highest it has seen.
            print(f"step {step} under epoch {lease.epoch}", flush=True)
            time.sleep(0.5)


if __name__ == "__main__":
    main()
