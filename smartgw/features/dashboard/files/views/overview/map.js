// The live map of clusters, gateways and hosts. Narrow screens get the same facts as a list.
import { count, humanize, plural, rate } from "../../core/format.js";
import { href } from "../../core/router.js";
import { badge, card, html, loadStyles, nothing, svg } from "../../ui/index.js";
import { hostState } from "../hosts/columns.js";
import { healthyOfTotal } from "../shared/common.js";
import { gatewayState, openGateway } from "./gateway.js";
import { CLIENTS, GATEWAY_X, gatewaysOf, HOST_X, LANE, layOut, NODE, WIDTH } from "./map-layout.js";

/** @import { Cluster, Flow, Gateway, Host, Summary } from "../shared/types.js" */
/** @import { Lane } from "./map-layout.js" */
/** @typedef {{x: number, y: number}} Point */

loadStyles(new URL("./map.css", import.meta.url));

const MAX_NAME_LENGTH = 22;
const MAX_DRAWN_FLOWS = 6;
const MAX_FLOW_GAP = 32;
/** Flows and traffic are measured separately, so they agree only roughly. */
const ALL_FORWARDED_SHARE = 0.9;

/** @param {string} name */
function shorten(name) {
  if (name.length <= MAX_NAME_LENGTH) return name;
  // Generated IDs differ at the end.
  return `${name.slice(0, MAX_NAME_LENGTH - 8)}…${name.slice(-7)}`;
}

/**
 * A line that is dashed without traffic, and otherwise grows with the logarithm of the rate.
 * @param {string} shape
 * @param {number} perSecond
 */
function line(shape, perSecond) {
  const width = Math.min(5, 1.25 + Math.log10(1 + perSecond));
  return svg`<path class="map-line ${perSecond ? "active" : ""}" d=${shape} stroke-width=${width} />`;
}

/**
 * @param {Point} from
 * @param {Point} to
 */
function curve(from, to) {
  const bend = (from.x + to.x) / 2;
  return `M${from.x},${from.y} C${bend},${from.y} ${bend},${to.y} ${to.x},${to.y}`;
}

/**
 * A line that ends at the left edge of a node, labeled with its rate.
 * @param {Point} from
 * @param {Point} to
 * @param {number} perSecond
 */
function incoming(from, to, perSecond) {
  const label = svg`<text class="map-rate" x=${to.x - 8} y=${to.y - 7} text-anchor="end">${rate(perSecond)}</text>`;
  const shape = `${curve(from, { x: to.x - 70, y: to.y })} H${to.x}`;
  return svg`${line(shape, perSecond)}${perSecond ? label : nothing}`;
}

/**
 * @param {Point} position The middle of the left edge.
 * @param {{name: string, status: string, tone: string}} content
 */
function node({ x, y }, { name, status, tone }) {
  return svg`<g class="map-node tone-${tone}" transform="translate(${x},${y - NODE.height / 2})">
    <title>${name}</title>
    <rect width=${NODE.width} height=${NODE.height} rx="8" />
    <circle cx="16" cy=${NODE.height / 2} r="4" />
    <text class="map-name" x="30" y="20">${shorten(name)}</text>
    <text class="map-status" x="30" y="36">${status}</text>
  </g>`;
}

/** @param {Gateway} gateway */
function gatewayId({ name }) {
  return name.slice(name.indexOf("/") + 1);
}

/**
 * @param {Gateway} gateway
 * @param {Point} position
 */
function gatewayNode(gateway, position) {
  const { label, tone } = gatewayState(gateway);
  const kind = gateway.remote ? "Remote" : "Gateway";
  const traffic =
    gateway.state === "ready" && gateway.stats ? ` · ${rate(gateway.stats.rate)}` : "";
  const status = `${kind} · ${label}${traffic}`;
  /** @param {KeyboardEvent} event */
  const onKey = (event) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    openGateway(gateway);
  };
  return svg`<g role="button" tabindex="0" @click=${() => openGateway(gateway)} @keydown=${onKey}>
    ${node(position, { name: gatewayId(gateway), status, tone })}
  </g>`;
}

/**
 * @param {Host} host
 * @param {Point} position
 */
function hostNode(host, position) {
  const { host_id, cluster } = host;
  const { tone, label } = hostState(host);
  const content = { name: host_id, status: `Host · ${label}`, tone };
  return svg`<a href=${href("hosts", host_id, { cluster })}>${node(position, content)}</a>`;
}

/**
 * @param {Summary} summary
 * @param {Cluster} cluster
 */
