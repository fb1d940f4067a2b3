"""Untrusted input cannot stall a gateway by costing more CPU than its size justifies.

The inputs are in tests/support/fuzzing/costly_inputs.py and the limits in
tests/support/fuzzing/cost.py. `./run prove slow-table` measures every header with every value, and
`./run prove slow-inputs` searches for more costly inputs.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from smartgw.base.jwks import parse_keys
from smartgw.proxy.auth.jwt import key_set
from smartgw.proxy.log_line import Formatter
from smartgw_hosts.http.chunked import ChunkedBody
from smartgw_hosts.http.heads import HeadLimits
from tests.support.access_log import entry
from tests.support.fuzzing import cost as work
from tests.support.fuzzing import costly_inputs as work_inputs
from tests.support.fuzzing.cost import Meter, Site
from tests.support.fuzzing.costly_inputs import HARDEST, MESSAGE_BYTES, RECORD_BYTES, Input
from tests.support.gateway import Cluster, identity_of

ROOM = 3
"""Multiplier for the limit, because concurrent tests disturb the measurements.

`./run prove slow-table` enforces the exact limit.
"""


@pytest.fixture(scope="module")
def site(cluster: Cluster) -> Iterator[Site]:
    """The gateway and app to measure."""
    made = Site(cluster)
    yield made
    made.stop()


@pytest.fixture(scope="module")
def plain(site: Site) -> float:
    """The CPU seconds that an ordinary request costs."""
    return site.plain()


def faults(meter: Meter, inputs: Iterable[Input], plain: float) -> list[str]:
    """Describe the inputs that cost too much."""
    found = [finding.fault(ROOM * plain) for finding in work.look_at_all(meter, inputs, plain)]
    assert len(found) > 5
    return [fault for fault in found if fault]


def test_no_connection_waits_for_a_larger_table_of_descriptors(site: Site) -> None:
    """9.4: growing the table would stall all requests several times early in a flood."""
    status = Path(f"/proc/{site.gateway.pid}/status").read_text()
    assert int(status.partition("FDSize:")[2].split()[0]) >= 1_024


def test_requests(site: Site, plain: float) -> None:
    """3.11: no target, header or body costs over 45 ordinary requests or outgrows its size."""
    assert faults(work.Asked(site), work_inputs.requests(HARDEST), plain) == []


def test_cookies_of_apps_that_keep_their_callers(plain: float) -> None:
    """3.7: finding the sticky cookie among thousands of cookies is cheap."""
    assert faults(work.kept_callers(), work_inputs.COOKIES, plain) == []


def test_answers_of_hosts(site: Site, plain: float) -> None:
    """3.5: no response header from a hostile host is too expensive to process."""
    assert faults(work.Answered(site), work_inputs.answers(HARDEST), plain) == []


@pytest.mark.parametrize("tcp", [False, True])
def test_packets(plain: float, tcp: bool) -> None:
    """8.4: no DNS packet is too expensive to process, whatever it contains."""
    assert faults(work.packets(tcp=tcp), work_inputs.PACKETS, plain) == []


@pytest.mark.parametrize("apps", [(), ("*",), work_inputs.PATTERNS])
def test_messages_of_hosts(plain: float, apps: tuple[str, ...]) -> None:
    """1.4: a NATS message stays cheap regardless of the number of apps and patterns."""
    inputs = (
        *work_inputs.in_json(work.description, MESSAGE_BYTES),
        *work_inputs.apps(work.description, MESSAGE_BYTES),
    )
    assert faults(work.signed_messages(*apps), inputs, plain) == []


def test_records_of_apps(plain: float) -> None:
    """3.2: no app record in the state store is too expensive to parse."""
    inputs = (
        *work_inputs.in_json(work.app_record, RECORD_BYTES),
        *work_inputs.names(work.app_record, RECORD_BYTES),
    )
    assert faults(work.records(work.APP_KEY), inputs, plain) == []


def test_records_of_enrollments(plain: float) -> None:
    """1.4: no enrollment record is too expensive to parse."""
    inputs = (
        *work_inputs.in_json(work.enrollment_record, RECORD_BYTES),
        *work_inputs.apps(work.enrollment_record, RECORD_BYTES),
    )
    assert faults(work.records(work.ENROLLMENT_KEY), inputs, plain) == []


def test_credentials(plain: float) -> None:
    """10.2: no unsigned token is too expensive to reject."""
    keys = parse_keys(key_set((identity_of("issuer").public_key,)).encode())
    assert faults(work.tokens(keys), work_inputs.TOKENS, plain) == []


@pytest.mark.parametrize("unit", work_inputs.UNITS.values(), ids=work_inputs.UNITS)
def test_a_line_of_the_log_is_about_as_long_as_its_request(unit: bytes) -> None:
    """11.3: a log line is at most twice the size of its request, plus a fixed overhead."""
    target, agent = work_inputs.filled(unit, 8_000), work_inputs.filled(unit, 1_000)
    line, failed = Formatter().lines([entry(target=target, user_agent=agent)], 0.0)
    assert not failed
    assert len(line) <= 2 * (len(target) + len(agent)) + 600
    assert target.startswith(json.loads(line)["uri"].removesuffix("...").encode("latin-1"))


def pieces(size: int) -> float:
    """Return the CPU seconds needed to parse `size` bytes of trailers, one byte at a time."""
    data = b"0\r\na: " + b"x" * size

    def feed(_: bytes) -> None:
        body = ChunkedBody(HeadLimits())
        for place in range(len(data)):
            body.feed(data[place : place + 1])

    return min(work.Called(feed).cost(data, 1) for _ in range(3))


def test_a_message_in_small_pieces() -> None:
    """3.11: earlier data is never rescanned, however small the fragments are."""
    assert pieces(16_000) <= 2 * 8 * pieces(2_000)


def test_a_head_in_small_pieces(site: Site) -> None:
    """3.11: ten times as many reads of a request head cost about ten times as much.

    The ratio can be slightly higher, because the kernel coalesces fragments when it can.
    """

    def cost(size: int) -> float:
        head = work_inputs.request(work_inputs.NOBODY, b"/", b"a: " + b"x" * size)
        before = site.used()
        with site.gateway.downstream(timeout=60) as client:
            for place in range(len(head)):
                client.send(head[place : place + 1])
            assert client.read_response().status == 404
        return site.used() - before

    assert min(cost(15_000) for _ in range(3)) <= 2 * 10 * max(cost(1_500) for _ in range(3))
