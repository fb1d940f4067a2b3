"""Short simulations of tenants that compete for domains and of many domains over several days."""

import pytest

from tests.e2e.drills import domain_days
from tests.e2e.drills import domain_lifecycles as domain_lives


@pytest.mark.usefixtures("long_nats_timeouts")
async def test_each_domain_has_one_owner() -> None:
    """7.4, 7.8: the loser of a race gets 409, and a new owner is served after one check.

    A leftover record proves nothing for a later app that reuses the ID.
    """
    assert await domain_lives.drill(races=10, lives=5)


def test_two_days_of_many_domains() -> None:
    """7.6: a name server gets at most 10 queries per second, and only changes are written.

    No domain changes owner while DNS is unavailable.
    """
    assert domain_days.drill(200)
