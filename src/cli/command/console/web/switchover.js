// A switchover with its preview. The plan is sent back as it was shown, and never refreshes by itself.

/** @import { Health, Poll, Preview } from "./types.js" */
import { call } from "./api.js";
import { ActionDialog } from "./dialog.js";
import { bound, capital, link } from "./format.js";
import { facts, loaded, notice } from "./parts.js";
import { html, useLayoutEffect, useState } from "./preact.js";

/** @param {Preview} preview */
function foreseen({ plan, forecast, note }) {
  if (plan.missed) return notice("critical", "This switchover would miss its goal", plan.missed);
  const all = facts({
    Primary: html`<strong>${plan.from} → ${plan.to}</strong>`,
    Forecast: forecast.summary,
    "Loss at most": bound(forecast.loss),
    Writes: plan.takes_writes ? "pause, and continue on the new primary" : "stop",
  });
  return html`<div class="card">${all}</div>
    <details><summary>Steps of the simulation</summary><ol>${forecast.plan.map((it) => html`<li>${it.text}</li>`)}</ol></details>
    <small>${capital(note)}.</small>`;
}

/** @param {{health: Health, onClose: () => void}} props */
export function Switchover({ health: { service, instances, primary }, onClose }) {
  const [wish, setWish] = useState({ service, to: "" });
  const [preview, setPreview] = useState(/** @type {Poll<Preview>} */ ({}));
  useLayoutEffect(() => {
    let isWanted = true;
    setPreview({});
    call("do/preview", wish).then((it) => isWanted && setPreview(it));
    return () => void (isWanted = false);
  }, [wish]);
  /** @param {string} reason */
  const act = async (reason) => {
    const { data, error } = await call("do/switchover", { plan: preview.data?.plan, reason });
    if (data) location.hash = link("operations", service, data.operation);
    return error;
  };
  /** @param {{target: HTMLSelectElement}} event */
  const choose = (event) => setWish({ service, to: event.target.value });
  return html`<${ActionDialog} title="Switch over ${service}" verb="Start switchover" act=${act} onClose=${onClose}
    isReady=${preview.data?.plan.missed === ""}>
    <div class="actions">
      <label class="field">
        New primary
        <select onChange=${choose}>
          <option value="">The best candidate</option>
          ${instances.map(({ name, locality }) =>
            html`<option value=${name} disabled=${name === primary}>${name} (${locality.region}/${locality.zone})</option>`)}
        </select>
      </label>
      <button type="button" onClick=${() => setWish({ ...wish })}>Preview again</button>
    </div>
    ${loaded(preview, foreseen)}
  <//>`;
}
