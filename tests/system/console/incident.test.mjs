// One lab of `regent demo --console`, from a calm day over a lost region to a lost console. Each test continues the last.

import assert from "node:assert/strict";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { before, test } from "node:test";
import { LAB, assertNothingIsGreen, dir, follow, go, inspect, open, press, regent, sees, serve, site, start, stop, troubles } from "./stage.mjs";

const MARKUP = `<img id=planted src=x> "a" 'b' &amp; </style>`;
let demo, page;
const newest = async () => (await regent([...LAB, "operations", "show", "orders"])).operation;
const planFor = async (to) => (await demo.json("do/preview", { service: "orders", to })).plan;

async function allStream() {
  await go(page, "fleet/orders", /^Takes writes$/);
  await page.locator(".streams path").nth(3).waitFor({ state: "attached" });
  await page.getByText("is under way").first().waitFor({ state: "detached" });
}

before(async () => {
  demo = await serve(["demo", "--console", "--dir", dir]);
  await regent([...LAB, "slo", "set-targets", "1", "--rto", "5s", "--rpo", "0s", "--availability", "99.95"]);
  page = await open(demo.url);
});

test("a calm service has its streams and its routes, and the token leaves the address", async () => {
  await sees(page, "4 of 4");
  assert.doesNotMatch(page.url(), /token/);
  await inspect(page, "fleet");
  await allStream();
  await inspect(page, "service");
  const router = start([...LAB.toSpliced(-1, 0, "--as", "router"), "haproxy-sync", "orders", "--socket", `${dir}/absent.sock`, "--name", "edge-1"]);
  await go(page, "routes/orders", "edge-1");
  await sees(page, "0 of 1");
  await inspect(page, "routes");
  await stop(router);
  await go(page, "recovery/orders", "No outage");
  await inspect(page, "recovery-calm");
});

test("a drill appears with its outcome, and leads to its operation", async () => {
  const { user, password, dbname } = await regent(["lab", "status", "--dir", dir]);
  writeFileSync(`${dir}/drill.toml`, 'name = "weekly"\nservice = "orders"\nsteps = [{ do = "switchover" }]\n[targets]\nrto_ms = 15000\n[guards]\nlag_ms = 15000');
  await regent([...LAB, "drill", "run", `${dir}/drill.toml`, "--dsn", `user=${user} password=${password} dbname=${dbname}`]);
  await go(page, "recovery/orders", /^passed$/);
  await inspect(page, "drill");
  await follow(page, "weekly");
  await sees(page, "Timeline");
  await allStream();
});

test("a declared drill shows its schedule, and its lost region asks with the proofs", async () => {
  const { user, password, dbname } = await regent(["lab", "status", "--dir", dir]);
  const [from, to] = [23, 2].map((hours) => `${String((new Date().getUTCHours() + hours) % 24).padStart(2, "0")}:00`);
  const days = JSON.stringify(["mon", "tue", "wed", "thu", "fri", "sat", "sun"]);
  writeFileSync(`${dir}/region.toml`, `name = "region"
service = "orders"
window = { days = ${days}, from = "${from}", to = "${to}", zone = "UTC" }
steps = [{ do = "lose_region", unprotected = true }]
targets.rto_ms = 60000
guards.lag_ms = 15000`);
  await regent([...LAB, "drill", "add", `${dir}/region.toml`, "--reason", "daily"]);
  await go(page, "recovery/orders", "due now");
  const probe = start([...LAB, "drill", "probe", "orders", "--dsn", `user=${user} password=${password} dbname=${dbname}`]);
  await go(page, "approvals", "confirmed a clean shutdown");
  await inspect(page, "drill-request");
  const [{ approval }] = (await regent([...LAB, "approvals", "list"])).operations;
  await regent([...LAB, "approve", "orders", String(approval.id), "--reason", "drill"]);
  await go(page, "recovery/orders", "Declared drills");
  await page.getByText(/^passed$/).nth(1).waitFor({ timeout: 90_000 });
  await inspect(page, "schedule");
  await stop(probe);
  await allStream();
});

