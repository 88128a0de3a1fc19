// Outages against their targets, drills, and the times to which a service can be restored.

/** @import { Drill, Health, Poll, Recovery, Schedule, Screen } from "./types.js" */
import { CALM_MS, usePoll } from "./api.js";
import { lastDrill } from "./fleet.js";
import { atMost, backup, counted, drilled, instant, link, span } from "./format.js";
import { anchor, badge, card, empty, figures, heading, loaded, table, twoLines, useList } from "./parts.js";
import { html } from "./preact.js";
import { tabs } from "./service.js";

const PERIOD = "The last 30 days. An outage is included only after it has ended.";

/** @param {Recovery} it */
const availability = (it) => (it.observed_ms === 0 ? "unknown" : `${it.availability_percent}%`);
/** @param {Recovery} it */
const aim = ({ targets, observed_ms }) =>
  [observed_ms && `over ${span(observed_ms)}`, targets?.availability_percent && `target ${targets.availability_percent}%`].filter(Boolean).join(", ");
/** @param {Recovery} it */
const budget = (it) => (it.budget_ms == null ? "no target" : it.budget_ms < it.down_ms ? "none" : span(it.budget_ms - it.down_ms));
/** @param {Recovery} it */
const outageCount = (it) => `${it.partial ? "at least " : ""}${counted(it.outages.length, "outage")}`;
/** @param {number | null} ms @param {number | null} [target] */
const against = (ms, target) => twoLines(atMost(ms), target != null && `target ${span(target)}`);

/** @param {Recovery} it @param {number} missedCount */
function verdict({ targets, outages }, missedCount) {
  if (missedCount) return badge("critical", `${missedCount} missed`);
  return (targets?.rto_ms ?? targets?.rpo_ms) == null ? "no target" : outages.length ? badge("ok", "none missed") : "–";
}

export function Recoveries() {
  const { poll, search, paged } = useList("recoveries", CALM_MS, "Filter by name");
  /** @param {Recovery[]} rows */
  const all = (rows) =>
    table(rows, (it) => it.service, {
      Service: (it) => twoLines(anchor(link("recovery", it.service), it.service), it.targets && `tier ${it.targets.tier}`),
      Availability: (it) => twoLines(availability(it), aim(it)),
      "Without writes": (it) => twoLines(span(it.down_ms), outageCount(it)),
      "RTO and RPO": (it) => verdict(it, it.outages.flatMap((one) => one.missed).length),
      "Budget left": budget,
      "Last passed drill": (it) => lastDrill(it.drill_age_ms, it.drill_due),
    }, empty("No service is declared"));
  return [heading("Recovery", PERIOD, search), loaded(poll, (page) => paged(page, all))];
}

/** @param {Health | null} health */
function restoreWindow(health) {
  if (!health?.restorable) return empty("Unknown", "The service has no backup program, or its primary has not reported its archive.");
  const { windows } = health.restorable;
  if (!windows.length) return empty("No backup can restore the current data", "Run `regent agent backup` on the primary's host.");
  const first = windows[0][0];
  const share = (/** @type {number} */ ms) => `${(100 * ms) / Math.max(1, health.at_ms - first)}%`;
  return html`<div class="window">
    <div class="track">${windows.map(([from, to]) => html`<i style=${{ left: share(from - first), width: share(to - from) }} />`)}</div>
    <small>now</small>
    ${windows.map(([from, to]) => html`<p>${instant(from)} to ${instant(to)}</p>`)}
  </div>`;
}

/** @param {Recovery} all */
const outages = (all) =>
  table([...all.outages].reverse(), (it) => it.began_at_ms, {
    Started: ({ operation, began_at_ms, cause }) =>
      twoLines(operation ? anchor(link("operations", all.service, operation), instant(began_at_ms)) : instant(began_at_ms), cause),
    "Detected in": (it) => span(it.detect_ms || null),
    "Without writes": (it) => against(it.recover_ms, all.targets?.rto_ms),
    "Approval wait": (it) => (it.approval_ms ? span(it.approval_ms) : "–"),
    "Loss at most": (it) => against(it.lost_ms, all.targets?.rpo_ms),
    Targets: (it) => twoLines(verdict(all, it.missed.length), it.missed.join("; ")),
  }, empty("No outage has ended in this period"));

/** @param {string} service @param {Drill[]} rows */
const drillTable = (service, rows) =>
  table(rows, (it) => it.id, {
    Drill: (it) => twoLines(anchor(link("operations", service, it.id), it.name), instant(it.asked_at_ms)),
    Outcome: (it) => twoLines(it.ended_at_ms ? badge(it.outcome === "passed" ? "ok" : "warning", it.outcome) : badge("busy", it.stage), it.reason),
    RTO: (it) => against(it.measured.rto_ms, it.targets.rto_ms),
    "Approval wait": ({ measured }) => (measured.approval_ms == null ? "–" : span(measured.approval_ms)),
    RPO: (it) => against(it.measured.rpo_ms, it.targets.rpo_ms),
  }, empty("No drills yet", "`regent drill template` prints a sample plan."));

/** @param {Schedule[]} rows */
const scheduleTable = (rows) =>
  table(rows, (it) => it.id, {
    Drill: ({ drill }) => twoLines(drill.name, drill.steps.join("; ")),
    Window: ({ weekly, drill }) => twoLines(weekly, drill.every_days > 0 && `at most once in ${counted(drill.every_days, "day")}`),
    "Last run": ({ drill }) =>
      twoLines(drill.ran_at_ms ? instant(drill.ran_at_ms) : "never", drill.missed && badge("warning", `missed ${instant(drill.missed.from_ms)}`)),
    Next: ({ open, next }) => (open ? badge("busy", "due now") : next && instant(next.from_ms)),
  }, empty("No drill is scheduled", "`regent drill add` declares one."));

/** @param {Screen} props */
export function OneRecovery({ service }) {
  /** @type {Poll<{figures: Recovery, drills: Drill[], schedules: Schedule[], health: Health | null}>} */
  const poll = usePoll("recovery", { service }, CALM_MS);
  return [
    heading(service, PERIOD),
    tabs(service, "recovery"),
    loaded(poll, ({ figures: it, drills, schedules, health }) => [
      figures([
        ["Availability", availability(it), aim(it)],
        ["Time without writes", span(it.down_ms), outageCount(it)],
        ["Error budget left", budget(it)],
        ["Last passed drill", drilled(it.drill_age_ms), it.drill_due && "a drill is due", it.drill_due && "warning"],
      ]),
      card("Outages", outages(it)),
      card("Restore window", restoreWindow(health), health && html`<small>Last backup: ${backup(health)}</small>`),
      card("Declared drills", scheduleTable(schedules)),
      card("Drills", drillTable(service, drills)),
    ]),
  ];
}
