// The frame around each screen: navigation, the alarm, and whether the data is live.

/** @import { Overview, Poll, Screen } from "./types.js" */
import { HOME, LIVE_MS, shareToken, takeToken, usePoll } from "./api.js";
import { Approvals } from "./approvals.js";
import { Audit } from "./audit.js";
import { Coordinators } from "./coordinators.js";
import { Fleet } from "./fleet.js";
import { capital, counted, instant, link } from "./format.js";
import { icon } from "./icons.js";
import { LabPanel } from "./lab.js";
import { OneOperation, Operations } from "./operations.js";
import { badge, empty, heading, notice, prose } from "./parts.js";
import { html, render, useLayoutEffect, useState } from "./preact.js";
import { Problems } from "./problems.js";
import { OneRecovery, Recoveries } from "./recovery.js";
import { Report } from "./report.js";
import { AllRoutes, OneRoutes } from "./routes.js";
import { OneService } from "./service.js";

/** Each section has a list, and may have a screen for one of its rows.
 * @type {Map<string, ((props: Screen) => unknown)[]>} */
const SECTIONS = new Map([
  ["fleet", [Fleet, OneService]],
  ["problems", [Problems]],
  ["approvals", [Approvals]],
  ["operations", [Operations, OneOperation, Report]],
  ["recovery", [Recoveries, OneRecovery]],
  ["routes", [AllRoutes, OneRoutes]],
  ["coordinators", [Coordinators]],
  ["audit", [Audit]],
]);

