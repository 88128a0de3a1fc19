// The page of `regent report`, in a frame in which no script can run.

/** @import { Poll, Screen } from "./types.js" */
import { usePoll } from "./api.js";
import { link } from "./format.js";
import { anchor, heading, loaded } from "./parts.js";
import { html } from "./preact.js";

/** A report reads the audit chain, and seldom changes. */
const PAUSE_MS = 15_000;
const FORMATS = { md: "Markdown", html: "HTML", json: "JSON" };
/** The content policy forbids the report's inline style, so the frame loads the same text as a file. */
const HEAD = '<!doctype html><html lang="en"><head><title>Report</title><link rel="stylesheet" href="report.css">';

/** @param {string} name @param {string} text */
function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), PAUSE_MS);
}

/** @param {{target: HTMLIFrameElement}} event */
function fit({ target }) {
  const page = target.contentDocument?.documentElement;
  if (page) target.style.height = `${page.offsetHeight + 4}px`;
}

/** @param {Screen} props */
export function Report({ service, id }) {
  /** @type {Poll<Record<string, string>>} */
  const poll = usePoll("report", { service, id }, PAUSE_MS);
  const files = poll.data;
  const buttons = files && Object.entries(FORMATS).map(([ending, label]) =>
    html`<button onClick=${() => download(`report-${id}.${ending}`, files[ending])}>Save ${label}</button>`);
  return [
    heading("Report", anchor(link("operations", service, id), `Operation ${id || ""}`), buttons),
    loaded(poll, (it) => html`<iframe class="card" title="Report" sandbox="allow-same-origin" onLoad=${fit}
      srcdoc=${HEAD + it.html.split("</style>")[1]} />`),
  ];
}
