// Types for lit.js, because the vendored files are minified.
export { html, nothing, render, svg, TemplateResult } from "lit-html";
export { keyed } from "lit-html/directives/keyed.js";
export { live } from "lit-html/directives/live.js";
export { ref } from "lit-html/directives/ref.js";
export { repeat } from "lit-html/directives/repeat.js";

declare global {
  const uPlot: typeof import("uplot");
}
