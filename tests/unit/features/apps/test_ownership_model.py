"""The ownership protocol keeps its guarantees in every ordering, and needs each safeguard."""

import pytest

from tests.support.clusters.ownership_model import CLUSTERS, Model, Safeguard
from tests.support.plugins.searches import Search

pytestmark = pytest.mark.search


@pytest.mark.parametrize("cluster", CLUSTERS)
def test_no_write_reaches_a_former_owner(search: Search, cluster: str) -> None:
    assert Model(cluster, depth=search.length(short=2, long=5)).search() is None


@pytest.mark.slow
@pytest.mark.parametrize("safeguard", Safeguard, ids=lambda each: each.name.lower())
def test_each_safeguard_is_needed(safeguard: Safeguard) -> None:
    assert any(Model(cluster, depth=4, without=safeguard).search() for cluster in CLUSTERS)
