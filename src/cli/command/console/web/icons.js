// Line icons on a grid of 20. Each stands beside a word, so screen readers skip it.

import { html } from "./preact.js";

const RING = "M10 3a7 7 0 1 0 0 14a7 7 0 0 0 0-14";
/** @type {Record<string, string>} */
const PATHS = {
  fleet: "M4 5c0-3 12-3 12 0s-12 3-12 0v10c0 3 12 3 12 0V5M4 10c0 3 12 3 12 0",
  problems: "M5 17V3M5 4h10l-2.5 3.5L15 11H5",
  approvals: "M10 2.5l6 2.5v5c0 4-3 6-6 7.5c-3-1.5-6-3.5-6-7.5V5zM7.5 10l2 2l3-4",
  operations: "M3 7h13l-3-3M17 13H4l3 3",
  recovery: "M3.5 8A7 7 0 1 1 4 13M3 4v4h4M10.5 7v3.5l2 1.5",
  routes: "M2 10h5l4-5h6l-2-2M7 10l4 5h6l-2 2",
  coordinators: "M8 3h4v4H8zM3 13h4v4H3zM13 13h4v4h-4zM9 7l-4 6M11 7l4 6M7 15h6",
  audit: "M5 3h7l3 3v11H5zM8 10h4M8 13h4",
  lab: "M7 3h6M8 3v5l-4 9h12l-4-9V3M6 13h8",
  primary: "M3 6l4 3l3-5l3 5l4-3l-1.5 9h-11z",
  search: "M9 4a5 5 0 1 0 0 10a5 5 0 0 0 0-10M13 13l4 4",
  theme: `${RING}v14M10 7h5M10 10h6M10 13h5`,
  ok: `${RING}M7 10l2.2 2.2L13 8`,
  warning: "M10 3l8 13.5H2zM10 8v4M10 14v.1",
  critical: `${RING}M7.5 7.5l5 5M12.5 7.5l-5 5`,
  unknown: `${RING}M8 8c0-2 4-2 4 0c0 1.5-2 1.5-2 3M10 13.5v.1`,
  busy: `${RING}M10 6.5V10l2.5 1.5`,
  note: `${RING}M10 9.5v4M10 6.5v.1`,
};

/** @param {string} name */
export const icon = (name) => html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${PATHS[name] ?? PATHS.unknown} /></svg>`;
