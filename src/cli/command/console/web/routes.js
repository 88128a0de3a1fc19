// Where clients are sent, and the epoch that each router has applied.

/** @import { Health, Routes, Screen } from "./types.js" */
import { CALM_MS, LIVE_MS, usePoll } from "./api.js";
import { pairs, primary } from "./fleet.js";
import { link } from "./format.js";
import { anchor, badge, card, empty, figures, heading, loaded, notice, table, twoLines, useList, writes } from "./parts.js";
import { html } from "./preact.js";
import { tabs } from "./service.js";

export function AllRoutes() {
  const { poll, search, paged } = useList("fleet", CALM_MS, "Filter by name");
  /** @param {Health[]} rows */
  const all = (rows) =>
    table(rows, (it) => it.service, {
      Service: (it) => anchor(link("routes", it.service), it.service),
      Writes: writes,
      Primary: primary,
    }, empty("No service is declared"));
  return [
    heading("Routes", "Choose a service to see its routes and routers", search),
    loaded(poll, (page) => [paged(page, all), pairs(page.pairs)]),
  ];
}

/** @param {Routes} seen */
function body({ routes, routers, silent_nodes }) {
  const reads = routes.reads.flatMap((tier, at) => tier.endpoints.map((it) => ({ ...it, choice: at + 1 })));
  const current = routers.filter((it) => it.current).length;
  return [
    !routes.write && notice("warning", routes.holds ? "Routers keep using the last known primary" : "The write route is closed", routes.closed),
    figures([
      ["Writes go to", routes.write?.instance ?? (routes.holds ? "unknown" : "no instance"), routes.write?.address],
      ["Epoch", routes.epoch?.text ?? "none", "increases with every new primary"],
      ["Routers at this epoch", `${current} of ${routers.length}`, "", current < routers.length && "warning"],
    ]),
    silent_nodes.length > 0 && notice("unknown", "The list of routers may be incomplete", `Coordinators that are not responding: ${silent_nodes.join(", ")}`),
    card("Routers", table(routers, (it) => routers.indexOf(it), {
      Router: (it) => twoLines(html`<strong>${it.name || it.principal}</strong>`, it.name && it.principal),
      Epoch: (it) => badge(it.current ? "ok" : "critical", it.epoch?.text ?? "none"),
      State: (it) => it.state,
      "Connected to": (it) => `coordinator ${it.node} over ${it.protocol}`,
    }, empty("No router follows these routes", "A load balancer that only uses the health checks of agents is not listed."))),
    card("Read routes", table(reads, (it) => it.instance, {
      Instance: (it) => html`<strong>${it.instance}</strong>`,
      Address: (it) => html`<code>${it.address}</code>`,
      Zone: (it) => `${it.locality.region}/${it.locality.zone}`,
      Priority: (it) => it.choice,
      Weight: (it) => it.weight,
    }, empty("No read route is known")), routes.reads_unknown && html`<small>This coordinator does not have the standbys' status yet</small>`),
  ];
}

/** @param {Screen} props */
export function OneRoutes({ service }) {
  const poll = usePoll("routes", { service }, LIVE_MS);
  const isPartition = service.includes("/");
  return [heading(service, "Where clients are sent"), !isPartition && tabs(service, "routes"), loaded(poll, body)];
}
