// Operations of all kinds, and the timeline of one.

/** @import { Operation, Reason, Screen } from "./types.js" */
import { CALM_MS, LIVE_MS, usePoll } from "./api.js";
import { atMost, bound, capital, counted, instant, link, span, starter } from "./format.js";
import { icon } from "./icons.js";
import { anchor, badge, card, empty, facts, figures, heading, loaded, notice, table, twoLines, useList } from "./parts.js";
import { html } from "./preact.js";

/** The stages of a role change. @type {Record<string, string>} */
const STAGES = {
  "switchover prepare": "The primary still serves, and runs a checkpoint.",
  "failover prepare": "Nothing is fenced yet. Regent first checks the policy, and asks for approval where that is needed.",
  drain: "Routers stop sending new sessions to the old primary.",
  fence: "Regent fences the old primary, and checks that the new one has the required data.",
  approval: "Regent waits for approvers, or for the missing proofs.",
  promote: "Regent has chosen the new primary, and promotes it.",
  repair: "The write route is open. Standbys attach to the new primary.",
};
/** What the code of a proof means. @type {Record<string, string>} */
const PROOFS = {
  out_stopped: "Its agent has confirmed that PostgreSQL has stopped.",
  out_resigned: "It has shut down cleanly, and has given up its role.",
  out_lapsed: "Its lease has expired, and its fencer kills PostgreSQL before the lease expires.",
  out_quorum_revoked: "The standbys that must acknowledge its commits have detached from it.",
  out_approved: "Not proven: approvers have waived this proof.",
  complete_approved: "Not proven: approvers have accepted the loss.",
  complete_within_bound: "Commits may be lost, within the policy's loss bound.",
  complete_holds_resignation: "It has the old primary's WAL up to the shutdown.",
};
const WAIVED = ["out_approved", "complete_approved", "complete_within_bound"];

/** @param {Operation} it */
const isRoleChange = (it) => ["failover", "switchover"].includes(it.kind);
/** @param {Operation} it @param {string} phase */
export const stageText = (it, phase) => (isRoleChange(it) && (STAGES[phase] ?? STAGES[`${it.kind} ${phase}`])) || "";
/** @param {string} phase */
const stageName = (phase) => ({ "given-up": "Aborted", missed: "Missed its goal" })[phase] ?? capital(phase);
/** @param {Operation} it */
const tone = (it) => (!it.over ? "busy" : it.phase === "done" && !it.missed ? "ok" : "warning");
/** @param {Operation} it */
const state = (it) => badge(tone(it), stageName(it.phase));
/** @param {Operation} it */
const move = (it) => (it.to || (it.from && !it.over) ? `${it.from || "none"} → ${it.to || "…"}` : "–");

/** @param {Operation[]} rows */
export const operationTable = (rows) =>
  table(rows, (it) => `${it.service} ${it.id}`, {
    Operation: (it) => twoLines(anchor(link("operations", it.service, it.id), `${capital(it.kind)} ${it.id}`), it.service),
    Stage: state,
    Primary: move,
    "Without writes": (it) => (it.outage_ms == null ? "–" : atMost(it.outage_ms)),
    Started: (it) => twoLines(instant(it.history[0]?.at_ms), `by ${starter(it.by)}`),
  }, empty("No operations yet", "Failovers, switchovers, drills and restores appear here."));

/** The fleet shows the first few. */
export function RecentOperations() {
  const poll = usePoll("operations", {}, CALM_MS);
  return loaded(poll, (page) => card("Recent operations", operationTable(page.rows.slice(0, 5)), anchor(link("operations"), "See all")));
}

export function Operations() {
  const { poll, search, paged } = useList("operations", CALM_MS, "Filter by service or kind");
  return [heading("Operations", "Running operations first, then the most recent", search), loaded(poll, (page) => paged(page, operationTable))];
}

/** @param {Operation} it */
function timeline(it) {
  const stages = it.history.map(({ phase, at_ms }, at) => {
    const next = it.history[at + 1];
    const mark = next ? "past" : tone(it);
    return html`<li class=${mark}>
      ${next ? html`<i />` : icon(mark)}
      <div><strong>${stageName(phase)}</strong><p>${stageText(it, phase)}</p><small>${instant(at_ms)}</small></div>
      <span>${at_ms && next?.at_ms ? span(next.at_ms - at_ms) : !next && !it.over && "now"}</span>
    </li>`;
  });
  return html`<ol class="timeline">${stages}</ol>`;
}

/** A node of an older release sends a text without a code.
 * @param {string} question @param {Reason | null} reason @param {string} text */
function proof(question, reason, text) {
  const code = reason?.code ?? "";
  const mark = !text ? "unknown" : !code ? "note" : WAIVED.includes(code) ? "warning" : "ok";
  const answer = PROOFS[code] ?? `${capital(reason?.text || text || "no proof is recorded")}.`;
  return html`<li class=${mark}>${icon(mark)}<div><strong>${question}</strong><p>${answer}</p></div></li>`;
}

/** @param {Operation} it */
function body(it) {
  const [answer, isAsking] = [it.approval?.answer, !it.over && !it.to && it.approval && !it.approval.answer];
  const proofs = html`<ul class="lines">
    ${proof("Is the old primary unable to acknowledge writes?", it.out_proof, it.out)}
    ${proof("Does the new primary have every acknowledged write?", it.complete_proof, it.complete)}
  </ul>`;
  const discarded = it.measured_losses.map(({ instance, count, partial, kept_in }) =>
    twoLines(`${partial ? "at least " : ""}${counted(count, "transaction")} on ${instance}`, count > 0 && `WAL kept in ${kept_in}`));
  const record = facts({
    "Started by": starter(it.by),
    Reason: it.why?.text || it.reason,
    Goal: it.goal?.text,
    Result: it.end?.text,
    Approval: answer && twoLines(`${answer.granted ? "granted" : "denied"} by ${answer.by}`, answer.reason),
    Discarded: discarded.length && discarded,
  });
  return [
    it.missed && notice("warning", "The operation has missed its goal", it.missed),
    isAsking && notice("warning", "Waiting for approval", "",
      html`<a class="button" href=${link("approvals", it.service, it.approval?.id ?? 0)}>Open the request</a>`),
    isRoleChange(it) && figures([
      ["Primary", move(it)],
      ["Time without writes", atMost(it.outage_ms)],
      ["Loss at most", it.to ? bound(it.loss) : "–"],
      ["New epoch", (it.to && it.epoch?.text) || "–"],
    ]),
    html`<div class="halves">
      ${card("Timeline", timeline(it))}
      <div class="stack">${isRoleChange(it) && card("Safety proofs", proofs)}${card("Record", record)}</div>
    </div>`,
  ];
}

/** @param {Screen} props */
export function OneOperation({ service, id }) {
  const poll = usePoll("operation", { service, id }, LIVE_MS);
  /** @type {Operation | undefined} */
  const it = poll.data;
  const title = it ? [`${capital(it.kind)} ${it.id}`, !poll.isStale && state(it)] : `Operation ${id || ""}`;
  const report = it && html`<a class="button" href=${link("operations", service, it.id, "report")}>${icon("audit")}Report</a>`;
  return [heading(title, it && isRoleChange(it) ? anchor(link("fleet", service), service) : service, report), loaded(poll, body)];
}
