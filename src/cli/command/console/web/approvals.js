// Approval requests. A dialog keeps the request that it was opened for, even if a newer one replaces it.

/** @import { Offer, Operation, Page, Poll, Request, Screen } from "./types.js" */
import { LIVE_MS, call, usePoll } from "./api.js";
import { ActionDialog } from "./dialog.js";
import { bound, capital, instant, link, span, starter } from "./format.js";
import { anchor, card, empty, facts, figures, heading, loaded, notice, table, twoLines, useList, writes } from "./parts.js";
import { html, useState } from "./preact.js";

/** @typedef {{operation: Request["operation"], offer: Offer}} Choice */

/** @param {Offer} it */
const verb = (it) => (it.say === "deny" ? "Deny" : it.pledge ? "Approve without proof" : "Approve");
/** @param {Operation} it */
const subject = (it) => `${capital(it.kind)} of ${it.service}${it.from ? `: ${it.from} → ${it.approval?.candidate || it.wanted}` : ""}`;

/** @param {Request} request */
function happened({ operation, health, notes, old_host, protection, old_primary, needs, proof, is_plain }) {
  const asked = operation.approval;
  const [cause, ...evidence] = (operation.why?.text || operation.reason).split("; ");
  return facts({
    Request: !health && asked.question,
    Now: health?.problems[0]?.what?.text,
    Cause: twoLines(cause, evidence.join("; ")),
    "Started by": starter(operation.by),
    [health ? "Blocked by" : "Findings"]: notes.length && html`<ul>${notes.map((it) => html`<li>${it}</li>`)}</ul>`,
    [`Old primary ${operation.from}`]: old_host,
    [`If ${operation.from} still runs`]: old_primary,
    [is_plain ? "Proofs" : "Basis of the loss bound"]: proof,
    "Protection afterwards": protection,
    Overrides: asked.overrides.join(", "),
    Needs: needs.split("; ")[0],
    "Approved by": asked.votes.length && asked.votes.map((it) => twoLines(it.by, it.reason)),
    Replaces: asked.replaces && `request ${asked.replaces.id}: ${asked.replaces.because}`,
    Expires: asked.expires_at_ms && instant(asked.expires_at_ms),
  });
}

/** @param {{service: string, id: number, identity: string, choose?: (choice: Choice) => void}} props */
function OneRequest({ service, id, identity, choose }) {
  /** @type {Poll<Request>} */
  const poll = usePoll("approval", { service, id }, LIVE_MS);
  return loaded(poll, (request) => {
    const { operation, health, offers, unanswered } = request;
    const asked = operation.approval;
    // A certificate of another role with the same name is the same person.
    const person = (/** @type {string} */ name) => name.slice(name.indexOf("/"));
    const hasApproved = !asked.answer && asked.votes.some((it) => person(it.by) === person(identity));
    const missing = asked.rules.needed - asked.votes.length;
    const own = hasApproved && html`<div class="offer" role="status">
      ${notice("note", `You have approved; ${missing === 1 ? "one more is" : `${missing} more are`} needed`, "Another approver must answer too.")}
    </div>`;
    const answers = offers.filter((it) => !hasApproved || it.say === "deny").map((offer) => html`<div class="offer" key=${offer.say}>
      <strong>${offer.effect}</strong>
      <p><b>Risk.</b> ${offer.risk}</p>
      <button class=${offer.pledge ? "danger" : offer.say === "deny" ? "" : "main"} disabled=${!choose}
        onClick=${() => choose?.({ operation, offer })}>${verb(offer)}</button>
    </div>`);
    const footer = html`<footer><span>${unanswered} ${!choose && "Only an approver or an admin can answer."}</span></footer>`;
    return [
      html`<h2 class="subject">${subject(operation)}${health && writes(health)}</h2>`,
      operation.from && figures([
        ["Loss at most", bound(asked.loss), "of acknowledged commits", asked.loss.ms !== 0 && "critical"],
        ["Likely loss", span(asked.likely_ms && Math.min(asked.likely_ms, asked.loss.ms ?? Infinity)), `if ${operation.from} stopped at its last report`],
        ["Approvals", `${asked.votes.length} of ${asked.rules.needed}`, `for request ${id}`],
      ]),
      html`<div class="halves">${card("What happened", happened(request))}${card("Your answer", [own, answers, footer])}</div>`,
    ];
  });
}

/** @param {Choice & {onClose: () => void, onDone: (text: string) => void}} props */
function Answer({ operation, offer, onClose, onDone }) {
  const { service, approval: { id, loss } } = operation;
  /** @param {string} reason */
  const act = async (reason) => {
    const { data, error } = await call("do/answer", { service, approval: id, say: offer.say, reason });
    if (data?.approval?.answer && operation.kind !== "policy") location.hash = link("operations", service, operation.id);
    else if (data) onDone(`Your answer to request ${id} is recorded`);
    return error;
  };
  const all = facts({ Request: id, Effect: offer.effect, "Loss at most": operation.from && offer.say !== "deny" && bound(loss) });
  return html`<${ActionDialog} title=${subject(operation)} verb=${verb(offer)} pledge=${offer.pledge} isReady act=${act} onClose=${onClose}>
    <div class="card">${all}</div>
    ${notice(offer.pledge ? "critical" : "warning", "Risk", offer.risk)}
  <//>`;
}

/** @param {Operation[]} rows */
const requests = (rows) =>
  table(rows, (it) => `${it.service} ${it.id}`, {
    Request: (it) => anchor(link("approvals", it.service, it.approval?.id ?? 0), subject(it)),
    "Loss at most": (it) => (it.from && it.approval ? bound(it.approval.loss) : "–"),
    Approvals: (it) => `${it.approval?.votes.length} of ${it.approval?.rules.needed}`,
  }, empty("No request waits for approval", "Failovers, restores and other changes appear here when the policy requires approval."));

/** @param {Screen} props */
export function Approvals({ service, id, overview }) {
  const { poll, search, paged } = useList("approvals", LIVE_MS, "Filter by service");
  const [choice, setChoice] = useState(/** @type {Choice | null} */ (null));
  const [done, setDone] = useState("");
  /** @param {string} name @param {number} [number] */
  const one = (name, number) => html`<${OneRequest} key=${number} service=${name} id=${number} identity=${overview.identity}
    choose=${overview.may_answer && setChoice} />`;
  /** @param {Page<Operation>} page */
  const all = (page) => (page.total === 1 ? one(page.rows[0].service, page.rows[0].approval?.id) : paged(page, requests));
  return [
    heading("Approvals", id ? anchor(link("approvals"), "All requests") : "Decisions that Regent leaves to you", !id && search),
    done && html`<div role="status">${notice("note", done)}</div>`,
    id ? one(service, id) : loaded(poll, all),
    choice && html`<${Answer} ...${choice} onDone=${setDone} onClose=${() => setChoice(null)} />`,
  ];
}
