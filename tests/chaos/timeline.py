"""Renders a history as a timeline of steps, client errors and reported problems."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from html import escape
from typing import NamedTuple

from tests.chaos.checker import RECOVERY_SECONDS, Result
from tests.chaos.history import Event, History, Request
from tests.chaos.schedule import FAULTS, STOPS

_LABEL_WIDTH = 290
_PLOT_WIDTH = 780
_ROW_HEIGHT = 16
_FAULT = "#7c3aed"
_OPERATION = "#0369a1"
_ERROR = "#dc2626"
_PROBLEM = "#d97706"
_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; max-width: 70rem; margin: 2rem auto; padding: 0 1rem }
table { border-collapse: collapse; width: 100% }
th, td { border-bottom: 1px solid #ddd; padding: .3rem .6rem; text-align: left }
td { vertical-align: top; white-space: pre-wrap }
svg { width: 100%; height: auto }
"""
IMPACT_COLUMNS = ("Step", "Duration", "Reads", "Writes", "Model calls", "Changes", "Recovery")


class _Bar(NamedTuple):
    start: float
    end: float
    color: str
    tooltip: str


_Row = tuple[str, list[_Bar]]
"""A label and its bars. A row without bars is a heading."""


def page(history: History, results: dict[str, Result]) -> str:
    """Return a self-contained HTML report."""
    failed = any(result.violations for result in results.values())
    title = f"Chaos test {'failed' if failed else 'passed'}"
    checks = [
        (name, f"{result.checked:,}", "\n".join(result.violations) or "none")
        for name, result in results.items()
    ]
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>
<h1>{title}</h1>
<p>{len(history.requests):,} requests in {history.duration:.0f} seconds.
Repeat this schedule with <code>{escape(history.command)}</code>. Hover over a bar for details.</p>
{chart(history)}
<h2>Checks</h2>
{_table(("Check", "Facts checked", "Violations"), checks)}
<h2>Client impact</h2>
<p>Failed requests, from the start of each step until {RECOVERY_SECONDS} seconds after its end.
Recovery is the time from the end of the step until the last failed request was sent.
Steps that overlap share their failures.</p>
{_table(IMPACT_COLUMNS, (impact(history, event) for event in history.events))}
</html>
"""


def impact(history: History, event: Event) -> list[str]:
    """Return the cells of `IMPACT_COLUMNS` for one step."""
    requests = [
        request
        for request in history.requests
        if event.start <= request.end and request.start <= event.end + RECOVERY_SECONDS
    ]
    cells = [str(event.step), f"{event.end - event.start:.0f} s"]
    for kinds in (("read",), ("write",), ("model",), ("create-key", "revoke-key")):
        failures = [request.failed for request in requests if request.kind in kinds]
        cells.append(f"{sum(failures)} of {len(failures)}")
    last_failure = max((request.start for request in requests if request.failed), default=0)
    return [*cells, f"{max(0, last_failure - event.end):.1f} s"]


def chart(history: History) -> str:
    """Return the timeline as SVG."""
    rows = [*_step_rows(history), *_error_rows(history), *_problem_rows(history)]
    width = _LABEL_WIDTH + _PLOT_WIDTH + 30
    height = (len(rows) + 2) * _ROW_HEIGHT
    scale = _PLOT_WIDTH / history.duration
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img"'
        ' aria-label="Timeline" font-family="sans-serif" font-size="11" fill="#111">',
        f'<rect width="{width}" height="{height}" fill="#fff"/>',
    ]
    for second in range(0, int(history.duration), 60 * (1 + int(history.duration // 1200))):
        x = _LABEL_WIDTH + second * scale
        parts.append(f'<path d="M{x:.0f} {_ROW_HEIGHT}V{height}" stroke="#ddd"/>')
        parts.append(f'<text x="{x:.0f}" y="12" text-anchor="middle">{second} s</text>')
    for number, (label, bars) in enumerate(rows, 2):
        y = number * _ROW_HEIGHT
        style = 'x="16"' if bars else 'x="6" font-weight="bold"'
        parts.append(f'<text {style} y="{y}">{escape(label)}</text>')
        parts.append(f'<path d="M6 {y + 4}H{width}" stroke="#f1f1f1"/>')
        parts += [
            f'<rect x="{_LABEL_WIDTH + bar.start * scale:.1f}" y="{y - 9}" height="10"'
            f' width="{max(2, (bar.end - bar.start) * scale):.1f}" fill="{bar.color}">'
            f"<title>{bar.start:.0f} to {bar.end:.0f} s: {escape(bar.tooltip)}</title></rect>"
            for bar in bars
        ]
    return "\n".join([*parts, "</svg>\n"])


def _step_rows(history: History) -> Iterable[_Row]:
    yield "Faults (purple) and operations (blue)", []
    for event in history.events:
        color = _FAULT if event.step.kind in (*FAULTS, *STOPS) else _OPERATION
        yield str(event.step), [_Bar(event.start, event.end, color, str(event.step))]


def _error_rows(history: History) -> Iterable[_Row]:
    yield "Client errors", []
    bursts: dict[str, list[list[Request]]] = defaultdict(list)
    for request in history.requests:
        if request.failed:
            kind = request.kind if request.kind in ("read", "write") else "other request"
            row = bursts[f"{kind}s through {request.gateway}"]
            if not row or request.start > row[-1][-1].start + 3:
                row.append([])
            row[-1].append(request)
    for label, row in sorted(bursts.items()):
        yield label, [_Bar(burst[0].start, burst[-1].start, _ERROR, _tally(burst)) for burst in row]


def _tally(requests: list[Request]) -> str:
    errors = Counter(f"{request.error or request.status} ({request.app})" for request in requests)
    return ", ".join(f"{number} {error}" for error, number in errors.most_common(5))


def _problem_rows(history: History) -> Iterable[_Row]:
    yield "Problems in smartgw status", []
    rows: dict[str, list[_Bar]] = defaultdict(list)
    for report in history.statuses:
        for problem in report.problems:
            bars = rows[problem.id]
            if bars and report.time < bars[-1].end + 5:
                bars[-1] = bars[-1]._replace(end=report.time)
            else:
                bars.append(_Bar(report.time, report.time, _PROBLEM, problem.text))
    yield from sorted(rows.items())


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["".join(f"<th>{column}</th>" for column in columns)]
    lines += ["".join(f"<td>{escape(cell)}</td>" for cell in row) for row in rows]
    return "<table>" + "\n".join(f"<tr>{line}</tr>" for line in lines) + "</table>"
