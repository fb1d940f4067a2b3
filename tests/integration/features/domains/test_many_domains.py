"""Tenants who want the same domains, and days of many domains, as far as each run can show them."""

import pytest

from tests.e2e.drills import domain_days, domain_lives


@pytest.mark.usefixtures("steady_bus")
async def test_each_name_has_one_holder() -> None:
    """7.4, 7.8: of two who race one is told 409, a record that was left behind proves nothing for
    the heir of an app's id, and a new owner is served after one look.
    """
    assert await domain_lives.drill(races=10, lives=5)


def test_two_days_of_many_domains() -> None:
    """7.6: a name server is asked 10 times a second at most, nothing is written that is not new,
    and no domain moves while the DNS is silent.
    """
    assert domain_days.drill(200)
