// The panel of `regent demo --console`: the lab's writer, and buttons that cause real faults.

/** @import { Failure, Host, Lab } from "./types.js" */
import { LIVE_MS, call, usePoll } from "./api.js";
import { capital, grouped, number } from "./format.js";
import { icon } from "./icons.js";
import { failure, loaded } from "./parts.js";
import { html, useState } from "./preact.js";

/** @param {Lab} lab */
function writer({ acked, acked_each_second: counts }) {
  const [most, stalls] = [Math.max(1, ...counts), counts.filter((it) => !it).length];
  return html`<div>
    <strong>${number(acked)}</strong> rows acknowledged
    <div class="chart" role="img" aria-label="${stalls} of the last ${counts.length} seconds had no write">
      ${counts.map((it) => html`<i class=${it ? "busy" : "critical"} style=${{ height: `${(100 * it) / most}%` }} />`)}
    </div>
    <small>A client's writes in the last minute</small>
  </div>`;
}

export function LabPanel() {
  const poll = usePoll("lab", {}, 2 * LIVE_MS);
  const [error, setError] = useState(/** @type {Failure | undefined} */ (undefined));
  /** @param {string} action @param {string} kind @param {string} target */
  const button = (action, kind, target) =>
    html`<button class=${["start", "heal"].includes(action) ? "main" : ""} aria-label="${capital(action)} ${kind} ${target}"
      onClick=${async () => setError((await call("do/fault", { action, target })).error)}>${capital(action)} ${kind}</button>`;
  /** @param {Host[]} hosts */
  const power = (hosts) => (hosts.some((it) => it.alive) ? "kill" : "start");
  /** @param {Host} it */
  const host = (it) => html`<div class="host">
    <span>${it.name} <em>${!it.alive ? "dead" : it.cut && "cut off"}</em></span>${button(power([it]), "host", it.name)}
  </div>`;
  /** @param {Lab} lab */
  const body = (lab) => [
    writer(lab),
    error && failure(error),
    grouped(lab.hosts, (it) => it.region).map(([region, all]) => html`<div class="card">
      <div><h3>Region ${region}</h3>${button(power(all), "region", region)}</div>
      ${grouped(all, (it) => it.zone).map(([zone, some]) => [
        html`<div class="area"><small>Zone ${zone}</small>${button(lab.cannot_cut ? power(some) : some[0].cut ? "heal" : "cut", "zone", zone)}</div>`,
        some.map(host),
      ])}
    </div>`),
    html`<small>Kill sends SIGKILL. ${lab.cannot_cut ? `This lab cannot create network partitions: ${lab.cannot_cut}.` : "Cut creates a real network partition."}</small>`,
  ];
  return html`<aside class="lab" aria-label="Lab"><div class="stack"><h2>${icon("lab")}Lab</h2>${loaded(poll, body)}</div></aside>`;
}