test("another origin, a missing token, an empty reason and an altered plan change nothing", async () => {
  const operations = async () => (await regent([...LAB, "operations", "list"])).operations.length;
  const [count, plan] = [await operations(), await planFor("pg2")];
  const other = `http://127.0.0.1:${(await site((_, answer) => answer.end("another site"))).port}`;
  const foreign = await open(other);
  for (const [path, body] of [["do/switchover", { plan, reason: "x" }], ["do/fault", { action: "kill", target: "pg1" }]]) {
    assert.equal((await demo.api(path, body, { origin: demo.own.origin })).status, 401);
    assert.equal((await demo.api(path, body, { ...demo.own, origin: other })).status, 403);
    const request = { method: "POST", body: JSON.stringify(body), headers: { ...demo.own, "content-type": "application/json" } };
    foreign.removeAllListeners("request");
    await assert.rejects(foreign.evaluate((all) => fetch(...all), [`${demo.own.origin}/api/${path}`, request]));
  }
  assert.equal((await demo.api("do/switchover", { plan, reason: " " })).status, 400);
  assert.equal((await demo.api("do/switchover", { plan: { ...plan, epoch: [1, 1] }, reason: "x" })).status, 409);
  assert.equal(await operations(), count);
  assert.ok((await demo.json("lab")).hosts.every((it) => it.alive));
  await foreign.goto(demo.own.origin);
  await sees(foreign, "no valid token");
  await foreign.close();
});

test("the keyboard alone makes a switchover, after which an earlier plan is refused", async () => {
  const [earlier, { keyboard }] = [await planFor("pg3"), page];
  const tabTo = async (text) => {
    for (let left = 20; (await page.evaluate(() => document.activeElement.name || document.activeElement.innerText)) !== text; left--) {
      assert.ok(left, `Tab does not reach ${text}`);
      await keyboard.press("Tab");
    }
  };
  await go(page, "fleet", "4 of 4");
  await keyboard.type("/ord");
  assert.equal(await page.getByRole("searchbox").inputValue(), "ord");
  await tabTo("orders");
  await keyboard.press("Enter");
  await sees(page, "Sync set");
  await tabTo("Switch over");
  await keyboard.press("Enter");
  await sees(page, "Forecast");
  await keyboard.press("ArrowDown");
  await sees(page, "pg1 → pg2");
  await tabTo("reason");
  await keyboard.insertText("kernel update");
  await inspect(page, "switchover");
  await keyboard.press("Enter");
  await sees(page, "It has shut down cleanly");
  await sees(page.locator("h1"), "Done");
  assert.match((await demo.json("do/switchover", { plan: earlier, reason: "late" })).error.what, /plan has changed/);
  const { to, reason } = await newest();
  assert.deepEqual([to, reason], ["pg2", "kernel update"]);
});

test("the picture shows the new primary within a second of its grant", async (t) => {
  await allStream();
  const shown = page.waitForFunction(() =>
    [...document.querySelectorAll(".instance:not([data-name=pg2])")].some((it) => it.textContent.includes("primary")) && Date.now());
  await press(page, "Kill host pg2");
  const delay = (await (await shown).jsonValue()) - (await newest()).history.find((it) => it.phase === "promote").at_ms;
  t.diagnostic(`shown ${delay} ms after the grant`);
  assert.ok(delay < 1000, `${delay} ms`);
  await sees(page, "no report");
  await inspect(page, "service-failed-over");
  await press(page, "Start host pg2");
  await allStream();
});

test("the picture follows the loss of the leader's zone, and its return", async (t) => {
  if ((await regent([...LAB, "status"])).leader !== 2) await regent([...LAB, "members", "transfer-leader", "--to", "2"]);
  const [lose, mend] = (await demo.json("lab")).cannot_cut ? ["Kill", "Start"] : ["Cut", "Heal"];
  await press(page, `${lose} zone us-a`);
  const began = Date.now();
  await page.waitForFunction(() => document.querySelectorAll(".streams path").length === 3);
  t.diagnostic(`shown ${Date.now() - began} ms after the fault`);
  await sees(page.locator("[data-name=pg4]"), "no report");
  await press(page, `${mend} zone us-a`);
  await allStream();
  await go(page, "coordinators", "3 of 3");
});

test("after a denial the service waits for its region", async () => {
  await press(page, "Kill region eu");
  await follow(page, "Review");
  await press(page, "Deny");
  await page.getByLabel("Reason").fill("power returns soon");
  await press(page.getByRole("dialog"), "Deny");
  await sees(page, "denied by admin/lab");
  await press(page, "Start region eu");
  await allStream();
  await sees(page.locator(".instance.primary"), /pg[123]/);
});

