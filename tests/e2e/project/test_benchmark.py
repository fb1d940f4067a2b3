"""Tests that the benchmarks run and count what they claim to."""

import contextlib
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from smartgw.base.build import native
from tests.bench import installation, load, proc
from tests.bench.cases import CASES, TUNNELED
from tests.bench.proxies import PROXIES
from tests.bench.rig import Cores, Rig, RunningProxy
from tests.support.gateways.gateway import wait_until
from tests.support.machines.internet import can_create_namespaces
from tests.support.processes.children import ProcessGuard
from tests.support.processes.servers import alive

pytestmark = [pytest.mark.slow, pytest.mark.needs("nginx"), pytest.mark.needs("wrk")]


@contextlib.contextmanager
def after_load(name: str) -> Iterator[RunningProxy]:
    """Start a proxy and send it requests. At the end, check that all its processes exit."""
    (proxy,) = (proxy for proxy in PROXIES if proxy.name == name)
    (case,) = (case for case in CASES if case.name == TUNNELED)
    available = os.sched_getaffinity(0)
    cores = Cores(proxy=max(available), load=min(available))
    with (
        contextlib.closing(ProcessGuard()) as guard,
        TemporaryDirectory() as folder,  # tmp_path is too long for a machine's Unix sockets.
        Rig(Path(folder), guard, cores, tls=True) as rig,
    ):
        rig.start([(proxy, None)])
        (running,) = rig.running
        result = load.run(case, running.site.tls_port, 3, None)
        assert result.requests > 0
        assert result.errors == 0
        assert not any(log.stat().st_size for log in running.site.folder.rglob("access.log"))
        pids = proc.tree(running.pid)
        yield running
    wait_until(lambda: not any(map(alive, pids)), description="all processes to exit")


def measured_programs(running: RunningProxy) -> Counter[str]:
    return Counter(Path(f"/proc/{pid}/comm").read_text().strip() for pid in proc.tree(running.pid))


@pytest.mark.parametrize("machines", [1, 3])
def test_every_process_of_an_installation_is_measured(machines: int) -> None:
    with after_load(f"smartgw_init-{machines}") as running:
        # Valkey forks briefly to save its data or to synchronize a replica.
        wait_until(lambda: measured_programs(running)["valkey-server"] == machines)
        programs = measured_programs(running)
        assert programs["nats-server"] == machines
        # Each machine also has a supervisor, a control process and a worker, and there is one host.
        assert programs.total() >= 5 * machines + 1
        host = Path(f"/proc/{running.pid}")
        assert "\0host\0" in (host / "cmdline").read_text()
        assert f"{native.VARIABLE}=off" not in (host / "environ").read_text().split("\0")
        if machines > 1:
            assert installation.counter(running.site, "smartgw_redis_checks_total") > 0


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.needs(name))
        for name in ("nginx", "haproxy", "envoy", "traefik", "caddy")
    ],
)
def test_both_proxies_of_a_chain_are_measured(name: str) -> None:
    with after_load(f"{name}_chain") as running:
        assert measured_programs(running)[name] == 2


@pytest.mark.needs("sshd")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.needs(name)) for name in ("nginx", "caddy")]
)
def test_a_proxy_and_both_ends_of_its_ssh_tunnel_are_measured(name: str) -> None:
    with after_load(f"{name}_ssh") as running:
        assert measured_programs(running).keys() >= {name, "ssh", "sshd"}


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
def test_the_model_benchmark_runs_without_litellm() -> None:
    command = [sys.executable, "-m", "tests.bench", "models", "--rounds=2"]
    output = subprocess.check_output(command, cwd=load.ROOT, text=True)
    assert re.search(r"^\| Smart Gateway \|( \S+ ms \|){3}$", output, re.MULTILINE)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
@pytest.mark.needs("haproxy")
@pytest.mark.needs("h2load")
@pytest.mark.needs("nsd")
@pytest.mark.needs("dnsperf")
def test_the_feature_benchmark_runs_each_kind_of_load_next_to_its_peers() -> None:
    if not can_create_namespaces():
        pytest.skip("creating network namespaces requires root")
    rows = ("keys", "jwt", "zstd-20k", "websocket-100", "grpc-100", "model-small", "sdk", "dns-udp")
    command = [sys.executable, "-m", "tests.bench", "features", "--rounds=1", *rows]
    output = subprocess.check_output(command, cwd=load.ROOT, text=True)
    assert len(re.findall(r"^\| .* \d+ ms \|$", output, re.MULTILINE)) == len(rows)
    assert re.search(r"^\| JWT \| .*s \| Envoy, .*x plain \|", output, re.MULTILINE)
