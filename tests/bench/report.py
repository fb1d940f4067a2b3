"""Formats the results as Markdown tables and as JSON.

Ratios are relative to the best variant of each other proxy in the same case.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict

from smartgw_hosts.ownership.clusters import owner
from tests.bench import plot
from tests.bench.cases import (
    CASES,
    DIRECT,
    IDLE,
    IDLE_DESCRIPTION,
    MAX_CLUSTERS,
    SCALE_CASES,
    TUNNEL,
)
from tests.bench.stats import Row, Spread

OTHERS = {
    "nginx": "nginx",
    "haproxy": "HAProxy",
    "envoy": "Envoy",
    "traefik": "Traefik",
    "caddy": "Caddy",
}
_FORWARDING = ("smartgw_forward", "smartgw_dead-owner", "nginx_forward", "envoy_forward")
CASE_DESCRIPTIONS = {
    **{case.name: case.description for case in CASES},
    IDLE: IDLE_DESCRIPTION,
    **{scale_case.name: scale_case.description for scale_case in SCALE_CASES},
}
_COLUMN_TITLES = (
    *("proxy", "CPU µs a request", "lowest to highest", "x nginx", "x Caddy", "requests/s"),
    *("p50 µs", "p99 µs", "core", "PSS MiB", "samples"),
)


def main_metric(row: Row) -> float | None:
    """Return a row's main metric: CPU per request, or memory per idle connection."""
    return row.idle_kib if row.case == IDLE else row.cpu_us


def family(row: Row) -> str:
    """Return the proxy name without its variant."""
    return row.proxy.partition("_")[0]


def best(rows: Sequence[Row], case: str, proxy: str) -> float | None:
    """Return the lowest value among a proxy's variants in a case, except forwards, or None."""
    found = [
        main_metric(row)
        for row in rows
        if row.case == case and family(row) == proxy and not row.proxy.startswith(_FORWARDING)
    ]
    return min((value for value in found if value is not None), default=None)


def comparison_value(rows: Sequence[Row], case: str, proxy: str) -> float | None:
    """Return the value to compare: our default configuration, or another proxy's best."""
    if proxy in OTHERS:
        return best(rows, case, proxy)
    variants = [proxy]
    if proxy == plot.OURS:
        # Not every case or run includes the default configuration.
        variants += [setup.ours for setup in plot.SETUPS]
    for variant in variants:
        if row := _row(rows, case, variant):
            return main_metric(row)
    return None


def ratio(value: float | None, base: float | None) -> str:
    """Format a ratio such as `1.52`, or return "" if either value is missing."""
    return f"{value / base:.2f}" if value is not None and base else ""


def with_range(spread: Spread, number: Callable[[float], str], unit: str = "") -> str:
    """Format a median and its range, such as `13 ms (11 to 20)`. An empty range is left out."""
    middle = f"{number(spread.median)}{unit}"
    low = number(spread.low)
    high = number(spread.high)
    return middle if low == high else f"{middle} ({low} to {high})"