function clusterFacts(summary, cluster) {
  const gateways = gatewaysOf(summary, cluster);
  const ready = gateways.filter((gateway) => gateway.state === "ready").length;
  const facts = [`${ready} of ${plural(gateways.length, "gateway")} ready`];
  const { total, unknown } = cluster.hosts;
  if (unknown) facts.push(`${plural(unknown, "host")} in an unknown state`);
  else if (total) facts.push(`${healthyOfTotal(cluster.hosts)} hosts healthy`);
  if (cluster.state !== "active") facts.unshift(humanize(cluster.state));
  return facts.join(" · ");
}

/** @param {{rate: number}[]} items */
function totalRate(items) {
  return items.reduce((sum, item) => sum + item.rate, 0);
}

/** @param {Lane} lane */
function laneNotes({ cluster, gateways, hosts, middle }) {
  const notes = [];
  if (!gateways.nodes.length) {
    notes.push(
      svg`<text class="map-note" x=${GATEWAY_X} y=${middle + 4}>No gateway is reporting</text>`,
    );
  } else if (gateways.hidden) {
    notes.push(svg`<text class="map-note" x=${GATEWAY_X} y=${gateways.endY}>
      and ${plural(gateways.hidden, "more gateway")}</text>`);
  }
  const y = hosts.nodes.length ? hosts.endY : middle + 4;
  if (!cluster.hosts.total) {
    // Only a cluster's own gateways know its hosts.
    const text = gateways.nodes.some(({ item }) => item.stats) ? "No hosts" : "No data about hosts";
    notes.push(svg`<text class="map-note" x=${HOST_X} y=${y}>${text}</text>`);
  } else if (hosts.hidden) {
    notes.push(svg`<a href=${href("hosts", { cluster: cluster.id })}>
      <text class="map-note" x=${HOST_X} y=${y}>View all ${count(cluster.hosts.total)} hosts</text></a>`);
  }
  return notes;
}

/**
 * Backgrounds are drawn first, because the lines from the clients cross other lanes.
 * @param {Lane} lane
 */
function laneBackground({ top, height }) {
  return svg`<rect class="map-lane" x=${LANE.x} y=${top} width=${LANE.width} height=${height} rx="12" />`;
}

/**
 * @param {Summary} summary
 * @param {Lane} lane
 * @param {Point} clients
 */
function drawLane(summary, lane, clients) {
  const { cluster, top, middle, gateways, hosts } = lane;
  const junction = { x: GATEWAY_X + NODE.width + 50, y: middle };
  const drawnHostRate = totalRate(hosts.nodes.map(({ item }) => item.stats));
  const hostRate = hosts.hidden ? cluster.stats.rate : drawnHostRate;
  const forwardedIn = totalRate(summary.flows.filter((flow) => flow.to === cluster.id));
  const hasClients = forwardedIn < ALL_FORWARDED_SHARE * cluster.stats.rate;
  const gatewayParts = gateways.nodes.map(({ item, y }) => {
    const perSecond = item.stats?.rate ?? 0;
    const outgoing = curve({ x: GATEWAY_X + NODE.width, y }, junction);
    return svg`${line(curve(clients, { x: GATEWAY_X, y }), hasClients ? perSecond : 0)}
      ${hosts.nodes.length ? line(outgoing, Math.min(perSecond, hostRate)) : nothing}
      ${gatewayNode(item, { x: GATEWAY_X, y })}`;
  });
  const hostParts = hosts.nodes.map(
    ({ item, y }) =>
      svg`${incoming(junction, { x: HOST_X, y }, item.stats.rate)}${hostNode(item, { x: HOST_X, y })}`,
  );
  return svg`<g>
    <text class="map-name" x=${GATEWAY_X} y=${top + 27}>Cluster ${shorten(cluster.id)}</text>
    <text class="map-note" x=${LANE.x + LANE.width - 20} y=${top + 27} text-anchor="end">
      ${clusterFacts(summary, cluster)}
    </text>
    ${gatewayParts}${hostParts}${laneNotes(lane)}
  </g>`;
}

/**
 * Draws the busiest flows between clusters as arrows to the right of the lanes.
 * @param {Flow[]} flows
 * @param {Lane[]} lanes
 */
