"""Generates the README's chart and the tables behind it in docs/performance.md.

Both show the CPU time per request on varied traffic, next to the best case of identical requests.
"""

from collections.abc import Sequence
from xml.sax.saxutils import escape

from tests.bench import report
from tests.bench.cases import BEST_CASE, VARIED
from tests.bench.stats import Row

PROXIES = {
    "nginx": "nginx",
    "haproxy": "HAProxy",
    "smartgw": "Smart Gateway",
    "smartgw_python": "Smart Gateway, not compiled",
    "envoy": "Envoy",
    "caddy": "Caddy",
}
CASES = {VARIED: "Varied traffic", BEST_CASE: "Best case: identical requests"}
MARKERS = ("<!-- chart: begin -->", "<!-- chart: end -->")

_TITLE = "CPU time per request, in µs (HTTP/1.1, 1 KiB responses). Shorter is better."
_LEGEND = (
    "Bars are medians. Lines span the lowest and highest sample. Ratios are relative to nginx."
)
_NOISY = " Measured on a busy machine."
_COLORS = {"smartgw": "#d1495b", "smartgw_python": "#e8a4ad"}
_OTHER_COLOR = "#aab2bd"
_LEFT = 210
_TOP = 62
_COLUMN_WIDTH = 310
_LINE_HEIGHT = 24
_LONGEST_BAR = 210


def problems(rows: Sequence[Row]) -> list[str]:
    """Return the reasons why these results must not be published as the chart."""
    charted = _charted(rows)
    reasons = []
    for case in CASES:
        for proxy in PROXIES:
            row = charted.get((case, proxy))
            if row is None:
                reasons.append(f"{proxy} was not measured in {case}")
            elif row.errors:
                reasons.append(f"{proxy} had {row.errors} errors in {case}")
    return reasons


def tables(rows: Sequence[Row], conditions: str) -> str:
    """Return the chart's figures as Markdown, below the conditions of the run."""
    charted = list(_charted(rows).values())
    parts = [conditions, report.overview(charted)]
    for case, title in CASES.items():
        parts += [f"{title} (`{case}`):", report.case_table(charted, case)]
    return "\n\n".join(parts) + "\n"


def svg(rows: Sequence[Row]) -> str:
    """Return the chart, with a line for each proxy, a column for each case and a single scale."""
    charted = _charted(rows)
    highest = max((row.cpu_us_max or row.cpu_us or 0 for row in charted.values()), default=0)
    scale = _LONGEST_BAR / (highest or 1)
    width = _LEFT + len(CASES) * _COLUMN_WIDTH
    height = _TOP + len(PROXIES) * _LINE_HEIGHT + 28
    noisy = any(row.noisy for row in charted.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        _text(8, 22, _TITLE, bold=True),
        _text(8, height - 10, _LEGEND + (_NOISY if noisy else "")),
    ]
    for line, (proxy, name) in enumerate(PROXIES.items()):
        parts.append(_text(8, _TOP + line * _LINE_HEIGHT + 14, name, bold=proxy == "smartgw"))
    for column, (case, title) in enumerate(CASES.items()):
        x = _LEFT + column * _COLUMN_WIDTH
        parts.append(_text(x, _TOP - 10, title, bold=case == VARIED))
        nginx = charted.get((case, "nginx"))
        baseline = nginx.cpu_us if nginx else None
        for line, proxy in enumerate(PROXIES):
            if row := charted.get((case, proxy)):
                parts += _bar(
                    row, x=x, y=_TOP + line * _LINE_HEIGHT, scale=scale, baseline=baseline
                )
    return "\n".join([*parts, "</svg>", ""])


def _charted(rows: Sequence[Row]) -> dict[tuple[str, str], Row]:
    return {
        (row.case, row.proxy): row for row in rows if row.case in CASES and row.proxy in PROXIES
    }


def _bar(row: Row, *, x: int, y: int, scale: float, baseline: float | None) -> list[str]:
    median = row.cpu_us or 0
    low = x + round((row.cpu_us_min or median) * scale)
    high = x + round((row.cpu_us_max or median) * scale)
    label = f"{median:.0f} ({median / baseline:.1f}x)" if baseline else f"{median:.0f}"
    color = _COLORS.get(row.proxy, _OTHER_COLOR)
    return [
        f'<rect x="{x}" y="{y}" width="{round(median * scale)}" height="18" fill="{color}"/>',
        f'<line x1="{low}" y1="{y + 9}" x2="{high}" y2="{y + 9}" stroke="black"/>',
        _text(high + 5, y + 14, label),
    ]


def _text(x: int, y: int, text: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x}" y="{y}"{weight}>{escape(text)}</text>'
