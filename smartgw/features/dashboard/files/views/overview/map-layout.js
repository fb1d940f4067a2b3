// Computes where the map draws each cluster, gateway and host. All lengths are SVG user units.
// Each cluster is a horizontal lane, with its gateways on the left and its hosts on the right.

/** @import { Cluster, Gateway, Host, Summary } from "../shared/types.js" */

export const WIDTH = 1060;
export const NODE = { width: 200, height: 46 };
export const CLIENTS = { x: 1, width: 120 };
export const LANE = { x: 190, width: 720, header: 44 };
export const GATEWAY_X = LANE.x + 100;
export const HOST_X = LANE.x + LANE.width - NODE.width - 20;

const NODE_GAP = 10;
const LANE_GAP = 16;
const MAX_NODES = 4;
const MAX_LANES = 6;

/**
 * @template T
 * @typedef {object} Column
 * @property {{item: T, y: number}[]} nodes `y` is the vertical center.
 * @property {number} hidden The number of items that are not drawn.
 * @property {number} endY The baseline for a note below the nodes.
 */

/**
 * @typedef {object} Lane
 * @property {Cluster} cluster
 * @property {number} top
 * @property {number} height
 * @property {number} middle The vertical center of the nodes.
 * @property {Column<Gateway>} gateways
 * @property {Column<Host>} hosts
 */

/** @param {number} count */
function columnHeight(count) {
  return count * (NODE.height + NODE_GAP) - NODE_GAP;
}

/**
 * @template T
 * @param {T[]} items
 * @param {number} total
 * @param {number} middle
 * @returns {Column<T>}
 */
function column(items, total, middle) {
  const top = middle - columnHeight(items.length) / 2;
  return {
    nodes: items.map((item, index) => ({
      item,
      y: top + index * (NODE.height + NODE_GAP) + NODE.height / 2,
    })),
    hidden: Math.max(0, total - items.length),
    endY: top + columnHeight(items.length) + 18,
  };
}

/**
 * Returns the gateways of a cluster, those that are not ready first.
 * @param {Summary} summary
 * @param {Cluster} cluster
 */
export function gatewaysOf(summary, cluster) {
  return summary.gateways
    .filter((gateway) => gateway.cluster === cluster.id)
    .sort((a, b) => Number(a.state === "ready") - Number(b.state === "ready"));
}

/**
 * Returns the clusters to draw. If there are too many, those with a fault are preferred.
 * @param {Summary} summary
 */
function visibleClusters(summary) {
  if (summary.clusters.length <= MAX_LANES) return summary.clusters;
  /** @param {Cluster} cluster */
  const isHealthy = (cluster) =>
    cluster.hosts.healthy === cluster.hosts.total &&
    gatewaysOf(summary, cluster)[0]?.state === "ready";
  return [...summary.clusters]
    .sort((a, b) => Number(isHealthy(a)) - Number(isHealthy(b)))
    .slice(0, MAX_LANES);
}

/**
 * @param {Summary} summary
 * @param {Host[]} hosts The hosts to choose from, the most important first.
 * @returns {{lanes: Lane[], height: number}}
 */
export function layOut(summary, hosts) {
  const lanes = [];
  let top = 1;
  for (const cluster of visibleClusters(summary)) {
    const allGateways = gatewaysOf(summary, cluster);
    const shownGateways = allGateways.slice(0, MAX_NODES);
    const shownHosts = hosts.filter((host) => host.cluster === cluster.id).slice(0, MAX_NODES);
    const nodesHeight = columnHeight(Math.max(1, shownGateways.length, shownHosts.length));
    const middle = top + LANE.header + nodesHeight / 2;
    const gatewayColumn = column(shownGateways, allGateways.length, middle);
    const hostColumn = column(shownHosts, cluster.hosts.total, middle);
    const footer = gatewayColumn.hidden || hostColumn.hidden ? 32 : 18;
    const height = LANE.header + nodesHeight + footer;
    lanes.push({ cluster, top, height, middle, gateways: gatewayColumn, hosts: hostColumn });
    top += height + LANE_GAP;
  }
  return { lanes, height: top - LANE_GAP + 1 };
}
