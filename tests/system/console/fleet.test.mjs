// 1,000 services without agents and a pair of sites, as a team sees them through its proxy.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { request } from "node:http";
import { before, test } from "node:test";
import { LAB, dir, follow, go, inspect, open, press, regent, sees, serve, site, troubles } from "./stage.mjs";

const instance = (name, region) => (zone) => `
[[instances]]
name = "pg-${zone}"
address = "${name}-${zone}.invalid:5432"
locality = { region = "${region}", zone = "${zone}", host = "${name}-${zone}" }`;
const service = (name, region) => `name = "${name}"
[policy]
mode = "quorum"
hold_limit_ms = 30000${["a", "b", "c"].map(instance(name, region)).join("")}`;
const PAIR = `name = "shop"
topology = "active-active"
sites = ["db0", "db1"]
database = "app"
column = "part"
partitions = [{ name = "eu", value = 0, home = "db0" }, { name = "us", value = 1, home = "db1" }]`;
let team, page, options;
let stripsPrefix = false;

before(async () => {
  const { nodes } = await regent(["lab", "up", "--dir", dir, "--nodes-only"]);
  mkdirSync(`${dir}/services`);
  for (let at = 0; at < 1000; at++) writeFileSync(`${dir}/services/${at}.toml`, service(`db${at}`, at % 2 ? "us" : "eu"));
  await regent([...LAB, "services", "apply", "-f", `${dir}/services`]);
  await regent([...LAB, "services", "apply", "-f", "-"], PAIR);
  await regent(["pki", "issue", "observer", "team", "--dir", `${dir}/pki`]);
  const proxy = await site((asked, answer) => {
    if (!asked.url.startsWith("/ops/regent")) return answer.writeHead(404).end();
    const path = stripsPrefix ? asked.url.replace("/ops/regent", "") : asked.url;
    const onward = request(team.own.origin + path, { method: asked.method, headers: asked.headers });
    onward.on("response", (it) => it.pipe(answer.writeHead(it.statusCode, it.headers))).on("error", () => answer.destroy());
    asked.pipe(onward);
  });
  options = ["console", "--port", "0", "--public-url", `http://127.0.0.1:${proxy.port}/ops/regent`];
  const [cert, key, ca] = ["observer-team.crt", "observer-team.key", "bundle.crt"].map((name) => `${dir}/pki/${name}`);
  team = await serve([...options, "--endpoints", nodes[0].grpc, "--cert", cert, "--key", key, "--ca", ca]);
  page = await open(team.url);
});

test("1,000 services are paged and filtered quickly", async (t) => {
  await sees(page, "1–50 of 1,000");
  await inspect(page, "thousand");
  await press(page, "Next");
  await sees(page, "51–100 of 1,000");
  const times = [];
  for (const name of ["db555", "db666", "db777", "db888", "db999"]) {
    const began = Date.now();
    await page.getByRole("searchbox").fill(name);
    await sees(page.locator(".fleet"), name);
    times.push(Date.now() - began);
  }
  t.diagnostic(`the filter took ${times.sort((a, b) => a - b).join(", ")} ms`);
  assert.ok(times[2] < 1000);
  assert.equal(await page.locator(".fleet tbody tr").count(), 1);
});

test("a new tab gets the token, and Back keeps the filter", async () => {
  const opened = page.context().waitForEvent("page");
  await page.getByRole("link", { name: "db999" }).click({ modifiers: ["ControlOrMeta"] });
  const tab = await opened;
  await sees(tab, "Sync set");
  await tab.close();
  await follow(page, "db999");
  await sees(page, "Sync set");
  await page.goBack();
  assert.equal(await page.getByRole("searchbox").inputValue(), "db999");
});

test("the link needs no last slash, whether or not the proxy strips the prefix", async () => {
  for (stripsPrefix of [true, false]) {
    const tab = await open(team.url.replace("/#", "#"));
    await sees(tab, "1–50 of 1,000");
    await tab.close();
  }
});

test("100 viewers share the answers of the leader", async (t) => {
  const answers = await Promise.all(Array.from({ length: 100 }, () => team.json("overview")));
  const calls = new Set(answers.map((it) => it.totals.worst.at_ms)).size;
  t.diagnostic(`they got ${calls} distinct summaries`);
  assert.ok(calls <= 5);
});

test("a pair, a service without agents and a wrong link have their screens", async () => {
  await sees(page, "Pairs of sites");
  await inspect(page, "pair");
  await follow(page, /^us$/);
  await sees(page, "Writes go to");
  await go(page, "fleet/db0", "no report");
  await inspect(page, "no-agents");
  await go(page, "recovery/db0", "No drills yet");
  await go(page, "routes/db0", "no instance");
  await go(page, "approvals", "No request waits");
  await go(page, "coordinators", "3 of 3");
  await go(page, "operations/99999", "Operation 99999");
  await go(page, "fleet/%", "Cannot read the service");
});

test("a team can only read, and only a lab of the demo has faults", async () => {
  await go(page, "audit", "observer/team is not allowed to read the audit log");
  await go(page, "fleet/db0", "Sync set");
  assert.equal(await page.locator("main button, .lab").count(), 0);
  assert.equal((await team.api("do/preview", { service: "db0", to: "" })).status, 403);
  await assert.rejects(regent([...LAB, ...options]), /requires a certificate with the observer role/);
  const own = await serve([...LAB, "console"]);
  assert.equal((await own.api("do/fault", { action: "kill", target: "all" })).status, 404);
});

test("an unknown service offers no switchover", async () => {
  const tab = await open((await serve([...LAB, "console"])).url);
  await go(tab, "fleet/nosuch", "Cannot read the service");
  assert.equal(await tab.getByText("Switch over").count(), 0);
});

test("no screen had an error, an overflow or a finding of axe", () => assert.deepEqual(troubles, []));
