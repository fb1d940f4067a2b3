"""Draws the README's chart of CPU time per request, and defines the rows that it shows."""

from collections.abc import Sequence
from xml.sax.saxutils import escape

from tests.bench.cases import PAGE_LOAD, PRODUCTION, VARIED
from tests.bench.stats import Row

OURS = "smartgw"
PROXIES = {
    "nginx": "nginx",
    "haproxy": "HAProxy",
    OURS: "Smart Gateway",
    "envoy": "Envoy",
    "traefik": "Traefik",
    "caddy": "Caddy",
}
CASES = {
    VARIED: "Varied GET, HTTP/1.1",
    PAGE_LOAD: "Page load, HTTP/2",
    PRODUCTION: "Production: TLS, two workers",
}

_TITLE = "CPU time per request, in µs. Shorter is better."
_LEGEND = (
    "Bars are medians. Lines span the lowest and highest sample. Ratios are relative to nginx."
)
_NOISY = " Measured on a busy machine."
_OUR_COLOR = "#d1495b"
_OTHER_COLOR = "#aab2bd"
_LEFT = 120
_TOP = 62
_COLUMN_WIDTH = 270
_LINE_HEIGHT = 24
_LONGEST_BAR = 180


def variant(case: str, proxy: str) -> str:
    """Return the variant that represents a proxy in a case."""
    return "smartgw_workers" if (case, proxy) == (PRODUCTION, OURS) else proxy


def charted(rows: Sequence[Row]) -> dict[tuple[str, str], Row]:
    """Return the rows that have a bar, by their keys in `CASES` and `PROXIES`."""
    measured = {(row.case, row.proxy): row for row in rows}
    return {
        (case, proxy): row
        for case in CASES
        for proxy in PROXIES
        if (row := measured.get((case, variant(case, proxy))))
    }


def svg(rows: Sequence[Row]) -> str:
    """Return the chart, with a line for each proxy, a column for each case and a single scale."""
    bars = charted(rows)
    highest = max((row.cpu_us_max or row.cpu_us or 0 for row in bars.values()), default=0)
    scale = _LONGEST_BAR / (highest or 1)
    width = _LEFT + len(CASES) * _COLUMN_WIDTH
    height = _TOP + len(PROXIES) * _LINE_HEIGHT + 28
    noisy = any(row.noisy for row in bars.values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        _text(8, 22, _TITLE, bold=True),
        _text(8, height - 10, _LEGEND + (_NOISY if noisy else "")),
    ]
    for line, (proxy, name) in enumerate(PROXIES.items()):
        parts.append(_text(8, _TOP + line * _LINE_HEIGHT + 14, name, bold=proxy == OURS))
    for column, (case, title) in enumerate(CASES.items()):
        x = _LEFT + column * _COLUMN_WIDTH
        parts.append(_text(x, _TOP - 10, title, bold=True))
        nginx = bars.get((case, "nginx"))
        baseline = nginx.cpu_us if nginx else None
        for line, proxy in enumerate(PROXIES):
            y = _TOP + line * _LINE_HEIGHT
            if row := bars.get((case, proxy)):
                parts += _bar(row, x=x, y=y, scale=scale, baseline=baseline)
            else:
                parts.append(_text(x, y + 14, "no result"))
    return "\n".join([*parts, "</svg>", ""])


def _bar(row: Row, *, x: int, y: int, scale: float, baseline: float | None) -> list[str]:
    median = row.cpu_us or 0
    low = x + round((row.cpu_us_min or median) * scale)
    high = x + round((row.cpu_us_max or median) * scale)
    label = f"{median:.0f} ({median / baseline:.1f}x)" if baseline else f"{median:.0f}"
    color = _OUR_COLOR if row.proxy.startswith(OURS) else _OTHER_COLOR
    return [
        f'<rect x="{x}" y="{y}" width="{round(median * scale)}" height="18" fill="{color}"/>',
        f'<line x1="{low}" y1="{y + 9}" x2="{high}" y2="{y + 9}" stroke="black"/>',
        _text(high + 5, y + 14, label),
    ]


def _text(x: int, y: int, text: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x}" y="{y}"{weight}>{escape(text)}</text>'
