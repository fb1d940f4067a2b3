// Loads the style sheets of lazily imported views.

/** @type {Map<string, Promise<unknown>>} */
const sheets = new Map();

/** @param {URL | string} url */
export function loadStyles(url) {
  const link = document.createElement("link");
  link.rel = "stylesheet";
  link.href = String(url);
  if (sheets.has(link.href)) return;
  const settled = new Promise((resolve) => {
    link.addEventListener("load", resolve);
    link.addEventListener("error", resolve);
  });
  sheets.set(link.href, settled);
  document.head.append(link);
}

/** Resolves when every requested style sheet has loaded or failed. */
export function stylesLoaded() {
  return Promise.all(sheets.values());
}
