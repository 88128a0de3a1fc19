"""Routes against a lab with PostgreSQL, because only a real primary has a route."""

import json

from regent_client import Refused, Unavailable

from lab import LabTest, example_lines, frozen, run_example, until


class Routes(LabTest):
    options = ("--instances", "2", "--haproxy", "off")
    role = "router"

    def test_routes_follow_a_switchover_and_name_no_primary_that_no_node_can_prove(self):
        client = self.client(timeout=1)
        self.assertRaises(Refused, client.routes, "unknown")
        primary, standby = sorted(self.status()["instances"], key=lambda it: it["role"] != "primary")
        until(lambda: client.routes("orders").write)
        output = run_example("Find the primary", endpoints=self.endpoints, **self.files)
        self.assertEqual(output, f"host={primary['host']} port={primary['port']}\n")
        until(lambda: [it.port for (it,) in client.routes("orders").reads] == [standby["port"], primary["port"]])

        before = client.routes("orders").epoch
        self.lab("exec", "--", "switchover", "orders", "--to", standby["id"], "--reason", "a test", "--wait")
        self.assertEqual(until(lambda: client.routes("orders").write).instance, standby["id"])
        self.assertGreater(client.routes("orders").epoch, before)

        with frozen(*self.pids[1:]):
            until(lambda: client.routes("orders").write is None)
            with frozen(self.pids[0]):
                self.assertRaises(Unavailable, client.routes, "orders")

    def routers(self):
        return json.loads(self.lab("exec", "--", "routes", "orders", "-o", "json"))["routers"]

    def test_a_watch_follows_a_switchover_and_acknowledges_only_the_routes_that_were_read(self):
        client = self.client()
        self.assertRaises(Refused, client.watch_routes, "unknown")
        primary, standby = sorted(self.status()["instances"], key=lambda it: it["role"] != "primary")
        with client.watch_routes("orders") as watch:
            before = until(lambda: (routes := watch.wait(0)).write and routes)
            self.assertEqual(before.write.instance, primary["id"])
            self.lab("exec", "--", "switchover", "orders", "--to", standby["id"], "--reason", "a test", "--wait")
            epoch = until(lambda: (routes := client.routes("orders")).write and routes.epoch)

            def acknowledged():
                return [str(epoch) == (it["epoch"] or {}).get("text") for it in self.routers()]

            self.assertEqual(acknowledged(), [False] * len(self.endpoints))
            self.assertEqual(until(lambda: watch.wait(0).write).instance, standby["id"])
            until(lambda: watch.wait(0) and all(acknowledged()))
            with example_lines("Watch the routes", endpoints=self.endpoints, **self.files) as lines:
                until(lambda: f"host={standby['host']} port={standby['port']}" in lines)

            with frozen(*self.pids):
                unknown = until(lambda: not (routes := watch.wait(1)).write and routes)
                self.assertEqual((unknown.epoch, unknown.reads), (epoch, ()))
            until(lambda: watch.wait(1).write)
        until(lambda: not self.routers())
