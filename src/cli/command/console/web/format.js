// Figures as text. An unknown figure is never shown as 0.

/** @import { Exposure, Health, Lag, Loss } from "./types.js" */

/** @param {number | null | undefined} ms */
export function span(ms) {
  if (ms == null) return "unknown";
  const [s, m, h, d] = [1e3, 6e4, 36e5, 864e5].map((unit) => Math.floor(ms / unit));
  if (s < 1) return ms > 0 ? `${ms}ms` : "0s";
  if (s < 10) return `${Math.ceil(ms / 100) / 10}s`;
  if (m < 1) return `${s}s`;
  if (h < 1) return `${m}m ${s % 60}s`;
  return d < 1 ? `${h}h ${m % 60}m` : `${d}d ${h % 24}h`;
}

/** @param {number | null | undefined} size */
export function bytes(size) {
  if (size == null) return "unknown";
  const power = Math.min(4, Math.floor(Math.log2(size || 1) / 10));
  return `${(size / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number | undefined} ms */
export const instant = (ms) => (ms ? `${new Date(ms).toISOString().slice(0, 19).replace("T", " ")} UTC` : "–");
/** @param {number | null | undefined} count */
export const number = (count) => count?.toLocaleString("en") ?? "unknown";
/** @param {number} count @param {string} noun */
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
/** @param {string} text */
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** A lower bound of 0 says nothing. @param {Lag} it */
export const lag = (it) => (!it?.lower_bound ? span(it?.ms) : it.ms ? `>${span(it.ms)}` : "unknown");
/** @param {number | null} ageMs */
export const drilled = (ageMs) => (ageMs == null ? "never" : `${span(ageMs)} ago`);

/** For how long the writes have had their state. Only a leader knows that.
 * @param {Health} it */
export const lasts = (it) => (it.at_ms > it.since_ms ? `${it.since_exact ? "" : ">"}${span(it.at_ms - it.since_ms)}` : "");

/** @param {Exposure} it */
export function exposure(it) {
  if (it?.kind === "nothing") return "none";
  if (it?.kind === "no-standby") return "all that is not backed up";
  return it?.lag?.lower_bound === false ? `about ${span(it.lag.ms)}` : lag(it?.lag ?? null);
}

/** An upper bound is rounded up to the last unit that is shown. @param {number | null} ms */
export function atMost(ms) {
  if (ms == null || ms < 1e4) return span(ms);
  const unit = ms < 36e5 ? 1e3 : ms < 864e5 ? 6e4 : 36e5;
  return span(Math.ceil(ms / unit) * unit);
}

/** @param {Loss} it */
export function bound(it) {
  if (it.ms === 0 && !it.bytes) return "none";
  return [it.ms != null && atMost(it.ms), it.bytes != null && `about ${bytes(it.bytes)}`].filter(Boolean).join(", ") || "no known bound";
}

/** @param {Health} it */
export function backup({ restorable, at_ms }) {
  if (!restorable) return "unknown";
  return restorable.newest_backup_ms == null ? "missing" : `${span(at_ms - restorable.newest_backup_ms)} ago`;
}

/** Who began an operation. @param {string} by */
export const starter = (by) => (by === "node/cluster" ? "Regent (automatic)" : by);

/** The address of a screen. @param {...(string | number)} parts */
export const link = (...parts) => `#/${parts.map(encodeURIComponent).join("/")}`;

/** @template T @param {T[]} all @param {(one: T) => string} key @returns {[string, T[]][]} */
export const grouped = (all, key) => [...Map.groupBy(all, key)];
