"""Draws the README's chart of CPU time per request, and defines the rows that it shows."""

from collections.abc import Sequence
from dataclasses import dataclass
from xml.sax.saxutils import escape

from tests.bench.cases import (
    PAGE_LOAD,
    TUNNELED,
    TUNNELED_DOWNLOAD,
    TUNNELED_SERIAL,
    TWO_HOP_CASES,
    VARIED,
)
from tests.bench.stats import Row, Spread

OURS = "smartgw"
PROXIES = {
    "nginx": "nginx",
    "haproxy": "HAProxy",
    OURS: "Smart Gateway",
    "envoy": "Envoy",
    "caddy": "Caddy",
}


@dataclass(frozen=True, slots=True)
class Setup:
    """A published comparison: a case, and the variant of our gateway that is measured in it."""

    title: str
    case: str
    ours: str = OURS

    def key(self, proxy: str) -> tuple[str, str]:
        """Return the case and the variant of the row that represents one of `PROXIES`."""
        if proxy == OURS:
            return self.case, self.ours
        return self.case, f"{proxy}_chain" if self.case in TWO_HOP_CASES else proxy


GROUPS = {
    "The production guide's setup under load, against two of each proxy in a row": (
        Setup("Tunneled host, 1 gateway, 32 connections", TUNNELED, "smartgw_init-1"),
        Setup("Tunneled host, 3 gateways, 32 connections", TUNNELED, "smartgw_init-3"),
    ),
    "The same setup with one request at a time": (
        Setup("Tunneled host, 1 gateway, 1 connection", TUNNELED_SERIAL, "smartgw_init-1"),
    ),
    "The same setup with large responses": (
        Setup("Tunneled host, 1 gateway, 1 MiB downloads", TUNNELED_DOWNLOAD, "smartgw_init-1"),
    ),
    "One gateway alone under load, against one of each proxy": (
        Setup("Direct host, plain HTTP/1.1", VARIED),
        Setup("Direct host, HTTP/2 page load", PAGE_LOAD),
    ),
}
"""The chart's sections, by heading. The bars of a section share one scale."""
SETUPS = tuple(setup for setups in GROUPS.values() for setup in setups)

_TITLE = "CPU time per request, in µs. Shorter is better. Each section has its own scale."
_LEGEND = (
    "Bars are medians. Lines span the lowest and highest sample. Ratios are relative to nginx."
)
_NOISY = " Measured on a busy machine."
_OUR_COLOR = "#d1495b"
_OTHER_COLOR = "#aab2bd"
_LEFT = 120
_TOP = 54
_WIDTH = 930
_LINE_HEIGHT = 22
_HEADING_HEIGHT = 28
_GROUP_HEIGHT = _HEADING_HEIGHT + (len(PROXIES) + 1) * _LINE_HEIGHT
_LABEL_WIDTH = 90


def charted(rows: Sequence[Row], setups: Sequence[Setup] = SETUPS) -> dict[tuple[Setup, str], Row]:
    """Return the rows that have a bar, by their setup and their key in `PROXIES`."""
    measured = {(row.case, row.proxy): row for row in rows}
    return {
        (setup, proxy): row
        for setup in setups
        for proxy in PROXIES
        if (row := measured.get(setup.key(proxy)))
    }


def svg(rows: Sequence[Row]) -> str:
    """Return the chart, with a section for each of `GROUPS`."""
    height = _TOP + len(GROUPS) * _GROUP_HEIGHT + 10
    noisy = any(row.noisy for row in charted(rows).values())
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{_WIDTH}" height="{height}" fill="white"/>',
        text(8, 22, _TITLE),
        text(8, height - 10, _LEGEND + (_NOISY if noisy else "")),
    ]
    for index, (heading, setups) in enumerate(GROUPS.items()):
        y = _TOP + index * _GROUP_HEIGHT
        parts.append(text(8, y, heading, bold=True))
        parts += _section(rows, setups, top=y + _HEADING_HEIGHT)
    return "\n".join([*parts, "</svg>", ""])


def _section(rows: Sequence[Row], setups: Sequence[Setup], *, top: int) -> list[str]:
    """Draw a line for each proxy and a column for each setup."""
    bars = charted(rows, setups)
    highest = max((row.cpu_spread.high for row in bars.values()), default=0)
    column_width = (_WIDTH - _LEFT) // len(setups)
    scale = (column_width - _LABEL_WIDTH) / (highest or 1)
    parts = [
        text(8, top + line * _LINE_HEIGHT + 14, name, bold=proxy == OURS)
        for line, (proxy, name) in enumerate(PROXIES.items())
    ]
    for column, setup in enumerate(setups):
        x = _LEFT + column * column_width
        parts.append(text(x, top - 8, setup.title))
        nginx = bars.get((setup, "nginx"))
        baseline = nginx.cpu_us if nginx else None
        for line, proxy in enumerate(PROXIES):
            y = top + line * _LINE_HEIGHT
            if row := bars.get((setup, proxy)):
                parts += _bar(row, x=x, y=y, scale=scale, baseline=baseline)
            else:
                parts.append(text(x, y + 14, "no result"))
    return parts


def _bar(row: Row, *, x: int, y: int, scale: float, baseline: float | None) -> list[str]:
    median = row.cpu_spread.median
    label = f"{median:.0f} ({median / baseline:.1f}x)" if baseline else f"{median:.0f}"
    return bar(row.cpu_spread, label, x=x, y=y, scale=scale, ours=row.proxy.startswith(OURS))


def bar(spread: Spread, label: str, *, x: int, y: int, scale: float, ours: bool) -> list[str]:
    """Draw a bar for the median, a line from the lowest to the highest value, and a label."""
    color = _OUR_COLOR if ours else _OTHER_COLOR
    width = round(spread.median * scale)
    low = x + round(spread.low * scale)
    high = x + round(spread.high * scale)
    return [
        f'<rect x="{x}" y="{y}" width="{width}" height="18" fill="{color}"/>',
        f'<line x1="{low}" y1="{y + 9}" x2="{high}" y2="{y + 9}" stroke="black"/>',
        text(high + 5, y + 14, label),
    ]


def text(x: int, y: int, content: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x}" y="{y}"{weight}>{escape(content)}</text>'
