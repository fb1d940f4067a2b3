"""A plot of the results as SVG: the CPU time of a request at four proxies, in four cases.

Pure. The figures come from report.py.
"""

from collections.abc import Sequence
from xml.sax.saxutils import escape

from tests.bench.report import compared
from tests.bench.stats import Row

_PROXIES = {"nginx": "nginx", "smartgw": "Smart Gateway", "envoy": "Envoy", "caddy": "Caddy"}
_CASES = {
    "get-1k-c32": "HTTP/1.1",
    "tls-get-1k-c32": "HTTPS",
    "http2-s32": "HTTP/2",
    "new-connections": "New connections",
}
_TITLE = "CPU time for a request of 1 KiB, in µs. Shorter is better."
_OURS, _OTHERS = "#d1495b", "#aab2bd"
_LEFT, _TOP, _COLUMN, _LINE, _LONGEST = 125, 62, 165, 24, 120


def svg(rows: Sequence[Row]) -> str:
    """Return a line for each proxy and a column for each case. All bars have one scale."""
    bars = [
        (_LEFT + column * _COLUMN, _TOP + line * _LINE, proxy, value)
        for column, case in enumerate(_CASES)
        for line, proxy in enumerate(_PROXIES)
        if (value := compared(rows, case, proxy))
    ]
    scale = _LONGEST / max((value for *_, value in bars), default=1.0)
    width, height = _LEFT + len(_CASES) * _COLUMN, _TOP + len(_PROXIES) * _LINE + 8
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        'font-family="sans-serif" font-size="13">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        _text(8, 22, _TITLE, bold=True),
    ]
    for column, name in enumerate(_CASES.values()):
        parts.append(_text(_LEFT + column * _COLUMN, _TOP - 10, name))
    for line, (proxy, name) in enumerate(_PROXIES.items()):
        parts.append(_text(8, _TOP + line * _LINE + 14, name, bold=proxy == "smartgw"))
    for x, y, proxy, value in bars:
        length, colour = round(value * scale), _OURS if proxy == "smartgw" else _OTHERS
        parts.append(f'<rect x="{x}" y="{y}" width="{length}" height="18" fill="{colour}"/>')
        parts.append(_text(x + length + 5, y + 14, f"{value:.0f}"))
    return "\n".join([*parts, "</svg>", ""])


def _text(x: int, y: int, text: str, *, bold: bool = False) -> str:
    weight = ' font-weight="bold"' if bold else ""
    return f'<text x="{x}" y="{y}"{weight}>{escape(text)}</text>'
