"""The Sentinel port of a lab with a network, as client libraries and monitoring tools see it."""

import contextlib
import json
import signal
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path

import redis
from stage import PORTS, TTL_MS, run, send, until

CLIENTS = {"redis_py.py": sys.executable, "ioredis.cjs": "node", "node_redis.cjs": "node", "redis_rb.rb": "ruby"}
Json = dict


def address(node: Json) -> tuple[str, int]:
    host, port = node["sentinel"].split(":")
    return host, int(port)


def connect(node: Json) -> redis.Redis:
    return redis.Redis(*address(node), decode_responses=True, protocol=2, socket_timeout=5)


def ckquorum(node: Json) -> str:
    try:
        return connect(node).execute_command("SENTINEL", "ckquorum", "orders")
    except redis.ResponseError as error:
        return str(error)


def flags(node: Json, kind: str) -> dict[str, str]:
    """The flags of each address that `SENTINEL sentinels` or `SENTINEL replicas` lists."""
    entries = connect(node).execute_command("SENTINEL", kind, "orders")
    fields = [dict(zip(entry[::2], entry[1::2], strict=True)) for entry in entries]
    return {f"{one['ip']}:{one['port']}": one["flags"] for one in fields}


class SentinelPort(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.made = json.loads(self.lab("up", "--engine", "valkey", "--network", f"--ttl={TTL_MS}ms", "-o", "json"))
        self.addCleanup(self.lab, "down")
        self.nodes = self.made["nodes"]

    def lab(self, verb: str, *words: str) -> str:
        return run("lab", verb, "--dir", self.dir / "lab", *words)

    def status(self) -> Json:
        return json.loads(self.lab("status", "-o", "json"))

    def instance(self, role: str) -> Json:
        return next(one for one in self.status()["instances"] if one["role"] == role)

    def start(self, name: str, *command: str | Path) -> Path:
        """Starts a program that runs until the test ends, and returns the file with its output."""
        output, errors = self.dir / f"{name}.out", self.dir / f"{name}.err"
        with output.open("w") as out, errors.open("w") as err:
            child = subprocess.Popen(command, stdout=out, stderr=err)
        # The runner shows the errors only for a test that has failed.
        self.addCleanup(lambda: print(name, *errors.read_text().splitlines()[-10:], sep="\n"))
        self.addCleanup(child.wait)
        self.addCleanup(child.kill)
        return output

    def test_each_client_follows_a_silent_host_and_a_crash_as_the_generated_user(self) -> None:
        old = self.instance("primary")
        login = {"username": "app", "password": self.made["password"]}
        self.assertEqual(redis.Redis(old["host"], old["port"], **login).execute_command("ROLE")[0], b"master")
        # The worst case: the first coordinator that a client asks will be lost together with the primary.
        nodes = sorted(self.nodes, key=lambda node: node["zone"] != old["zone"])
        outputs = {}
        for name, program in CLIENTS.items():
            settings = {"sentinels": list(map(address, nodes)), "service": "orders", "key": name, "user": "app"}
            text = json.dumps({**settings, "password": self.made["password"]})
            outputs[name] = self.start(name, program, Path(__file__).with_name("clients") / name, text)

        def all_write(count: int) -> None:
            goals = {name: len(output.read_text().split()) + count for name, output in outputs.items()}
            for name, output in outputs.items():
                print("waiting for", name)
                until(lambda name=name, output=output: len(output.read_text().split()) >= goals[name], within=60)

        def moves_from(instance: Json) -> None:
            ask = connect(nodes[1]).sentinel_get_master_addr_by_name
            until(lambda: (found := ask("orders")) and found[0] != instance["host"])

        # These writes outlast several renewals, so that the loss has a bound.
        all_write(80)
        self.assertEqual([path.read_text() for path in self.dir.glob("*.err")], [""] * len(CLIENTS))
        self.lab("cut", old["zone"])
        moves_from(old)
        all_write(20)
        self.lab("heal")
        all_write(80)
        second = self.instance("primary")
        send(signal.SIGKILL, second["postmaster_pid"])
        moves_from(second)
        all_write(20)

    def test_monitoring_sees_a_lost_standby_a_lost_coordinator_and_a_lost_majority(self) -> None:
        standby = self.instance("standby")
        lost = next(node for node in self.nodes if node["zone"] == standby["zone"])
        asked, third = (node for node in self.nodes if node != lost)
        listed = f"{standby['host']}:{standby['port']}"
        until(lambda: flags(asked, "sentinels") == {lost["sentinel"]: "sentinel", third["sentinel"]: "sentinel"})
        until(lambda: flags(asked, "replicas").get(listed) == "slave")
        self.assertEqual(len({connect(node).execute_command("SENTINEL", "myid") for node in self.nodes}), 3)

        listen = f"127.0.0.1:{next(PORTS)}"
        self.start("exporter", "prometheus-redis-exporter", "-web.listen-address", listen)

        def metrics(node: Json) -> list[str | None]:
            values = {}
            url = f"http://{listen}/scrape?target={node['sentinel']}"
            with contextlib.suppress(OSError), urllib.request.urlopen(url) as page:
                values = {line.split("{")[0]: line.split()[-1] for line in page.read().decode().splitlines()}
            names = ("status", "ckquorum_status", "ok_sentinels", "ok_slaves")
            return [values.get(f"redis_sentinel_master_{name}") for name in names]

        until(lambda: metrics(asked) == ["1", "1", "3", "2"])
        listener, events = connect(asked).pubsub(), []
        listener.psubscribe("[-+]sdown")
        until(listener.get_message)

        def hears(channel: str, server: str) -> bool:
            while message := listener.get_message():
                events.append((message["channel"], message["data"]))
            return any(name == channel and f" {server.replace(':', ' ')} @ orders " in text for name, text in events)

        self.lab("cut", lost["zone"])
        until(lambda: hears("+sdown", listed) and hears("+sdown", lost["sentinel"]))
        until(lambda: metrics(asked) == ["1", "1", "2", "1"])
        self.lab("heal")
        until(lambda: hears("-sdown", listed) and hears("-sdown", lost["sentinel"]))
        until(lambda: ckquorum(asked).startswith("OK 3 usable Sentinels."))

        # An isolated leader still believes that it leads.
        leader = next(node for node in self.status()["nodes"] if node["role"] == "leader")
        others = [node for node in self.nodes if node["id"] != leader["id"]]
        self.lab("cut", f"node-{leader['id']}", *[f"--from=node-{node['id']}" for node in others])
        until(lambda: ckquorum(leader).startswith("NOQUORUM"), within=5)
        until(lambda: metrics(leader)[:3] == ["0", "0", "1"])
        until(lambda: ckquorum(others[0]).startswith("OK 2 usable Sentinels."))
        self.lab("heal")

        # A coordinator without the port answers the others exactly as one of an older release does.
        config = self.dir / f"lab/node-{third['id']}/node.toml"
        config.write_text(config.read_text().replace(f'[sentinel]\nlisten = "{third["sentinel"]}"', ""))
        send(signal.SIGKILL, third["pid"])
        until(lambda: "s_down" in flags(asked, "sentinels")[third["sentinel"]])
        self.lab("heal")
        until(lambda: flags(asked, "sentinels") == {lost["sentinel"]: "sentinel"})
