// The audit chain, from the newest record backwards.

/** @import { AuditRecord, Screen } from "./types.js" */
import { CALM_MS, usePoll } from "./api.js";
import { instant, link } from "./format.js";
import { empty, heading, loaded, prose, table, twoLines } from "./parts.js";
import { html } from "./preact.js";

/** @param {Screen} props */
export function Audit({ id }) {
  const poll = usePoll("audit", { id }, CALM_MS);
  /** @param {AuditRecord[]} rows */
  const body = (rows) => {
    const older = Math.min(rows.at(-1)?.number ?? 1, id || Infinity) - 1;
    return html`<div class="card audit">
      ${table(rows, (it) => it.number, {
        Action: (it) => twoLines(html`<strong>${it.what}</strong>`, it.resource),
        Time: (it) => twoLines(instant(it.at_ms), `record ${it.number}`),
        By: (it) => it.who,
        "Outcome and reason": (it) => twoLines(it.outcome_reason?.text ?? it.outcome, it.why_reason?.text ?? it.why),
      }, empty("No records"))}
      <footer>
        <span>${prose("`regent audit verify` checks the audit log's hash chain. This screen does not check it.")}</span>
        ${id > 0 && html`<a class="button" href=${link("audit")}>Newest</a>`}
        ${older > 0 && html`<a class="button" href=${link("audit", "", older)}>Older</a>`}
      </footer>
    </div>`;
  };
  return [heading("Audit", "Every change and every refused attempt, newest first"), loaded(poll, body)];
}
