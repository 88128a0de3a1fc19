// Processes and a browser for one file of tests, and the checks that each screen must pass.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { promisify } from "node:util";

// scripts/test/console installs them outside the tree, where only `require` looks.
const [{ chromium }, axe] = ["playwright-core", "axe-core"].map(createRequire(import.meta.url));
const { REGENT_BIN, REGENT_TEST_DIR, CHROMIUM, CONSOLE_SHOTS } = process.env;
const DESKTOP = { width: 1440, height: 900 };
const PHONE = { width: 360, height: 780 };

export const dir = `${REGENT_TEST_DIR}/regent-console-${process.pid}`;
export const LAB = ["lab", "exec", "--dir", dir, "--"];
/** Exceptions of the page, violations of its content policy, and requests to other origins. */
export const troubles = [];
const children = [];
const browser = await chromium.launch({
  executablePath: CHROMIUM,
  args: ["--disable-gpu", "--disable-quic"],
  handleSIGINT: false,
});

export async function regent(words, input = "") {
  const running = promisify(execFile)(REGENT_BIN, ["-o", "json", ...words], { maxBuffer: 64 << 20 });
  running.child.stdin.end(input);
  return JSON.parse((await running).stdout.split("\n")[0]);
}

/** Starts a verb that runs until it is stopped. */
export function start(words) {
  const child = spawn(REGENT_BIN, ["-o", "json", ...words], { stdio: ["ignore", "pipe", "inherit"] });
  children.push(child);
  return child;
}

/** Starts a verb that serves a console. */
export async function serve(words) {
  const child = start(words);
  for await (const line of createInterface(child.stdout)) {
    const { url, address } = JSON.parse(line);
    const own = { authorization: `Bearer ${url.split("token=")[1]}`, origin: `http://${address}` };
    const api = (path, body, headers = own) =>
      fetch(`http://${address}/api/${path}`, {
        method: body ? "POST" : "GET",
        body: JSON.stringify(body),
        headers: { "content-type": "application/json", ...headers },
      });
    return { child, url, own, api, json: async (path, body) => (await api(path, body)).json() };
  }
  throw new Error(`regent ${words.join(" ")} has ended`);
}

export async function stop(child) {
  if (child.kill("SIGCONT") && child.kill("SIGTERM")) await once(child, "exit");
}

async function cleanUp() {
  await Promise.all(children.map(stop));
  if (existsSync(dir)) await regent(["lab", "down", "--dir", dir]);
  await browser.close();
}
after(cleanUp);
for (const signal of ["SIGINT", "SIGTERM"]) process.on(signal, () => cleanUp().finally(() => process.exit(1)));

/** A web server on a free port of loopback. */
export async function site(handler) {
  const server = createServer(handler).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  return { server, port: server.address().port };
}

export async function open(url) {
  const page = await (await browser.newContext({ viewport: DESKTOP })).newPage();
  page.setDefaultTimeout(40_000);
  page.on("pageerror", (error) => troubles.push(error.stack));
  page.on("console", (line) => line.text().includes("Content Security Policy") && troubles.push(line.text()));
  page.on("request", (it) => new URL(it.url()).origin !== new URL(url).origin && troubles.push(it.url()));
  await page.goto(url);
  return page;
}

export const sees = (scope, text) => scope.getByText(text).filter({ visible: true }).first().waitFor();
export const press = (scope, name) => scope.getByRole("button", { name, exact: true }).click();
export const follow = (page, name) => page.getByRole("link", { name }).first().click();

export async function go(page, path, text) {
  await page.evaluate((hash) => (location.hash = hash), `#/${path}`);
  await sees(page.locator(".content"), text);
}

/** The screen fits a phone and a desktop, and axe finds nothing in dark or in light. */
export async function inspect(page, name) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(axe.source);
  for (const [size, colorScheme] of [[PHONE, "dark"], [DESKTOP, "light"]]) {
    await page.setViewportSize(size);
    await page.emulateMedia({ colorScheme });
    if (CONSOLE_SHOTS) await page.screenshot({ path: `${CONSOLE_SHOTS}/${name}-${colorScheme}.png` });
    const found = await page.evaluate(async () => {
      const { violations } = await window.axe.run({ iframes: false, preload: false, resultTypes: ["violations"] });
      const wide = [...document.querySelectorAll("html, .card, dialog")].filter((it) => it.scrollWidth > it.clientWidth);
      return [...violations.map((it) => `${it.id}: ${it.nodes[0].html}`), ...wide.map((it) => `too wide: ${it.innerText.slice(0, 40)}`)];
    });
    troubles.push(...found.map((it) => `${name}, ${size.width} px: ${it}`));
  }
}

export async function assertNothingIsGreen(page) {
  const green = await page.locator("main *").evaluateAll((all) => {
    const isGreen = ([red, green, blue]) => green - red > 40 && green - blue > 20;
    return all.filter((it) => isGreen(getComputedStyle(it).color.match(/[\d.]+/g))).map((it) => it.outerHTML);
  });
  assert.deepEqual(green, []);
}
