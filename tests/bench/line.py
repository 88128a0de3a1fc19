"""The bytes that another region receives for a load, with one standby there and with three."""

import json
import time
from pathlib import Path
from typing import Any

import psycopg
from cluster import run, wait_for
from regent_cluster import Regent
from table import Samples

LOAD = "CREATE TABLE load AS SELECT repeat('x', 960) FROM generate_series(1, 100000)"
# The first two instances of the lab are in the primary's region.
NEAR = 2


def connect(regent: Regent, instance: dict[str, Any]) -> psycopg.Connection[tuple[Any, ...]]:
    dsn = f"host={instance['host']} port={instance['port']} user=app dbname=app"
    return psycopg.connect(dsn, password=regent.password, autocommit=True, connect_timeout=5)


def nft(instance: dict[str, Any], *words: str) -> str:
    return run("nsenter", f"--net={Path('/proc', str(instance['agent_pid']), 'ns/net')}", "nft", *words)


def has_relay(regent: Regent, behind_count: int) -> bool:
    return regent.lab("exec", "--", "status", regent.made["service"]).count("standby of ") == behind_count


def received_mib(regent: Regent, far_count: int, relays: bool) -> float:
    """Counts each packet from the instances of the primary's region, until each far standby has the load."""
    try:
        regent.up({}, "--network", "--regions", "eu:2,us:1", "--instances", f"eu:{NEAR},us:{far_count}")
        near, far = regent.made["instances"][:NEAR], regent.made["instances"][NEAR:]
        if relays:
            regent.declare("relays = false", "relays = true")
            wait_for("the relay", lambda: has_relay(regent, far_count - 1))
            time.sleep(2)
        sources = ", ".join(one["host"] for one in near)
        rules = "add table ip line; add chain ip line in { type filter hook input priority 0; }; add rule ip line in"
        for one in far:
            nft(one, f"{rules} ip saddr {{ {sources} }} counter")
        with connect(regent, next(one for one in near if one["role"] == "primary")) as session:
            session.execute(LOAD)
        for one in far:
            with connect(regent, one) as session:
                wait_for("the load", lambda: session.execute("SELECT to_regclass('load')").fetchall()[0][0])
        listed = [json.loads(nft(one, "--json", "list", "table", "ip", "line"))["nftables"][-1] for one in far]
        return sum(int(it["rule"]["expr"][-1]["counter"]["bytes"]) for it in listed) / (1 << 20)
    finally:
        regent.down()


def measure(regent: Regent) -> Samples:
    one = received_mib(regent, 1, relays=False)
    yield "line to a region with one standby, MiB", one
    yield "three standbys, against one", received_mib(regent, 3, relays=False) / one
    yield "three standbys with a relay, against one", received_mib(regent, 3, relays=True) / one