def table(titles: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table, with all columns but the first aligned right."""
    rule = ["---", *("---:" for _ in titles[1:])]
    return "\n".join(f"| {' | '.join(line)} |" for line in (titles, rule, *lines))


def overview(rows: Sequence[Row]) -> str:
    """Format one line per case with the other proxies' best values, ours, and the ratios."""
    proxies = tuple(dict.fromkeys(map(family, rows)))
    lines = []
    for case in dict.fromkeys(row.case for row in rows):
        our_value = comparison_value(rows, case, "smartgw")
        values = [_number(comparison_value(rows, case, proxy)) for proxy in proxies]
        lines.append(
            [case, *values, *(ratio(our_value, best(rows, case, proxy)) for proxy in OTHERS)]
        )
    return table(["case", *proxies, *(f"x {name}" for name in OTHERS.values())], lines)


def clusters(rows: Sequence[Row]) -> str:
    """Model 1 to 32 clusters from the costs of a local request and a forward, if measured.

    10,000 apps get equal traffic, which enters evenly across the clusters. The busiest cluster sets
    the limit, and each end of a forward bears half of its cost.
    """
    local = comparison_value(rows, DIRECT, "smartgw")
    forward = comparison_value(rows, DIRECT, f"smartgw_forward-{MAX_CLUSTERS}")
    if local is None or forward is None:
        return ""
    apps = [f"app-{number}" for number in range(10_000)]
    lines = []
    for count in (1, 2, 3, 8, 16, MAX_CLUSTERS):
        ids = [f"cluster-{number}" for number in range(count)]
        owned = max(Counter(owner(app, ids) for app in apps).values()) / len(apps)
        entry_share = 1 / count
        forwarded = entry_share * (1 - owned) + (1 - entry_share) * owned
        busiest = entry_share * owned * local + forwarded * forward / 2
        mean = entry_share * local + (1 - entry_share) * forward
        lines.append(
            [str(count), f"{100 - 100 * entry_share:.0f} %", _number(mean), ratio(local, busiest)]
        )
    return table(["clusters", "forwarded", "CPU µs a request", "rate, x one cluster"], lines)


def forwards(rows: Sequence[Row]) -> str:
    """Format the cost of forwarding relative to a local request, if it was measured.

    The CPU time covers both gateways. They share one core, so the forwarding rate is for half a
    core each. Two chained instances of another proxy are compared with one.
    """
    lines = []
    for row in rows:
        if not row.proxy.startswith(_FORWARDING):
            continue
        local = _row(rows, row.case, family(row))
        healthy = _row(rows, row.case, f"{family(row)}_forward")
        hop = None
        if local is not None and local.p50_us is not None and row.p50_us is not None:
            hop = row.p50_us - local.p50_us
        lines.append(
            [
                f"{row.case}: {row.proxy.removeprefix('smartgw_')}",
                _number(row.cpu_us),
                ratio(row.cpu_us, None if local is None else local.cpu_us),
                _number(hop),
                ratio(row.rps, None if healthy is None else healthy.rps),
            ]
        )
    titles = ["case", "CPU µs a request", "x local", "p50 of the hop µs", "rate, x plain forward"]
    return table(titles, lines) if lines else ""


def tunnel(rows: Sequence[Row]) -> str:
    """Describe the cost of a tunnel relative to a direct connection, if both were measured."""
    tunneled, direct = (_row(rows, case, "smartgw") for case in (TUNNEL, DIRECT))
    if tunneled is None or direct is None:
        return ""
    ratio_text = ratio(tunneled.cpu_us, direct.cpu_us)
    return (
        f"A request to a host that dials the gateway costs {ratio_text} times one to a direct host."
    )


def _row(rows: Sequence[Row], case: str, proxy: str) -> Row | None:
    return next((row for row in rows if (row.case, row.proxy) == (case, proxy)), None)


def case_table(rows: Sequence[Row], case: str) -> str:
    """Format all results of one case."""
    nginx, caddy = best(rows, case, "nginx"), best(rows, case, "caddy")
    rows = [row for row in rows if row.case == case]
    if case == IDLE:
        titles = ["proxy", "KiB a connection", "x nginx", "x Caddy", "PSS MiB with all"]
        return table(titles, [_idle_line(row, nginx, caddy) for row in rows])
    return table(_COLUMN_TITLES, [_line(row, nginx, caddy) for row in rows])


def _line(row: Row, nginx: float | None, caddy: float | None) -> list[str]:
    discarded_note = f", {row.discarded} discarded" if row.discarded else ""
    return [
        row.proxy,
        _number(row.cpu_us),
        f"{_number(row.cpu_us_min)} to {_number(row.cpu_us_max)}",
        ratio(row.cpu_us, nginx),
        ratio(row.cpu_us, caddy),
        _number(row.rps),
        _number(row.p50_us),
        _number(row.p99_us),
        f"{100 * (row.used or 0):.0f} %",
        _number(row.pss_mib),
        f"{row.samples}{discarded_note}{', noisy' if row.noisy else ''}"
        + (f", **{row.errors} errors**" if row.errors else ""),
    ]


def _idle_line(row: Row, nginx: float | None, caddy: float | None) -> list[str]:
    value = row.idle_kib
    return [
        row.proxy,
        _number(value),
        ratio(value, nginx),
        ratio(value, caddy),
        _number(row.pss_mib),
    ]


def _number(value: float | None) -> str:
    """Format a number with at least three digits: 3.21, 32.1, 321, 32100."""
    if value is None:
        return ""
    return f"{value:.{max(0, 2 - len(str(int(abs(value)))) + 1)}f}"


def conditions(machine: Mapping[str, str], method: str) -> str:
    """Return the paragraph that says how and on which machine a run was measured."""
    details = "; ".join(f"{name}: {value}" for name, value in machine.items())
    return f"{method} {details}."


def document(
    machine: Mapping[str, str], rows: Sequence[Row], skipped: Mapping[str, str], method: str
) -> str:
    """Return all tables that a run prints."""
    parts = [conditions(machine, method)]
    parts += [f"{name} is missing: {reason}." for name, reason in skipped.items()]
    if rows:
        parts += [
            f"CPU µs a request ({IDLE}: KiB a connection), of the others the best variant:",
            overview(rows),
        ]
    if section := forwards(rows):
        parts += ["Forwards to another cluster, both gateways together:", section]
    if section := clusters(rows):
        parts += [
            "More clusters, simulated from these figures, if requests enter anywhere:",
            section,
        ]
    if section := tunnel(rows):
        parts.append(section)
    for case in dict.fromkeys(row.case for row in rows):
        parts += [f"### {case}: {CASE_DESCRIPTIONS[case]}", case_table(rows, case)]
    return "\n\n".join(parts) + "\n"


def replace_section(page: str, text: str, markers: tuple[str, str]) -> str:
    """Replace the text between a page's markers. Raises ValueError if they are missing."""
    before, begin, rest = page.partition(markers[0])
    _, end, after = rest.partition(markers[1])
    if not begin or not end:
        raise ValueError(f"the page has no {markers[0]} and {markers[1]}")
    return f"{before}{begin}\n\n{text}\n{end}{after}"


def results(machine: Mapping[str, str], rows: Sequence[Row]) -> dict[str, object]:
    """Return the results as a JSON object."""

    def rounded(row: Row) -> dict[str, object]:
        values: Mapping[str, object] = asdict(row)
        return {k: round(v, 3) if isinstance(v, float) else v for k, v in values.items()}

    return {"machine": dict(machine), "rows": [rounded(row) for row in rows]}
