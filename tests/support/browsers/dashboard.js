// Runs in the page before the dashboard's own scripts. tests/support/browsers/dashboard.py calls it.
(() => {
  const CLICKABLE = "button, a, summary, label, [role=button], [role=tab]";
  const CONTROLS = "input, textarea, select";
  let pendingRequests = 0;

  const normalize = (text) => (text ?? "").replace(/\s+/g, " ").trim();

  /** Returns the part of the page that a user can reach: the topmost dialog, if one is open. */
  const reachable = () => [...document.querySelectorAll("dialog[open]")].pop() ?? document.body;

  /** Returns the visible elements. `within` limits them to a row or card that contains this text. */
  function visible(selector, within) {
    const elements = [...reachable().querySelectorAll(selector)];
    return elements.filter((element) => {
      const group = element.closest("tr, li, fieldset, section, .card");
      return element.checkVisibility() && (!within || group?.innerText.includes(within));
    });
  }

  const hasName = (element, name) =>
    normalize(element.innerText) === name || element.ariaLabel === name;

  const hasLabel = (control, label) =>
    control.ariaLabel === label || [...(control.labels ?? [])].some((item) => hasName(item, label));

  function findClickable(name, within) {
    const matches = visible(CLICKABLE, within).filter((element) => hasName(element, name));
    // The view's own controls win over navigation links of the same name.
    return matches.find((element) => element.closest("main")) ?? matches[0];
  }

  const findControl = (label) => visible(CONTROLS).find((control) => hasLabel(control, label));

  function click(name, within) {
    const element = findClickable(name, within);
    if (!element || element.disabled) return false;
    element.scrollIntoView({ block: "center", behavior: "instant" });
    element.focus();
    element.click();
    return true;
  }

  function fill(label, value) {
    const control = findControl(label);
    if (!control || control.disabled || control.readOnly) return false;
    control.focus();
    if (typeof value === "boolean") {
      if (control.checked !== value) control.click();
      return true;
    }
    if (control instanceof HTMLSelectElement) {
      const option = [...control.options].find((item) => [item.value, item.label].includes(value));
      if (!option) return false;
      option.selected = true;
    } else {
      control.value = value;
    }
    control.dispatchEvent(new Event("input", { bubbles: true }));
    control.dispatchEvent(new Event("change", { bubbles: true }));
    return true;
  }

  const originalFetch = globalThis.fetch;
  globalThis.fetch = async (resource, options) => {
    pendingRequests += 1;
    try {
      const response = await originalFetch(resource, options);
      if (!response.headers.get("Content-Type")?.includes("event-stream")) {
        const body = await response.clone().text();
        const method = options?.method ?? "GET";
        recordResponse(JSON.stringify({ method, url: response.url, status: response.status, body }));
      }
      return response;
    } finally {
      pendingRequests -= 1;
    }
  };

  /** Resolves to whether the view has finished loading. */
  async function isSettled() {
    const isIdle = () =>
      document.readyState === "complete" &&
      !location.hash.startsWith("#code=") &&
      pendingRequests === 0 &&
      !document.querySelector("[aria-busy=true]") &&
      Boolean(document.querySelector("main h1, main h2"));
    if (!isIdle()) return false;
    // A view may send its next request as soon as the previous response has arrived.
    await new Promise((resolve) => setTimeout(resolve, 50));
    return isIdle();
  }

  globalThis.testing = { click, fill, findClickable, findControl, isSettled };
})();
