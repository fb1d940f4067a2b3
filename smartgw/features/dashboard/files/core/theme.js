// The color theme, which follows the system unless the user has chosen one.
import { redraw } from "./router.js";

const THEME_KEY = "smartgw-theme";
const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

/** Returns "system", "light" or "dark". */
export function chosenTheme() {
  return localStorage.getItem(THEME_KEY) ?? "system";
}

/** @param {string} theme */
export function chooseTheme(theme) {
  localStorage.setItem(THEME_KEY, theme);
  applyTheme();
}

function applyTheme() {
  const theme = chosenTheme();
  const isDark = theme === "system" ? systemIsDark.matches : theme === "dark";
  document.documentElement.dataset.bsTheme = isDark ? "dark" : "light";
  redraw();
}

systemIsDark.addEventListener("change", applyTheme);
applyTheme();
