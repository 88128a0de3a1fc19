// One service: whether it takes writes, what a failure would lose, and the picture of its instances.

/** @import { Poll, Screen, Service } from "./types.js" */
import { LIVE_MS, usePoll } from "./api.js";
import { backup, capital, exposure, instant, link } from "./format.js";
import { icon } from "./icons.js";
import { operationTable, stageText } from "./operations.js";
import { card, figures, heading, loaded, notice, problems, prose, twoLines, writes } from "./parts.js";
import { html, useState } from "./preact.js";
import { Switchover } from "./switchover.js";
import { LEGEND, Topology } from "./topology.js";

/** @param {string} service @param {string} current */
export const tabs = (service, current) =>
  html`<nav class="tabs" aria-label="This service">
    ${Object.entries({ fleet: "Overview", recovery: "Recovery", routes: "Routes" }).map(
      ([section, label]) => html`<a href=${link(section, service)} aria-current=${section === current && "page"}>${label}</a>`,
    )}
  </nav>`;

/** The picture comes before the parts that appear in a failover, so that it stays in its place.
 * @param {Service} seen */
function body(seen) {
  const { health, role, operation, report } = seen;
  const set = role?.set?.k ? role.set : undefined;
  const lines = report.map((it) => html`<li>${twoLines(prose(it.text), instant(it.at_ms))}</li>`);
  /** @type {Record<string, string>} */
  const tones = { nothing: "ok", unknown: "unknown", "no-standby": "warning" };
  const next = health.next_failover;
  const waitsForPeople = health.problems.some((it) => it.code === "approval_waits");
  return [
    figures([
      ["Loss if the primary dies", exposure(health.primary_loss), null, tones[health.primary_loss?.kind ?? "unknown"]],
      ["Loss if its region dies", exposure(health.region_loss), null, health.region_loss?.kind === "nothing" && "ok"],
      ["Sync set", set ? `${set.k} of ${set.members.join(", ")}` : "none"],
      ["Last backup", backup(health), null, health.problems.find((it) => it.code?.startsWith("backup_"))?.severity],
    ]),
    card("Replication", html`<${Topology} seen=${seen} />`, LEGEND),
    next && notice(next.takes_writes && !next.replay_ms ? "note" : "warning", "The next failover", next.text),
    operation && !operation.over && notice(waitsForPeople ? "warning" : "busy",
      `${capital(operation.kind)} ${operation.id} ${waitsForPeople ? "waits for approval" : "is under way"}`, stageText(operation, operation.phase),
      html`<a class="button" href=${link("operations", operation.service, operation.id)}>Follow</a>`),
    health.problems.length > 0 && card("Problems and notes", problems(health)),
    card("Recent operations", operationTable(seen.operations)),
    lines.length > 0 && card("The leader's last decisions", html`<ul class="lines">${lines}</ul>`),
  ];
}

/** @param {Screen} props */
export function OneService({ service, overview }) {
  /** @type {Poll<Service>} */
  const poll = usePoll("service", { service }, LIVE_MS);
  const [isAsking, setAsking] = useState(false);
  const health = poll.data?.health;
  const button = html`<button disabled=${poll.isStale || !health?.at_ms || !health.primary} onClick=${() => setAsking(true)}>
    ${icon("operations")}Switch over
  </button>`;
  const detail = health?.problems[0]?.what?.text ?? poll.data?.description;
  return [
    heading([service, health && !poll.isStale && writes(health)], detail, overview.may_run && health && button),
    tabs(service, "fleet"),
    loaded(poll, body),
    isAsking && html`<${Switchover} health=${health} onClose=${() => setAsking(false)} />`,
  ];
}
