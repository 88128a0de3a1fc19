// The fleet: each service in one row, the troubled ones first.

/** @import { Health, Page, Pair, Screen } from "./types.js" */
import { LIVE_MS } from "./api.js";
import { backup, counted, drilled, exposure, link, number } from "./format.js";
import { RecentOperations } from "./operations.js";
import { anchor, badge, card, empty, figures, heading, loaded, table, twoLines, useList, writes } from "./parts.js";
import { html } from "./preact.js";

/** A larger fleet fills the screen, and its operations are costly to list. */
const SMALL_FLEET = 10;

/** A primary that is not known to run is only the last one. @param {Health} it */
export function primary(it) {
  const one = it.instances.find(({ name }) => name === it.primary);
  return one ? twoLines(one.name, one.state === "running" ? `${one.locality.region}/${one.locality.zone}` : "last known") : "none";
}

/** @param {Health} it */
function standbys(it) {
  if (!it.at_ms) return "unknown";
  const all = it.instances.filter(({ name }) => name !== it.primary);
  const pips = all.map((one) => html`<i class=${one.replicates ? "ok" : ""} />`);
  return html`<span class="pips">${pips}${all.filter((one) => one.replicates).length} of ${all.length}</span>`;
}

/** @param {number | null} ageMs @param {boolean} isDue */
export const lastDrill = (ageMs, isDue) => (isDue ? badge("warning", `${drilled(ageMs)}, due`) : drilled(ageMs));

/** @param {Health[]} rows */
const services = (rows) =>
  table(rows, (it) => it.service, {
    Service: (it) => twoLines(anchor(link("fleet", it.service), it.service), it.problems[0]?.what?.text),
    Writes: writes,
    Primary: primary,
    Replicating: standbys,
    "Loss if primary dies": (it) => exposure(it.primary_loss),
    "Last backup": backup,
    "Last passed drill": (it) => (it.drill ? lastDrill(it.drill.age_ms, it.drill.due) : "unknown"),
  }, empty("No service is declared", "`regent services template` prints a sample declaration."));

/** @param {Pair[]} rows */
export const pairs = (rows) =>
  rows.length > 0 &&
  card("Pairs of sites", table(rows, (it) => it.name, {
    Pair: (it) => twoLines(html`<strong>${it.name}</strong>`, it.differs),
    "Sites, as last recorded": (it) =>
      it.sites.map(({ name, state, why, problem }) => twoLines(anchor(link("fleet", name), name), [state, why, problem].filter(Boolean).join(": "))),
    Partitions: (it) =>
      it.partitions.map(({ name, owner, open }) =>
        twoLines(anchor(link("routes", `${it.name}/${name}`), name), `owner: ${owner || "unknown"}${open ? "" : ", closed"}`)),
  }));

/** @param {Screen} props */
export function Fleet({ overview: { totals, unknown } }) {
  const { poll, search, paged } = useList("fleet", LIVE_MS, "Filter by name, state, zone");
  /** @param {number} count */
  const judged = (count) => number(unknown ? null : count);
  return [
    heading("Fleet", totals && `${counted(totals.services, "service")}, those with problems first`, search),
    loaded(poll, (/** @type {Page<Health> & {pairs: Pair[]}} */ page) => [
      totals && figures([
        ["Taking writes", judged(totals.ok), "confirmed by test commits", totals.ok && "ok"],
        ["Down", judged(totals.down), "no write is confirmed", totals.down && "critical"],
        ["Unknown", number(totals.unknown), "writes may or may not work", totals.unknown && "unknown"],
        ["With problems", judged(totals.warnings), "still taking writes", totals.warnings && "warning"],
      ]),
      html`<div class="fleet">${paged(page, services)}</div>`,
      pairs(page.pairs),
    ]),
    totals && totals.services <= SMALL_FLEET && html`<${RecentOperations} />`,
  ];
}
