// Renders gateway or app traffic as a chart and as an equivalent table.
import { html, nothing } from "./lit-html/lit-html.js";
import { counts, formatTime, table } from "./parts.js";

const $ = id => document.getElementById(id);
const COLUMNS = [
  ["Time", "time"],
  ["Requests/s", "requests"],
  ["Failed/s", "failed"],
  ["Median (ms)", "median_ms"],
  ["p95 (ms)", "p95_ms"],
];
const LINES = { requests: "━ requests/s", failed: "╍ failed/s", median_ms: "─ ms median", p95_ms: "┄ ms p95" };
const DASHES = { requests: [], failed: [4, 4], median_ms: [], p95_ms: [1, 3] };

let chartData = null; // the chart's data points and events
let chart = null;
let isOpen = false; // whether the table is expanded

const perSecond = (history, name) => history[name].map(count => count / history.step_seconds);

// Returns uPlot's data format: Unix timestamps followed by one array per series.
function columns(history) {
  const [end, length] = [Date.parse(history.end_time) / 1000, history.requests.length];
  const times = history.requests.map((_, index) => end - (length - 1 - index) * history.step_seconds);
  return [times, perSecond(history, "requests"), perSecond(history, "failed"), history.median_ms, history.p95_ms];
}

function rows(history) {
  const [times, ...lines] = columns(history);
  return times.map((time, index) => {
    const [requests, failed, median_ms, p95_ms] = lines.map(line => line[index]);
    return { time: formatTime(time * 1000), requests: requests.toFixed(1), failed: failed.toFixed(1), median_ms, p95_ms };
  }).reverse();
}

// `events` are marked on the time axis.
export function traffic(title, history, events) {
  chartData = { data: columns(history), events: events.map(entry => Date.parse(entry.time) / 1000) };
  const all = rows(history);
  const sums = Object.entries(history.errors)
    .map(([reason, steps]) => [reason, steps.reduce((sum, count) => sum + count, 0)])
    .filter(([, count]) => count);
  return html`<h3 class="section">${title}</h3>
    <p class="lines">${Object.entries(LINES).map(([name, text]) => html`<span id=${name}>${text.slice(0, 1)} ${all[0]?.[name] ?? "?"} ${text.slice(2)}</span> `)}</p>
    <div id="chart" aria-hidden="true"></div>
    ${sums.length ? html`<p>Gateway errors in this period: ${counts(Object.fromEntries(sums))}.</p>` : nothing}
    <details @toggle=${event => { isOpen = event.target.open; dispatchEvent(new Event("shown")); }}>
      <summary>Show as a table</summary>${isOpen ? table(title, COLUMNS, all) : nothing}</details>`;
}

export function plot() {
  const container = $("chart");
  if (!container) return;
  if (chart?.root.parentNode === container) {
    chart.setData(chartData.data);
    return;
  }
  chart?.destroy();
  // Colors are read on every draw, because the color scheme can change.
  const color = (id, property = "color") => () => getComputedStyle($(id))[property];
  const grid = { stroke: color("chart", "borderBottomColor"), width: 1 };
  const axis = { stroke: color("chart"), grid, ticks: { show: false } };
  const lines = Object.entries(DASHES).map(([name, dash]) =>
    ({ stroke: color(name), width: 2, dash, scale: name.endsWith("_ms") ? "ms" : "y", points: { show: false } }));
  const options = {
    ...size(container),
    legend: { show: false },
    cursor: { show: false },
    tzDate: time => uPlot.tzDate(new Date(time * 1000), "Etc/UTC"),
    axes: [
      { ...axis, space: 80, values: (_, times) => times.map(time => formatTime(time * 1000).slice(0, times.at(-1) - times[0] < 300 ? 8 : 5)) },
      axis,
      { ...axis, scale: "ms", side: 1, grid: { show: false } },
    ],
    series: [{}, ...lines],
    hooks: { draw: [drawEventMarkers] },
  };
  chart = new uPlot(options, chartData.data, container);
}

// Draws a vertical line for each event.
function drawEventMarkers({ ctx, bbox, valToPos, scales }) {
  ctx.save();
  ctx.strokeStyle = getComputedStyle($("chart")).color;
  ctx.setLineDash([2, 6]);
  for (const time of chartData.events.filter(time => time >= scales.x.min && time <= scales.x.max)) {
    const x = valToPos(time, "x", true);
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
  }
  ctx.restore();
}

const size = container => ({ width: container.clientWidth, height: 180 });

addEventListener("resize", () => $("chart") && chart?.setSize(size($("chart"))));
