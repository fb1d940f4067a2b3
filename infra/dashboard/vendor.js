// Copies the libraries in package.json into the dashboard, with checksums, and into the docs site.
// After changing a version or one of the lists, run: ./run lint-js && node infra/dashboard/vendor.js
import { createHash } from "node:crypto";
import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";

const MODULES = new URL("node_modules/", import.meta.url);
const FILES = new URL("../../smartgw/features/dashboard/files/", import.meta.url);

const LIBRARIES = {
  "@fontsource-variable/inter": ["files/inter-latin-wght-normal.woff2"],
  bootstrap: ["dist/css/bootstrap.min.css"],
  "bootstrap-icons": [],
  "lit-html": [
    "async-directive.js",
    "directive-helpers.js",
    "directive.js",
    "directives/keyed.js",
    "directives/live.js",
    "directives/ref.js",
    "directives/repeat.js",
    "lit-html.js",
  ],
  uplot: ["dist/uPlot.iife.min.js", "dist/uPlot.min.css"],
};

const ICONS = `
  activity arrow-clockwise arrow-counterclockwise arrow-down arrow-left arrow-left-right
  arrow-right arrow-up bar-chart book box box-arrow-right box-arrow-up-right check-circle-fill
  check-lg chevron-left chevron-right circle circle-half clock-history copy dash-circle diagram-3
  exclamation-triangle-fill exclamation-octagon gear globe2 hdd-stack hourglass-split inbox
  info-circle-fill key keyboard list lock moon pause-circle pencil person-circle play-circle plus-lg
  rocket-takeoff search shield-check signpost-split speedometer2 sun terminal trash upload x-lg
  x-octagon-fill
`;

/** The prefixes of Bootstrap's classes that the dashboard replaces with its own, or has no use for. */
const UNUSED_CLASSES = `
  accordion alert badge bg breadcrumb bs btn-check btn-close btn-dark btn-group btn-info btn-light
  btn-outline btn-success btn-warning card carousel container display dropdown dropend dropstart
  dropup focus-ring form-floating form-range form-switch icon-link input-group is-invalid is-valid
  link list-group modal nav navbar offcanvas offset page pagination placeholder popover progress
  row-cols table text-bg toast tooltip was-validated [a-z-]+-(sm|lg|xl|xxl|print)(?=-) (?!col-)[a-z-]+-md
`;

const read = (path) => readFileSync(new URL(path, MODULES));

/** Returns Bootstrap's minified style sheet without the rules that need an unused class. */
function withoutUnusedRules(css) {
  const unused = new RegExp(`\\.(${UNUSED_CLASSES.trim().split(/\s+/).join("|")})(?![a-z])`);
  const isUsed = (selector) => !unused.test(selector.replace(/:not\(.*?\)/g, ""));
  return css
    .replace(/(?<=[{}])([^{}@]+)\{[^{}]*\}/g, (rule, selectors) =>
      selectors.split(",").some(isUsed) ? rule : "",
    )
    .replace(/@(media|supports)[^{}]*\{\}/g, "");
}

/** Returns a module with each icon's shapes, because the CSP blocks SVG sprites in Firefox. */
function iconModule() {
  const entries = ICONS.trim()
    .split(/\s+/)
    .map((name) => {
      const image = read(`bootstrap-icons/icons/${name}.svg`).toString();
      const shapes = image.replace(/<\/?svg[^>]*>|\n */g, "");
      return `  "${name}": svg\`${shapes}\`,\n`;
    });
  const head = '// Generated from bootstrap-icons.\nimport { svg } from "../../core/lit.js";\n';
  return `${head}\nexport const ICONS = {\n${entries.join("")}};\n`;
}

const packageRows = [];
const checksumRows = [];

function write(path, content) {
  const target = new URL(path, FILES);
  mkdirSync(new URL(".", target), { recursive: true });
  writeFileSync(target, content);
  if (!path.endsWith("LICENSE")) {
    checksumRows.push(
      `| \`${path}\` | \`${createHash("sha256").update(content).digest("hex")}\` |`,
    );
  }
}

rmSync(new URL("vendor/", FILES), { recursive: true, force: true });
for (const [name, paths] of Object.entries(LIBRARIES)) {
  const { version, license } = JSON.parse(read(`${name}/package.json`));
  const folder = `vendor/${name.split("/").at(-1)}`;
  packageRows.push(`| ${name} | ${version} | ${license}, in \`${folder}/LICENSE\` |`);
  write(`${folder}/LICENSE`, read(`${name}/LICENSE`));
  for (const path of paths) {
    const published = read(`${name}/${path}`);
    const content = name === "bootstrap" ? withoutUnusedRules(published.toString()) : published;
    write(`${folder}/${path.replace(/^(dist\/css|dist|files)\//, "")}`, content);
  }
}
write("vendor/bootstrap-icons/icons.js", iconModule());

writeFileSync(
  new URL("README.md", FILES),
  `# Third-party files

\`infra/dashboard/vendor.js\` generates \`vendor/\` and this page. The files are as published on npm,
except that the selected icons are combined into one module, and Bootstrap lacks its unused components.

| package | version | license |
|---|---|---|
${packageRows.join("\n")}

| file | SHA-256 |
|---|---|
${checksumRows.join("\n")}
`,
);

const SEARCH_VENDOR = new URL("../site/assets/search/vendor/", import.meta.url);
const SEARCH_LIBRARIES = {
  minisearch: ["dist/es/index.js", "LICENSE.txt"],
  stemmer: ["index.js", "license"],
};
for (const [name, [code, license]] of Object.entries(SEARCH_LIBRARIES)) {
  const folder = new URL(`${name}/`, SEARCH_VENDOR);
  const { version } = JSON.parse(read(`${name}/package.json`));
  const head = `// @ts-nocheck\n// ${name} ${version} from npm, copied by infra/dashboard/vendor.js.\n`;
  mkdirSync(folder, { recursive: true });
  writeFileSync(new URL("index.js", folder), head + read(`${name}/${code}`));
  writeFileSync(new URL("LICENSE", folder), read(`${name}/${license}`));
}
