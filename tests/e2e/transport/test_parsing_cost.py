"""Untrusted input cannot stall a gateway by costing more CPU than its size justifies.

The inputs are in tests/support/fuzzing/costly_inputs.py and the limits in
tests/support/fuzzing/cost.py. `./run bench parsing-cost` measures every header with every value,
and its `--fuzz` option searches for more costly inputs.
"""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from smartgw.base.jwks import parse_keys
from smartgw.proxy.auth.jwt import key_set
from smartgw.proxy.log_line import Formatter
from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import HeadLimits
from tests.support.fuzzing import cost as work
from tests.support.fuzzing import costly_inputs as work_inputs
from tests.support.fuzzing.cost import Meter, Site
from tests.support.fuzzing.costly_inputs import COSTLIEST_UNITS, MESSAGE_BYTES, RECORD_BYTES, Input
from tests.support.gateways.gateway import Cluster, identity_of
from tests.support.samples.access_log import entry

TOLERANCE_FACTOR = 3
"""Multiplier for the limit, because concurrent tests disturb the measurements.

`./run bench parsing-cost` compares costs with the exact limit.
"""


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Iterator[Site]:
    """The gateway and app to measure."""
    instance = Site(cluster)
    yield instance
    instance.stop()


@pytest.fixture(scope="module")
def baseline_cost(site: Site) -> float:
    """The CPU seconds that an ordinary request costs."""
    return site.plain()


def find_costly_inputs(meter: Meter, inputs: Iterable[Input], baseline_cost: float) -> list[str]:
    """Describe the inputs that cost too much."""
    descriptions = [
        finding.violation(TOLERANCE_FACTOR * baseline_cost)
        for finding in work.measure_inputs(meter, inputs, baseline_cost)
    ]
    assert len(descriptions) > 5
    return [fault for fault in descriptions if fault]


def test_descriptor_table_is_preallocated(site: Site) -> None:
    """The descriptor table is preallocated, because growing it stalls all requests."""
    status = Path(f"/proc/{site.gateway.worker_pid}/status").read_text()
    assert int(status.partition("FDSize:")[2].split()[0]) >= 1_024


def test_request_cost_is_bounded(site: Site, baseline_cost: float) -> None:
    """No target, header or body costs over 45 ordinary requests or outgrows its size."""
    assert (
        find_costly_inputs(
            work.RequestMeter(site), work_inputs.requests(COSTLIEST_UNITS), baseline_cost
        )
        == []
    )


def test_sticky_cookie_cost_is_bounded(baseline_cost: float) -> None:
    """Finding the sticky cookie among thousands of cookies is cheap."""
    assert find_costly_inputs(work.sticky_sessions(), work_inputs.COOKIES, baseline_cost) == []


def test_host_response_cost_is_bounded(site: Site, baseline_cost: float) -> None:
    """No response header from a hostile host is too expensive to process."""
    assert (
        find_costly_inputs(
            work.ResponseMeter(site), work_inputs.responses(COSTLIEST_UNITS), baseline_cost
        )
        == []
    )


@pytest.mark.parametrize("tcp", [False, True])
def test_dns_packet_cost_is_bounded(baseline_cost: float, tcp: bool) -> None:
    """No DNS packet is too expensive to process, whatever it contains."""
    assert find_costly_inputs(work.packets(tcp=tcp), work_inputs.PACKETS, baseline_cost) == []


@pytest.mark.parametrize("apps", [(), ("*",), work_inputs.PATTERNS])
def test_host_message_cost_is_bounded(baseline_cost: float, apps: tuple[str, ...]) -> None:
    """A NATS message stays cheap regardless of the number of apps and patterns."""
    inputs = (
        *work_inputs.in_json(work.description, MESSAGE_BYTES),
        *work_inputs.apps(work.description, MESSAGE_BYTES),
    )
    assert find_costly_inputs(work.signed_messages(*apps), inputs, baseline_cost) == []


def test_app_record_cost_is_bounded(baseline_cost: float) -> None:
    """No app record in the state store is too expensive to parse."""
    inputs = (
        *work_inputs.in_json(work.app_record, RECORD_BYTES),
        *work_inputs.names(work.app_record, RECORD_BYTES),
    )
    assert find_costly_inputs(work.records(work.APP_KEY), inputs, baseline_cost) == []


def test_enrollment_record_cost_is_bounded(baseline_cost: float) -> None:
    """No enrollment record is too expensive to parse."""
    inputs = (
        *work_inputs.in_json(work.enrollment_record, RECORD_BYTES),
        *work_inputs.apps(work.enrollment_record, RECORD_BYTES),
    )
    assert find_costly_inputs(work.records(work.ENROLLMENT_KEY), inputs, baseline_cost) == []


def test_credential_cost_is_bounded(baseline_cost: float) -> None:
    """No unsigned token is too expensive to reject."""
    keys = parse_keys(key_set((identity_of("issuer").public_key,)).encode())
    assert find_costly_inputs(work.tokens(keys), work_inputs.TOKENS, baseline_cost) == []


@pytest.mark.parametrize("unit", work_inputs.UNITS.values(), ids=work_inputs.UNITS)
def test_log_line_size_is_proportional_to_request_size(unit: bytes) -> None:
    """A log line is at most twice the size of its request, plus a fixed overhead."""
    target, agent = work_inputs.filled(unit, 8_000), work_inputs.filled(unit, 1_000)
    line, failed = Formatter().lines([entry(target=target, user_agent=agent)], 0.0)
    assert not failed
    assert len(line) <= 2 * (len(target) + len(agent)) + 600
    assert target.startswith(json.loads(line)["uri"].removesuffix("...").encode("latin-1"))


def bytewise_trailer_cost(size: int) -> float:
    """Return the CPU seconds needed to parse `size` bytes of trailers, one byte at a time."""
    data = b"0\r\na: " + b"x" * size

    def feed(_: bytes) -> None:
        body = ChunkedBody(HeadLimits())
        for offset in range(len(data)):
            body.feed(data[offset : offset + 1])

    return min(work.FunctionMeter(feed).cost(data, 1) for _ in range(3))


def test_fragmented_message_is_parsed_in_linear_time() -> None:
    """Earlier data is never rescanned, however small the fragments are."""
    assert bytewise_trailer_cost(16_000) <= 2 * 8 * bytewise_trailer_cost(2_000)


def test_fragmented_request_head_is_parsed_in_linear_time(site: Site) -> None:
    """Ten times as many reads of a request head cost about ten times as much.

    The ratio can be slightly higher, because the kernel coalesces fragments when it can.
    """

    def cost(size: int) -> float:
        head = work_inputs.request(work_inputs.UNKNOWN_HOSTNAME, b"/", b"a: " + b"x" * size)
        before = site.cpu_seconds()
        with site.gateway.downstream(timeout=60) as client:
            for offset in range(len(head)):
                client.send(head[offset : offset + 1])
            assert client.read_response().status == 404
        return site.cpu_seconds() - before

    assert min(cost(15_000) for _ in range(3)) <= 2 * 10 * max(cost(1_500) for _ in range(3))