function drawFlows(flows, lanes) {
  const byCluster = new Map(lanes.map((lane) => [lane.cluster.id, lane]));
  const busiest = [...flows]
    .sort((left, right) => right.rate - left.rate)
    .slice(0, MAX_DRAWN_FLOWS);
  // Drawing in a fixed order keeps the arrows in place when their rates change.
  busiest.sort((left, right) =>
    `${left.from} ${left.to}`.localeCompare(`${right.from} ${right.to}`),
  );
  const edge = LANE.x + LANE.width;
  /**
   * Gives each arrow that touches a lane its own height, so that no labels overlap.
   * @param {Lane} lane
   * @param {Flow} flow
   */
  const portY = (lane, flow) => {
    const attached = busiest.filter(({ from, to }) => [from, to].includes(lane.cluster.id));
    const gap = Math.min(MAX_FLOW_GAP, lane.height / (attached.length + 0.5));
    return lane.top + lane.height / 2 + gap * (attached.indexOf(flow) - (attached.length - 1) / 2);
  };
  return busiest.map((flow, index) => {
    const source = byCluster.get(flow.from);
    const target = byCluster.get(flow.to);
    if (!source || !target) return nothing;
    const startY = portY(source, flow);
    const endY = portY(target, flow);
    const x = edge + 64 + 14 * index;
    const turn = Math.sign(endY - startY) * 10;
    const shape = `M${edge},${startY} H${x - 10} q10,0 10,${turn} V${endY - turn} q0,${turn} -10,${turn} H${edge + 8}`;
    return svg`<g class="map-flow">
      <title>${flow.from} forwards ${rate(flow.rate)} to ${flow.to}</title>
      ${line(shape, flow.rate)}
      <path class="map-arrow" d="M${edge + 1},${endY} l10,-5 v10 z" />
      <text class="map-rate" x=${edge + 8} y=${startY - 6}>${rate(flow.rate)}</text>
    </g>`;
  });
}

/**
 * @param {Summary} summary
 * @param {{lanes: Lane[], height: number}} layout
 */
function drawing(summary, { lanes, height }) {
  const y = (lanes[0].middle + lanes[lanes.length - 1].middle) / 2;
  const clients = { x: CLIENTS.x + CLIENTS.width, y };
  const width = lanes.length > 1 ? WIDTH : LANE.x + LANE.width + 1;
  return html`<svg class="map-drawing" viewBox="0 0 ${width} ${height}" width=${width} role="group"
    aria-label="Map of clusters, gateways and hosts">
    ${lanes.map(laneBackground)}
    ${lanes.map((lane) => drawLane(summary, lane, clients))}
    <g class="map-node" transform="translate(${CLIENTS.x},${y - NODE.height / 2})">
      <rect width=${CLIENTS.width} height=${NODE.height} rx="23" />
      <text class="map-name" x=${CLIENTS.width / 2} y="20" text-anchor="middle">Clients</text>
      <text class="map-note" x=${CLIENTS.width / 2} y="36" text-anchor="middle">${rate(summary.stats.rate)}</text>
    </g>
    ${drawFlows(summary.flows, lanes)}
  </svg>`;
}

/** @param {Gateway} gateway */
function gatewayItem(gateway) {
  const { label, tone } = gatewayState(gateway);
  return html`<li>
    <button type="button" @click=${() => openGateway(gateway)}>${gatewayId(gateway)}</button>
    ${badge(tone, label)} <span>${rate(gateway.stats?.rate)}</span>
  </li>`;
}

/**
 * @param {Summary} summary
 * @param {Cluster} cluster
 */
function clusterItem(summary, cluster) {
  const flows = summary.flows
    .filter((flow) => flow.from === cluster.id)
    .map((flow) => html`<li>Forwards to ${flow.to} <span>${rate(flow.rate)}</span></li>`);
  return html`<section>
    <h3><a href=${href("hosts", { cluster: cluster.id })}>Cluster ${cluster.id}</a></h3>
    <p class="text-muted">${clusterFacts(summary, cluster)}</p>
    <ul>${gatewaysOf(summary, cluster).map(gatewayItem)}${flows}</ul>
  </section>`;
}

/**
 * @param {Summary} summary
 * @param {Host[]} hosts The hosts to choose from, those with problems first.
 */
export function installationMap(summary, hosts) {
  if (!summary.clusters.length) return nothing;
  const layout = layOut(summary, hosts);
  const list = html`<div class="map-list">${summary.clusters.map((cluster) => clusterItem(summary, cluster))}</div>`;
  const isPartial =
    layout.lanes.length < summary.clusters.length ||
    summary.flows.length > MAX_DRAWN_FLOWS ||
    layout.lanes.some((lane) => lane.gateways.hidden);
  const complete = html`<details class="map-complete"><summary>All clusters and gateways</summary>${list}</details>`;
  return card(
    { title: "Live map", subtitle: "Requests per second over the last minute." },
    html`<div class="map">${drawing(summary, layout)}${list}${isPartial ? complete : nothing}</div>`,
  );
}
