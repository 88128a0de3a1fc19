// The own view of each coordinator. It needs no leader.

/** @import { Member, Screen } from "./types.js" */
import { number, span } from "./format.js";
import { icon } from "./icons.js";
import { badge, card, failure, heading, prose, table, twoLines } from "./parts.js";
import { html } from "./preact.js";

/** @param {Member} it */
const state = (it) => (it.own ? badge("ok", it.leader ? "Leader" : it.voter ? "Voter" : "Learner") : badge("critical", "No answer"));

/** @param {Screen} props */
export function Coordinators({ overview: { coordinators, unknown } }) {
  if (!coordinators) return [heading("Coordinators", ""), unknown && failure(unknown)];
  const warnings = coordinators.warnings.map((it) => html`<li class="warning">${icon("warning")}<p>${prose(it)}</p></li>`);
  const members = table(coordinators.members, (it) => it.id, {
    Coordinator: (it) => twoLines(html`<strong>Coordinator ${it.id}</strong>`, it.address),
    State: state,
    Zone: (it) => `${it.locality.region}/${it.locality.zone}`,
    "Sees as leader": ({ own }) => (own ? twoLines(own.leader ? `coordinator ${own.leader}` : "none", `term ${own.term}`) : "unknown"),
    "Applied log index": ({ own }) => number(own?.node.applied),
    "Certificate expires in": ({ own }) => span(own?.node.certificate_expires_in_ms),
    Version: ({ own }) => (own ? twoLines(own.node.version, `up ${span(own.node.uptime_ms)}`) : "unknown"),
  });
  return [
    heading("Coordinators", coordinators.outlook.replace(/^Coordinators: /, "")),
    html`<div class="card">${members}</div>`,
    warnings.length > 0 && card("Warnings", html`<ul class="lines">${warnings}</ul>`),
  ];
}
