"""A client that writes numbered rows and remembers which were acknowledged.

writer.py write DSN    writes until the file `stop` exists, and connects again after an error
writer.py check DSN    fails if an acknowledged row is missing; prints the errors and the longest gap in ms
writer.py balance HOSTS  asks /primary of the hosts until `stop` exists; prints the longest time without a 200

WRITER_PAUSE_S sets the pause between two writes, in seconds.
"""

import http.client
import itertools
import os
import sys
import time

import psycopg2

WAITS = "connect_timeout=2 tcp_user_timeout=2000 keepalives_idle=1"
PAUSE_S = float(os.environ.get("WRITER_PAUSE_S", "0.01"))


def connect(dsn):
    session = psycopg2.connect(f"{dsn} {WAITS}")
    session.autocommit = True
    return session.cursor()


def write(dsn):
    cursor = connect(dsn)
    cursor.execute("DROP TABLE IF EXISTS written; CREATE TABLE written (id bigint PRIMARY KEY)")
    row = 0
    with open("ledger", "w", buffering=1) as ledger:
        while not os.path.exists("stop"):
            row += 1
            try:
                cursor = cursor or connect(dsn)
                notices = len(cursor.connection.notices)
                cursor.execute("INSERT INTO written VALUES (%s)", [row])
                # A warning says that the commit did not wait for its standby.
                if len(cursor.connection.notices) == notices:
                    print("ok", row, time.monotonic(), file=ledger)
            except psycopg2.Error as error:
                print("error", " ".join(str(error).split()), file=ledger)
                cursor = None
            time.sleep(PAUSE_S)


def check(dsn):
    with open("ledger") as ledger:
        lines = [line.split() for line in ledger]
    acknowledged = [(int(line[1]), float(line[2])) for line in lines if line[0] == "ok"]
    cursor = connect(dsn)
    cursor.execute("SELECT id FROM written")
    lost = {row for row, _ in acknowledged} - {row for (row,) in cursor}
    if lost:
        sys.exit(f"acknowledged and lost: {sorted(lost)}")
    gap = max(after[1] - before[1] for before, after in itertools.pairwise(acknowledged))
    print(len(acknowledged), len(lines) - len(acknowledged), round(gap * 1000))


def is_primary(host):
    try:
        session = http.client.HTTPConnection(host, 8008, timeout=1)
        session.request("GET", "/primary")
        return session.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False


def balance(hosts):
    found, gap = time.monotonic(), 0
    while not os.path.exists("stop"):
        gap = max(gap, time.monotonic() - found)
        if any(map(is_primary, hosts.split(","))):
            found = time.monotonic()
        time.sleep(0.1)
    print(round(gap * 1000))


{"write": write, "check": check, "balance": balance}[sys.argv[1]](sys.argv[2])
