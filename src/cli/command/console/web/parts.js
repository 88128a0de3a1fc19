// The parts that screens are made of. A tone is a severity, `busy` or `note`; it always comes with a word.

/** @import { Failure, Health, Page, Poll } from "./types.js" */
import { usePoll } from "./api.js";
import { capital, instant, lasts, number } from "./format.js";
import { icon } from "./icons.js";
import { html, useState } from "./preact.js";

/** @param {string} tone @param {unknown} text */
export const badge = (tone, text) => html`<span class="badge ${tone}">${icon(tone)}${text}</span>`;
/** @param {unknown} main @param {unknown} detail */
export const twoLines = (main, detail) => html`<div>${main}${detail && html`<small>${detail}</small>`}</div>`;
/** @param {string} href @param {unknown} text */
export const anchor = (href, text) => html`<a href=${href}>${text}</a>`;
/** Sets the commands in a sentence apart. A single backtick, as in a person's reason, stays text. @param {string} text */
export const prose = (text) => text.split(/`([^`]*)`/).map((it, at) => (at % 2 || it.startsWith("regent ") ? html`<code>${it}</code>` : it));
/** @param {string} title @param {string} [text] */
export const empty = (title, text = "") => html`<div class="empty"><strong>${title}</strong><p>${prose(text)}</p></div>`;

/** @param {unknown} title @param {unknown} detail @param {unknown} [actions] */
export const heading = (title, detail, actions) =>
  html`<div class="heading"><div><h1>${title}</h1><p>${detail}</p></div><div class="actions">${actions}</div></div>`;

/** @param {string} title @param {unknown} body @param {unknown} [aside] */
export const card = (title, body, aside) => html`<section class="card"><header><h2>${title}</h2>${aside}</header>${body}</section>`;

/** @param {[label: string, value: unknown, detail?: unknown, tone?: unknown][]} all */
export const figures = (all) =>
  html`<dl class="figures">
    ${all.map(([label, value, detail, tone]) => html`<div class=${tone || ""}><dt>${label}</dt><dd>${twoLines(value, detail)}</dd></div>`)}
  </dl>`;

/** Facts without a value are left out. @param {Record<string, unknown>} all */
export const facts = (all) =>
  html`<dl class="facts">${Object.entries(all).map(([label, it]) => (it ? html`<dt>${label}</dt><dd>${it}</dd>` : null))}</dl>`;

/** @param {string} tone @param {unknown} title @param {unknown} [detail] @param {unknown} [action] */
export const notice = (tone, title, detail, action) =>
  html`<div class="notice ${tone}">${icon(tone)}<div><strong>${title}</strong><p>${detail}</p></div>${action}</div>`;

/** @param {Failure} error */
export const failure = ({ what, causes, hint }) =>
  html`<div role="alert">${notice("critical", capital(what), prose([...causes, capital(hint ?? "")].filter(Boolean).join(". ")))}</div>`;

/** @param {Health} it */
export function writes(it) {
  if (it.writes === "ok") return badge(it.severity, it.severity === "ok" ? "Takes writes" : `Takes writes, ${it.severity}`);
  if (it.writes === "follows") return badge(it.severity, "Follows a source");
  return it.writes === "down" ? badge("critical", `Down ${lasts(it)}`) : badge("unknown", `Unknown ${lasts(it)}`);
}

/** @param {Health} it */
export const problems = (it) =>
  html`<ul class="lines">
    ${it.problems.map(({ severity, what, next }) => {
      const tone = severity === "ok" ? "note" : severity;
      return html`<li class=${tone}>${icon(tone)}${twoLines(prose(what?.text ?? ""), next && ["Next: ", prose(next.text)])}</li>`;
    })}
  </ul>`;

/** The key keeps the focus on its row when the order changes.
 * @template T @param {T[]} rows @param {(row: T) => unknown} key
 * @param {Record<string, (row: T) => unknown>} columns @param {unknown} [otherwise] */
export function table(rows, key, columns, otherwise) {
  if (!rows.length) return otherwise;
  const all = Object.entries(columns);
  return html`<table>
    <thead><tr>${all.map(([label]) => html`<th scope="col">${label}</th>`)}</tr></thead>
    <tbody>
      ${rows.map((row) => html`<tr key=${key(row)}>${all.map(([label, cell]) => html`<td data-label=${label}>${cell(row)}</td>`)}</tr>`)}
    </tbody>
  </table>`;
}

/** Stale data stays readable, without its colours and its buttons.
 * @template T @param {Poll<T>} poll @param {(data: T) => unknown} show */
export function loaded({ data, error, isStale, at }, show) {
  if (!data) return error ? failure(error) : html`<p class="empty loading">Loading…</p>`;
  const why = error ? [capital(error.what), ...error.causes].join(": ") : "The console process is slow to respond.";
  return html`${isStale && html`<div class="late" role="alert">${notice("unknown", `Not live: the data shown is from ${instant(at)}`, why)}</div>`}
    <fieldset class="stack ${isStale ? "stale" : ""}" role="none" disabled=${isStale}>${show(data)}</fieldset>`;
}

/** A list that the console process filters and cuts into pages.
 * @param {string} screen @param {number} pauseMs @param {string} label */
export function useList(screen, pauseMs, label) {
  const [query, showQuery] = useState(/** @type {{filter: string, page: number}} */ (history.state ?? { filter: "", page: 0 }));
  /** The browser's history keeps it for Back and for a reload. @param {typeof query} next */
  const setQuery = (next) => {
    showQuery(next);
    history.replaceState(next, "");
  };
  const poll = usePoll(screen, query, pauseMs);
  /** @param {{target: HTMLInputElement}} event */
  const onInput = (event) => setQuery({ filter: event.target.value, page: 0 });
  const search = html`<label class="search">
    ${icon("search")}<input type="search" aria-label=${label} placeholder=${label} value=${query.filter} onInput=${onInput} /><kbd>/</kbd>
  </label>`;
  /** @param {Page<unknown>} it */
  const pager = ({ total, page, size, rows }) =>
    total > size &&
    html`<footer>
      <span>${number(page * size + 1)}–${number(page * size + rows.length)} of ${number(total)}</span>
      <button disabled=${!page} onClick=${() => setQuery({ ...query, page: page - 1 })}>Previous</button>
      <button disabled=${(page + 1) * size >= total} onClick=${() => setQuery({ ...query, page: page + 1 })}>Next</button>
    </footer>`;
  /** @template T @param {Page<T>} page @param {(rows: T[]) => unknown} show */
  const paged = (page, show) =>
    html`<div class="card">${query.filter && !page.total ? empty("Nothing matches this filter") : show(page.rows)}${pager(page)}</div>`;
  return { poll, search, paged };
}
