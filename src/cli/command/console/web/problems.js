// The open problems of all services, the open alerts, and the receivers of notifications.

/** @import { Alerts, Page, Problem } from "./types.js" */
import { LIVE_MS } from "./api.js";
import { capital, instant, link, number } from "./format.js";
import { anchor, badge, card, empty, failure, heading, loaded, prose, table, twoLines, useList } from "./parts.js";
import { html } from "./preact.js";

/** @param {string} severity */
const urgency = (severity) => badge(severity === "info" ? "note" : severity, capital(severity));

/** @param {(Problem & {service: string})[]} rows */
const problems = (rows) =>
  table(rows, (it) => `${it.service} ${it.code} ${it.instance} ${it.operation}`, {
    Severity: (it) => twoLines(urgency(it.severity), it.planned && "in maintenance"),
    Service: (it) => twoLines(anchor(link("fleet", it.service), it.service), it.instance),
    Problem: (it) => twoLines(prose(it.what?.text ?? ""), it.next && ["Next: ", prose(it.next.text)]),
    Code: (it) => it.code && twoLines(html`<code>${it.code}</code>`, `since ${instant(it.since_ms ?? 0)}`),
  }, empty("No problem is open", "`regent doctor` also looks for single points of failure."));

/** @param {Alerts} it */
const alerts = ({ alerts, receivers }) => [
  receivers.length > 0 && card("Open alerts", table(alerts, (it) => it.id, {
    Severity: (it) => urgency(it.severity),
    Alert: (it) => twoLines(it.title, `${it.kind}, since ${instant(it.opened_at_ms)}`),
  }, empty("No alert is open"))),
  card("Receivers", table(receivers, (it) => it.name, {
    Receiver: (it) => html`<strong>${it.name}</strong>`,
    Delivery: (it) => (it.problem ? twoLines(badge("critical", "Failing"), it.problem) : badge("ok", "No failure")),
    Pending: (it) => twoLines(number(it.pending), it.oldest_at_ms && `since ${instant(it.oldest_at_ms)}`),
    Dropped: (it) => (it.dropped ? badge("warning", number(it.dropped)) : "0"),
  }, empty("No receiver is declared", "Regent sends no notifications. Add `[[notify.receivers]]` to every coordinator's configuration file."))),
];

export function Problems() {
  const { poll, search, paged } = useList("problems", LIVE_MS, "Filter by service, code");
  return [
    heading("Problems", "Open problems of all services, most urgent first", search),
    loaded(poll, (/** @type {Page<Problem & {service: string}> & {notify?: Alerts, unread?: import("./types.js").Failure}} */ page) => [
      paged(page, problems),
      page.notify ? alerts(page.notify) : page.unread && failure(page.unread),
    ]),
  ];
}
