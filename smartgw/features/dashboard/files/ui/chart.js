// A time series chart with a legend that follows the pointer, markers, and an equivalent table.
import { dateTime, millis, rate } from "../core/format.js";
import { html, nothing, render } from "../core/lit.js";
import { loadStyles } from "../core/styles.js";

/** @import Plot from "uplot" */

loadStyles(new URL("./chart.css", import.meta.url));

const HEIGHT = 210;
const MARKER_LABEL_WIDTH = 130;
const MAX_TABLE_ROWS = 60;
const DAY_SECONDS = 86_400;
const AXIS_FONT = "11px Inter, system-ui, sans-serif";

/** @type {Record<string, (value: number | null | undefined) => string>} */
const UNITS = { "/s": rate, ms: millis };
/** @type {Record<string, (values: number[]) => number>} How a table row combines its points. */
const COMBINED = {
  "/s": (values) => values.reduce((sum, value) => sum + value, 0) / values.length,
  ms: (values) => Math.max(...values),
};

/**
 * @typedef {object} Line
 * @property {string} label
 * @property {(number | null)[]} values Null where there is no data.
 * @property {string} [tone] "critical" draws the line in red.
 */

/** @typedef {{time: number, label: string, href?: string}} Marker `time` is in Unix seconds. */

/**
 * @typedef {object} ChartOptions
 * @property {string} title
 * @property {string} unit "/s" or "ms".
 * @property {number[]} times Unix seconds.
 * @property {Line[]} series The first line is solid and filled, and the others are dashed.
 * @property {string} [empty] Shown if there is nothing to draw.
 * @property {Marker[]} [markers]
 */

/**
 * @param {Line} line
 * @param {number} index
 */
function toneOf(line, index) {
  return line.tone ?? (index === 0 ? "info" : "neutral");
}

/**
 * Formats the ticks of the time axis in UTC, with the date at midnight.
 * @param {number[]} ticks
 */
function timeLabels(ticks) {
  return ticks.map((tick) => {
    const date = new Date(1000 * tick);
    if (tick % DAY_SECONDS) return date.toISOString().slice(11, tick % 60 ? 19 : 16);
    return date.toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
  });
}

/**
 * Groups markers whose labels would overlap, the newest first.
 * @param {Marker[]} markers
 * @param {(time: number) => number} positionOf
 */
function groupMarkers(markers, positionOf) {
  /** @type {{x: number, markers: Marker[]}[]} */
  const groups = [];
  for (const marker of [...markers].sort((left, right) => right.time - left.time)) {
    const x = positionOf(marker.time);
    const last = groups.at(-1);
    if (last && last.x - x < MARKER_LABEL_WIDTH) last.markers.push(marker);
    else groups.push({ x, markers: [marker] });
  }
  return groups;
}

/** @param {Marker[]} markers */
function markerLabel(markers) {
  const [newest] = markers;
  const tooltip = markers.map(({ time, label }) => `${dateTime(time)}: ${label}`).join("\n");
  return html`<a class="chart-marker" href=${newest.href ?? nothing} title=${tooltip}>
    <span>${newest.label}</span>${markers.length > 1 ? html`<b>+${markers.length - 1}</b>` : nothing}
  </a>`;
}

class TimeChart extends HTMLElement {
  /** @type {ChartOptions} */
  #options = { title: "", unit: "/s", times: [], series: [] };
  /** @type {Plot | null} */
  #plot = null;
  #resizeObserver = new ResizeObserver(() => this.#drawPlot());

  /** @param {ChartOptions} options */
  set options(options) {
    this.#options = options;
    this.#drawFrame();
    this.#drawPlot();
  }

  connectedCallback() {
    this.#resizeObserver.observe(this);
  }

  disconnectedCallback() {
    this.#resizeObserver.disconnect();
    this.#plot?.destroy();
    this.#plot = null;
  }