/** `#/SECTION/SERVICE/ID/report`, of which each tail may be missing, or `#/operations/ID`. @param {string} hash */
function place(hash) {
  const [, name, service = "", id = "", report] = hash.replace(/^#\/operations\/(\d+)$/, "#/operations//$1").split("/");
  const section = SECTIONS.has(name) ? name : "fleet";
  const screens = SECTIONS.get(section) ?? [];
  const View = screens[report ? 2 : service || id ? 1 : 0] ?? screens[0];
  // Unlike decodeURIComponent, this does not throw on a damaged link.
  return { section, View, service: new URLSearchParams(`s=${service}`).get("s"), id: /^\d{1,15}$/.test(id) ? Number(id) : 0 };
}

/** The most urgent fact. It has no running clock, because screen readers announce each change.
 * @param {Poll<Overview>} poll @returns {{tone: string, title: string, detail?: unknown, to?: string[]} | undefined} */
function alarm({ data, isStale, error, at }) {
  if (isStale) {
    const title = `Not live: ${error?.what ?? "the console process is slow to respond"}`;
    const shown = at ? `The data shown is from ${instant(at)}. ` : "";
    return { tone: "critical", title, detail: prose(`${shown}Check that \`regent console\` still runs.`) };
  }
  if (data?.unknown) {
    const { what, causes } = data.unknown;
    const detail = data.totals ? "The roles shown come from a single coordinator, and may be out of date." : causes.join("; ");
    return { tone: "critical", title: `Write status is unknown: ${what}`, detail, to: [link("coordinators"), "See coordinators"] };
  }
  if (!data?.totals) return;
  const { worst, at_risk, down, unknown, approvals } = data.totals;
  const waits = approvals ? `${counted(approvals, "request")} waiting for approval` : "";
  const review = [link("approvals"), "Review"];
  if (!worst && at_risk) {
    const fact = at_risk.problems.find((it) => it.severity === "critical")?.what?.text ?? "";
    return { tone: "critical", title: `${at_risk.service} has a critical problem`, detail: capital(fact), to: [link("problems"), "See problems"] };
  }
  if (!worst) return waits ? { tone: "warning", title: waits, to: review } : undefined;
  const one = down ? `${worst.service} is down` : `The write status of ${worst.service} is unknown`;
  const many = [down && `${counted(down, "service")} down`, unknown && `${counted(unknown, "service")} with unknown write status`];
  const title = down + unknown > 1 ? many.filter(Boolean).join(", ") : one;
  return { tone: down ? "critical" : "unknown", title, detail: waits, to: waits ? review : [link("fleet", worst.service), "Open"] };
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const [system, other] = matchMedia("(prefers-color-scheme: dark)").matches ? ["dark", "light"] : ["light", "dark"];
  dataset.theme = (dataset.theme || system) === system ? other : "";
  localStorage.setItem("theme", dataset.theme);
}

const focusMain = () => document.querySelector("main")?.focus({ preventScroll: true });

/** @param {string} section @param {Poll<Overview>} poll */
function sidebar(section, { data, isStale }) {
  /** @type {Record<string, number | null | undefined>} */
  const counts = {
    fleet: data?.totals?.down, problems: data?.totals?.problems, approvals: data?.totals?.approvals,
    coordinators: data?.coordinators?.warnings.length,
  };
  const hasCritical = data?.totals?.at_risk || data?.totals?.down;
  const isUrgent = (/** @type {string} */ name) => name === "fleet" || (name === "problems" && hasCritical);
  const isLive = data && !isStale && !data.unknown;
  return html`<header class="sidebar">
    <button class="skip" onClick=${focusMain}>Skip to content</button>
    <div class="brand"><img src="icon.svg" alt="" /><div>Regent<small>${data?.coordinators?.cluster}</small></div></div>
    <nav aria-label="Screens">
      ${[...SECTIONS.keys()].map(
        (name) => html`<a href=${link(name)} aria-current=${name === section && "page"}>
          ${icon(name)}${capital(name)}${!!counts[name] && html`<b class=${isUrgent(name) ? "critical" : "warning"}>${counts[name]}</b>`}
        </a>`,
      )}
    </nav>
    <div class="session">
      <small>${data?.identity}${data && !data.may_run && !data.may_answer && " · read-only"}</small>
      ${isLive ? badge("busy", "Live") : badge("unknown", "Not live")}
      <button aria-label="Switch between light and dark" onClick=${switchTheme}>${icon("theme")}</button>
    </div>
  </header>`;
}

function App() {
  const [hash, setHash] = useState(location.hash);
  /** @type {Poll<Overview>} */
  const poll = usePoll("overview", {}, LIVE_MS);
  const [{ section, View, service, id }, urgent, overview] = [place(hash), alarm(poll), poll.data];
  useLayoutEffect(() => {
    addEventListener("hashchange", () => {
      takeToken();
      setHash(location.hash);
      scrollTo(0, 0);
      focusMain();
    });
  }, []);
  const title = `${urgent?.title ?? (service || capital(section))} · Regent`;
  useLayoutEffect(() => void (document.title = title), [title]);
  if (poll.error?.kind === "token") {
    return html`<main class="locked">
      <img src="icon.svg" alt="" />
      ${heading("This tab has no valid token", prose("Open the full link that `regent console` printed, including its token."))}
    </main>`;
  }
  const action = urgent?.to && !hash.startsWith(urgent.to[0]) && html`<a class="button" href=${urgent.to[0]}>${urgent.to[1]}</a>`;
  return html`<div class="frame ${poll.isStale ? "lost" : ""} ${overview?.unknown ? "doubt" : ""}">
    ${sidebar(section, poll)}
    <main tabindex="-1">
      <div class="alarm" role="alert">${urgent && notice(urgent.tone, urgent.title, urgent.detail, action)}</div>
      <div class="content stack">
        ${overview ? html`<${View} key=${hash} service=${service} id=${id} overview=${overview} />` : empty("Connecting…")}
      </div>
    </main>
    ${overview?.lab && html`<${LabPanel} />`}
  </div>`;
}

addEventListener("keydown", (event) => {
  const filter = document.querySelector("input[type=search]");
  if (event.key !== "/" || event.target instanceof HTMLInputElement || !(filter instanceof HTMLElement)) return;
  event.preventDefault();
  filter.focus();
});
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
// The API is relative to the address, which may lack the last slash behind a proxy.
history.replaceState(history.state, "", HOME + location.search + location.hash);
takeToken();
shareToken().then(() => render(html`<${App} />`, document.body));
