// Draws the traffic of the gateway or of an app: a chart, and the same as a table.
import { html, nothing } from "./lit-html/lit-html.js";
import { counts, hour, table } from "./parts.js";

const $ = id => document.getElementById(id);
const COLUMNS = [
  ["Time", "time"],
  ["Requests a second", "requests"],
  ["Failed a second", "failed"],
  ["Median (ms)", "median_ms"],
  ["95 % within (ms)", "p95_ms"],
];
const LINES = { requests: "━ requests a second", failed: "╍ of them failed", median_ms: "─ ms median", p95_ms: "┄ ms for 95 %" };
const DASHES = { requests: [], failed: [4, 4], median_ms: [], p95_ms: [1, 3] };

let drawn = null; // what the chart shows: steps and events
let chart = null;
let isOpen = false; // the table

const perSecond = (history, name) => history[name].map(count => count / history.step_seconds);

// Returns times in Unix seconds and a list for each line, as uPlot wants them.
function columns(history) {
  const [end, length] = [Date.parse(history.end_time) / 1000, history.requests.length];
  const times = history.requests.map((_, place) => end - (length - 1 - place) * history.step_seconds);
  return [times, perSecond(history, "requests"), perSecond(history, "failed"), history.median_ms, history.p95_ms];
}

function rows(history) {
  const [times, ...lines] = columns(history);
  return times.map((time, place) => {
    const [requests, failed, median_ms, p95_ms] = lines.map(line => line[place]);
    return { time: hour(time * 1000), requests: requests.toFixed(1), failed: failed.toFixed(1), median_ms, p95_ms };
  }).reverse();
}

// `events` are marked on the time axis.
export function traffic(title, history, events) {
  drawn = { data: columns(history), events: events.map(one => Date.parse(one.time) / 1000) };
  const all = rows(history);
  const sums = Object.entries(history.errors)
    .map(([reason, steps]) => [reason, steps.reduce((sum, count) => sum + count, 0)])
    .filter(([, count]) => count);
  return html`<h3 class="section">${title}</h3>
    <p class="lines">${Object.entries(LINES).map(([name, text]) => html`<span id=${name}>${text.slice(0, 1)} ${all[0]?.[name] ?? "?"} ${text.slice(2)}</span> `)}</p>
    <div id="chart" aria-hidden="true"></div>
    ${sums.length ? html`<p>Errors of the gateway meanwhile: ${counts(Object.fromEntries(sums))}.</p>` : nothing}
    <details @toggle=${event => { isOpen = event.target.open; dispatchEvent(new Event("shown")); }}>
      <summary>As a table</summary>${isOpen ? table(title, COLUMNS, all) : nothing}</details>`;
}

export function plot() {
  const place = $("chart");
  if (!place) return;
  if (chart?.root.parentNode === place) {
    chart.setData(drawn.data);
    return;
  }
  chart?.destroy();
  // Asked for at each drawing, since light may have become dark.
  const color = (id, property = "color") => () => getComputedStyle($(id))[property];
  const grid = { stroke: color("chart", "borderBottomColor"), width: 1 };
  const axis = { stroke: color("chart"), grid, ticks: { show: false } };
  const lines = Object.entries(DASHES).map(([name, dash]) =>
    ({ stroke: color(name), width: 2, dash, scale: name.endsWith("_ms") ? "ms" : "y", points: { show: false } }));
  const options = {
    ...size(place),
    legend: { show: false },
    cursor: { show: false },
    tzDate: time => uPlot.tzDate(new Date(time * 1000), "Etc/UTC"),
    axes: [
      { ...axis, space: 80, values: (_, times) => times.map(time => hour(time * 1000).slice(0, times.at(-1) - times[0] < 300 ? 8 : 5)) },
      axis,
      { ...axis, scale: "ms", side: 1, grid: { show: false } },
    ],
    series: [{}, ...lines],
    hooks: { draw: [mark] },
  };
  chart = new uPlot(options, drawn.data, place);
}

// A line for each event.
function mark({ ctx, bbox, valToPos, scales }) {
  ctx.save();
  ctx.strokeStyle = getComputedStyle($("chart")).color;
  ctx.setLineDash([2, 6]);
  for (const time of drawn.events.filter(time => time >= scales.x.min && time <= scales.x.max)) {
    const place = valToPos(time, "x", true);
    ctx.beginPath();
    ctx.moveTo(place, bbox.top);
    ctx.lineTo(place, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

const size = place => ({ width: place.clientWidth, height: 180 });

addEventListener("resize", () => $("chart") && chart?.setSize(size($("chart"))));
