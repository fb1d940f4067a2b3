"""Compressed model calls are decompressed within the limits for size and memory."""

import gzip
import json
import random
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from functools import partial
from pathlib import Path

import brotli
import pytest

from smartgw.features.models.data.decompression import CODINGS
from tests.support.gateways.budget_gateway import CHAT, BudgetGateway
from tests.support.gateways.gateway import Host

MIB = 1 << 20
COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "gzip": partial(gzip.compress, compresslevel=1),
    "deflate": partial(zlib.compress, level=1),
    "br": partial(brotli.compress, quality=2),
    "zstd": zstd.compress,
}
each_coding = pytest.mark.parametrize("coding", COMPRESSORS)


@pytest.fixture(scope="module")
def metered(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BudgetGateway]:
    settings = {"limits": {"buffered_body_bytes": 64 * MIB}}
    with BudgetGateway(tmp_path_factory.mktemp("compressed"), settings) as metered:
        yield metered


@pytest.fixture(scope="module")
def host(metered: BudgetGateway) -> Host:
    return metered.app(max_body=MIB)


def status(metered: BudgetGateway, host: Host, coding: str, body: bytes) -> int:
    return metered.call(host, body, CHAT, f"Content-Encoding: {coding}").status


def chat(padding: int = 0) -> bytes:
    user = random.Random(0).randbytes(padding).hex()
    messages = [{"role": "user", "content": "hi"}]
    return json.dumps({"messages": messages, "max_tokens": 5, "user": user}).encode()


def peak_memory(metered: BudgetGateway) -> int:
    text = Path(f"/proc/{metered.gateway.worker_pid}/status").read_text()
    return int(text.partition("VmHWM:")[2].split()[0]) * 1024


@each_coding
def test_the_host_gets_the_content(metered: BudgetGateway, host: Host, coding: str) -> None:
    for body in (chat(), chat(150_000).ljust(MIB)):
        assert status(metered, host, coding.upper(), COMPRESSORS[coding](body)) == 200
        assert host.upstream.requests[-1].body == body
        assert not host.upstream.requests[-1].header_values("content-encoding")


@pytest.mark.parametrize("coding", ["gzip", "zstd"])
def test_frames_are_concatenated(metered: BudgetGateway, host: Host, coding: str) -> None:
    body = b"".join(map(COMPRESSORS[coding], (chat()[:9], b"", chat()[9:])))
    assert status(metered, host, coding, body) == 200
    assert status(metered, host, coding, body + COMPRESSORS[coding](b"") * 2_000) == 400


def test_a_tiny_body_cannot_cause_a_long_parse(metered: BudgetGateway, host: Host) -> None:
    body = zstd.compress(b'{"messages": [%b[]]}' % (b"[]," * 300_000))
    assert status(metered, host, "zstd", body) == 413


@each_coding
def test_invalid_bodies_are_rejected(metered: BudgetGateway, host: Host, coding: str) -> None:
    body = COMPRESSORS[coding](chat())
    for damaged in (b"", body[:-1], body + b"trailing", chat()):
        assert status(metered, host, coding, damaged) == 400
    assert status(metered, host, f"{coding}, {coding}", COMPRESSORS[coding](body)) == 415


def test_a_large_window_is_rejected(metered: BudgetGateway, host: Host) -> None:
    assert status(metered, host, "br", brotli.compress(chat(), lgwin=23)) == 400
    encoder = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 24})
    assert status(metered, host, "zstd", encoder.compress(chat()) + encoder.flush()) == 400


@each_coding
def test_a_bomb_gets_413_in_bounded_memory(metered: BudgetGateway, host: Host, coding: str) -> None:
    bomb = COMPRESSORS[coding](chat(20_000) + bytes(64 * MIB))
    assert len(bomb) < MIB
    before = peak_memory(metered)
    assert status(metered, host, coding, bomb) == 413
    assert peak_memory(metered) - before < 32 * MIB
    # Other requests run between the steps.
    assert max(map(len, CODINGS[coding.encode()].decode([bomb]))) <= MIB // 8


def test_decompressed_bytes_count_toward_the_buffer_limit(metered: BudgetGateway) -> None:
    host = metered.app(max_body=128 * MIB)
    assert status(metered, host, "zstd", zstd.compress(chat(12_000).ljust(MIB)) * 100) == 503
    assert status(metered, host, "zstd", zstd.compress(chat())) == 200
