"""A damaged file never brings back an older state, and is repaired or reported with a remedy."""

import random
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import product

import pytest

from tests.support.apps.upstreams import Upstream, serve
from tests.support.damage.files import DAMAGES, KINDS, damage, files_by_kind, remove_message
from tests.support.damage.remedies import recover
from tests.support.damage.site import PRIVATE, Site
from tests.support.machines.installation import InstalledMachine
from tests.support.plugins.searches import Search

pytestmark = [pytest.mark.slow, pytest.mark.search, pytest.mark.timeout(900)]

TOGETHER = {
    "derived": (
        "generated",
        "runtime",
        "bucket_indexes",
        "applied_options",
        "host_notes",
        "milestones",
    ),
    "copies": ("gateway_copies", "gateway_notes", "counters", "host_keys"),
    "setup": ("membership", "keys", "settings", "hosts", "nats_journal"),
    "other_blocks": ("certificate_blocks", "usage_blocks"),
}
"""Kinds that share a case, because the repair of one does not repair another."""
TARGETS = {
    "state_blocks": PRIVATE,
    "certificate_blocks": b'"chain"',
    # Damage that leaves usable settings cannot be told from an edit.
    "settings": b"[nats]",
}
"""Where to damage a kind of file, instead of at a random place."""
GROUPS = TOGETHER | {
    kind: (kind,) for kind in KINDS if not any(kind in kinds for kinds in TOGETHER.values())
}


@pytest.fixture(scope="module", params=[1, 3], ids=["one", "three"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    with closing(Upstream(serve)) as app, ExitStack() as stack:
        machines = [
            stack.enter_context(InstalledMachine(folder, f"gw-{n}", address=f"127.0.0.{n}"))
            for n in range(1, request.param + 1)
        ]
        yield Site(folder, machines, app.address)


def start_and_recover(site: Site, *, has_copies: bool) -> None:
    try:
        with site.intruder():
            for machine in site.machines:
                machine.start()
            recover(site, has_copies=has_copies)
    finally:
        site.stop()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every combination with --search, and otherwise only two."""
    if "group" in metafunc.fixturenames:
        cases = [("state_blocks", "cut"), ("setup", "bit")]
        if metafunc.config.getoption("search"):
            cases = list(product(GROUPS, DAMAGES))
        metafunc.parametrize(("group", "how"), cases)


def test_recovery(site: Site, search: Search, group: str, how: str) -> None:
    rng = random.Random(f"{search.seed} {group} {how}")
    site.reset()
    files = files_by_kind(site.first.directory.root)
    if group.startswith("raft") and not site.others:
        assert not files[group], "a single server has no Raft files"
        return
    for kind in GROUPS[group]:
        assert files[kind], f"there is no file of the kind {kind}"
        for file in files[kind]:
            # The private app keeps its host, or no intruder could ever get a response from it.
            if "vault" not in file.name:
                damage(file, how, TARGETS.get(kind), rng)
    start_and_recover(site, has_copies=True)


def test_a_machine_can_be_set_up_again_without_a_copy_of_the_file(site: Site) -> None:
    site.reset()
    site.first.directory.machine_key.write_text("")
    start_and_recover(site, has_copies=False)


def test_a_gap_in_a_replica_does_not_last(site: Site) -> None:
    site.reset()
    block = files_by_kind(site.first.directory.root)["certificate_blocks"][-1]
    remove_message(block, b"$KV.smartgw-certs.certificates.")
    start_and_recover(site, has_copies=False)