  /** @param {string} selector */
  #part(selector) {
    return /** @type {HTMLElement} */ (this.querySelector(selector));
  }

  /**
   * Reads a color each time it is used, because the theme can change.
   * @param {string} name
   */
  #color(name) {
    return () => getComputedStyle(this).getPropertyValue(`--${name}`);
  }

  /** The markers within the time range. The newest may be later than the last data point. */
  #markers() {
    const { markers = [], times } = this.#options;
    const end = times.at(-1) ?? 0;
    return markers
      .filter((marker) => marker.time >= times[0])
      .map((marker) => ({ ...marker, time: Math.min(marker.time, end) }));
  }

  #drawFrame() {
    const { title, series, empty = "No requests in this period" } = this.#options;
    const isEmpty = !series.some((line) => line.values.some(Boolean));
    const isOpen = this.querySelector("details")?.open;
    const frame = html`<section class="panel chart">
      <div class="chart-heading"><h2>${title}</h2>${this.#legend()}</div>
      <div class="chart-markers"></div>
      <div class="chart-area">
        <div class="chart-plot" aria-hidden="true"></div>
        ${isEmpty ? html`<p class="chart-empty">${empty}</p>` : nothing}
      </div>
      <details @toggle=${() => this.#drawFrame()}>
        <summary>Show as a table<span>Times are in UTC</span></summary>
        ${isOpen ? this.#table() : nothing}
      </details>
    </section>`;
    render(frame, this);
  }

  /** Shows the values under the pointer, or else the latest ones. */
  #legend() {
    const { series, times, unit } = this.#options;
    const pointed = this.#plot?.cursor.idx ?? null;
    const items = series.map((line, index) => {
      const value =
        pointed === null ? line.values.findLast((item) => item !== null) : line.values[pointed];
      return html`<span class="tone-${toneOf(line, index)}">
        <i class=${index ? "dashed" : nothing}></i>${line.label} <b>${UNITS[unit](value)}</b>
      </span>`;
    });
    const moment =
      pointed === null ? nothing : html`<span>${dateTime(times[pointed]).slice(5, 19)}</span>`;
    return html`<div class="chart-legend">${moment}${items}</div>`;
  }

  #table() {
    const { series, times, title, unit } = this.#options;
    const stride = Math.ceil(times.length / MAX_TABLE_ROWS);
    const rows = [];
    for (let end = times.length; end > 0; end -= stride) {
      const start = Math.max(0, end - stride);
      const cells = series.map((line) => {
        const values = line.values.slice(start, end).filter((value) => value !== null);
        return html`<td>${UNITS[unit](values.length ? COMBINED[unit](values) : null)}</td>`;
      });
      rows.push(html`<tr><td>${dateTime(times[start])}</td>${cells}</tr>`);
    }
    const meaning = `Each row has the ${unit === "ms" ? "highest value" : "average"} from its time until the next.`;
    return html`<div class="chart-table" role="group" tabindex="0" aria-label=${title}>
      <table>
        ${stride > 1 ? html`<caption>${meaning}</caption>` : nothing}
        <thead><tr><th>Time</th>${series.map((line) => html`<th>${line.label}</th>`)}</tr></thead>
        <tbody>${rows}</tbody>
      </table>
    </div>`;
  }

  #drawPlot() {
    const container = this.#part(".chart-plot");
    if (!container?.clientWidth) return;
    const { times, series } = this.#options;
    /** @type {Plot.AlignedData} */
    const data = [times, ...series.map((line) => line.values)];
    const size = { width: container.clientWidth, height: HEIGHT };
    if (this.#plot) {
      this.#plot.setSize(size);
      this.#plot.setData(data);
    } else {
      this.#plot = new uPlot({ ...size, ...this.#plotOptions() }, data, container);
    }
  }

  /** @returns {Omit<Plot.Options, "width" | "height">} */
  #plotOptions() {
    const { series, unit } = this.#options;
    const axis = { stroke: this.#color("muted"), font: AXIS_FONT, ticks: { show: false } };
    const lines = series.map((line, index) => ({
      stroke: this.#color(toneOf(line, index)),
      fill: index ? undefined : this.#color("chart-fill"),
      dash: index ? [5, 3] : [],
      width: 1.75,
      points: { show: false, filter: isolatedPoints, size: 4 },
    }));
    return {
      padding: [8, 16, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false } },
      tzDate: (time) => uPlot.tzDate(new Date(1000 * time), "Etc/UTC"),
      scales: { y: { range: (_plot, _min, max) => [0, 1.1 * max || 1] } },
      series: [{}, ...lines],
      axes: [
        {
          ...axis,
          size: 28,
          space: 70,
          grid: { show: false },
          values: (_, ticks) => timeLabels(ticks),
        },
        {
          ...axis,
          size: 58,
          space: 40,
          grid: { stroke: this.#color("border"), width: 1 },
          values: (_, ticks) => ticks.map(UNITS[unit]),
        },
      ],
      hooks: {
        draw: [(plot) => this.#drawMarkers(plot)],
        setCursor: [() => this.#drawFrame()],
      },
    };
  }

  /** @param {Plot} plot */
  #drawMarkers(plot) {
    const { ctx, bbox } = plot;
    const groups = groupMarkers(
      this.#markers(),
      (time) => plot.valToPos(time, "x", true) / devicePixelRatio,
    );
    ctx.save();
    ctx.strokeStyle = this.#color("muted")();
    ctx.lineWidth = devicePixelRatio;
    ctx.setLineDash([2, 4]);
    ctx.beginPath();
    // One line for each label, because a line for each marker could hide the series.
    for (const group of groups) {
      const x = group.x * devicePixelRatio;
      ctx.moveTo(x, 0);
      ctx.lineTo(x, bbox.top + bbox.height);
    }
    ctx.stroke();
    ctx.restore();

    const labels = this.#part(".chart-markers");
    render(
      groups.map((group) => markerLabel(group.markers)),
      labels,
    );
    // The content security policy forbids style attributes in templates, but not this.
    for (const [index, label] of [...labels.querySelectorAll("a")].entries()) {
      label.style.right = `${plot.width - groups[index].x}px`;
      label.style.maxWidth = `${Math.min(MARKER_LABEL_WIDTH - 4, groups[index].x)}px`;
    }
  }
}

/**
 * Returns the points without a neighbor, which a line alone would not show.
 * @param {Plot} plot
 * @param {number} seriesIndex
 */
function isolatedPoints(plot, seriesIndex) {
  const values = plot.data[seriesIndex];
  /** @param {number} index */
  const exists = (index) => typeof values[index] === "number";
  return [...values.keys()].filter(
    (index) => exists(index) && !exists(index - 1) && !exists(index + 1),
  );
}

customElements.define("time-chart", TimeChart);

/** @param {ChartOptions} options */
export function chart(options) {
  return html`<time-chart .options=${options}></time-chart>`;
}
