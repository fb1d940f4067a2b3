// A bar chart with one bar per day.
import { html } from "../../ui/index.js";

const MAX_DAY_LABELS = 4;
const MIN_BAR_PERCENT = 1;

/**
 * @typedef {object} Measure
 * @property {string} label
 * @property {(row: any) => number} valueOf
 * @property {(value: number) => string} format
 * @property {(value: number) => string} formatAxis
 */

/** @param {string} day As YYYY-MM-DD. */
function dayLabel(day) {
  return new Date(day).toLocaleDateString("en", {
    month: "short",
    day: "numeric",
    timeZone: "UTC",
  });
}

/**
 * Returns the top of the axis: a round number whose half is also round.
 * @param {number} largest
 */
function axisMaximum(largest) {
  if (largest <= 0) return 2;
  const magnitude = 10 ** Math.floor(Math.log10(largest));
  return magnitude * ([2, 4, 6, 8].find((factor) => factor * magnitude >= largest) ?? 10);
}

/**
 * @param {number} share From 0 to 1.
 * @param {string} description
 * @param {string} label Empty for a day without a label on the axis.
 */
function bar(share, description, label) {
  const height = share > 0 ? Math.max(MIN_BAR_PERCENT, 100 * share) : 0;
  return html`<li title=${description}>
    <svg aria-hidden="true">
      <rect x="15%" width="70%" y="${100 - height}%" height="${height}%" rx="2"></rect>
    </svg>
    <span class="visually-hidden">${description}</span>
    <span class="daily-label" aria-hidden="true">${label}</span>
  </li>`;
}

/**
 * @param {string[]} days
 * @param {any[]} rows The usage by day. Days without usage are missing.
 * @param {Measure} measure
 */
export function dailyChart(days, rows, measure) {
  const values = new Map(rows.map((row) => [row.day, measure.valueOf(row)]));
  const top = axisMaximum(Math.max(...values.values()));
  const step = Math.ceil(days.length / MAX_DAY_LABELS);
  const bars = days.map((day, index) => {
    const value = values.get(day) ?? 0;
    const hasLabel = (days.length - 1 - index) % step === 0;
    const description = `${dayLabel(day)}: ${measure.format(value)}`;
    return bar(value / top, description, hasLabel ? dayLabel(day) : "");
  });
  const ticks = [top, top / 2, 0].map((tick) => html`<span>${measure.formatAxis(tick)}</span>`);
  return html`<div class="daily-chart">
    <div class="daily-axis" aria-hidden="true">${ticks}</div>
    <ol class="daily-bars" aria-label="${measure.label} per day">${bars}</ol>
  </div>`;
}