test("the loss of a region leads from the alarm over the approval to the report", async () => {
  await go(page, "fleet", "4 of 4");
  await press(page, "Kill region eu");
  await sees(page.locator(".alarm"), "orders is down");
  await sees(page.locator(".alarm"), "1 request waiting for approval");
  assert.match(await page.title(), /orders is down/);
  await inspect(page, "fleet-down");
  await go(page, "fleet/orders", "last primary");
  await inspect(page, "service-down");
  await follow(page, "Review");
  await sees(page, "split brain");
  await sees(page, "Protection afterwards");
  await inspect(page, "approvals");

  const vote = { service: "orders", approval: (await newest()).approval.id - 1, say: "approve-unproven", reason: "old" };
  assert.equal((await demo.api("do/answer", vote)).status, 409);
  await press(page, "Approve without proof");
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Reason").fill(`${MARKUP}\u2067`);
  await press(dialog, "Approve without proof");
  await inspect(page, "approve");
  assert.equal((await newest()).approval.answer, null, "the pledge is missing");
  await dialog.getByRole("checkbox").check();
  await press(dialog, "Approve without proof");

  await sees(page, "approvers have waived this proof");
  await sees(page, `${MARKUP}\ufffd`);
  await sees(page.locator(".alarm"), "orders has a critical problem");
  await inspect(page, "operation");
  await follow(page, "Report");
  await sees(page.frameLocator("iframe"), MARKUP);
  await inspect(page, "report");
  const [saved] = await Promise.all([page.waitForEvent("download"), press(page, "Save Markdown")]);
  assert.match(readFileSync(await saved.path(), "utf8"), /^# .*orders/);
});

test("a waived fence stays on each screen until an operator confirms that the old primary is gone", async () => {
  const { id, from } = await newest();
  await go(page, "fleet/orders", "may still write");
  await sees(page.locator(`[data-name=${from}]`), "old primary");
  await inspect(page, "service-waived");
  await follow(page, "See problems");
  await sees(page, "fence_waived");
  await sees(page, "No receiver is declared");
  await inspect(page, "problems");
  await regent([...LAB, "operations", "acknowledge", "orders", `${id}`, "--primary-is-gone", "--reason", "it is off"]);
  await page.getByText("fence_waived").waitFor({ state: "detached" });
});

test("the histories have the incident, and its reason stays text", async () => {
  const screens = { recovery: /\d missed/, "recovery/orders": "target 5s", operations: "pg1 → pg2", audit: MARKUP };
  for (const [path, text] of Object.entries(screens)) {
    await go(page, path, text);
    await inspect(page, path.replace("/", "-"));
  }
  assert.equal(await page.locator("#planted").count(), 0);
});

test("a console process that hangs leaves nothing green", async () => {
  await go(page, "fleet/orders", /^streaming$/);
  await assert.rejects(assertNothingIsGreen(page));
  demo.child.kill("SIGSTOP");
  await sees(page.locator(".alarm"), "Not live");
  await assertNothingIsGreen(page);
  await inspect(page, "stale");
  demo.child.kill("SIGCONT");
  await sees(page, /^Live$/);
});

test("without a leader, writes are unknown and a new tab has the last primary", async () => {
  const { to } = await newest();
  await press(page, "Kill region ap");
  await sees(page.locator(".alarm"), "Write status is unknown");
  await page.reload();
  await sees(page.locator(`[data-name=${to}]`), "last primary");
  for (const [path, text] of [["fleet/orders", "last primary"], ["coordinators", "1 of 3"], ["fleet", "last known"]]) {
    await go(page, path, text);
    await assertNothingIsGreen(page);
    await inspect(page, `no-leader-${path.replace("/", "-")}`);
  }
});

test("the demo removes its lab, and the page says that the console is gone", async () => {
  await stop(demo.child);
  assert.deepEqual([demo.child.exitCode, existsSync(dir)], [0, false]);
  await sees(page.locator(".alarm"), "the console process is not responding");
});

test("no screen had an error, an overflow or a finding of axe", () => assert.deepEqual(troubles, []));
