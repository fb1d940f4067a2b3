"""Which of the tenants with one name a row of usage belongs to."""

from datetime import UTC, date, datetime

import pytest

from smartgw.features.tenants.former import FormerTenants
from smartgw.features.usage.formats import (
    UsageTable,
    filter_document,
    read_document,
    write_document,
)
from smartgw.features.usage.owners import with_owners
from smartgw.telemetry.usage_row import UsageKey
from tests.support.samples.usage import metered


def at(day: int, hour: int) -> float:
    return datetime(2027, 1, day, hour, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("day", "since", "owner"),
    [
        (4, "", "acme~2027-01-05"),
        (5, "", "acme~2027-01-05"),
        (5, str(at(5, 11)), "acme~2027-01-05"),
        (5, str(at(5, 13)), "acme~2027-01-20"),
        (6, "", "acme~2027-01-20"),
        (20, str(at(20, 12)), "acme"),
        (21, "", "acme"),
    ],
)
def test_a_row_belongs_to_the_tenant_of_its_time(day: int, since: str, owner: str) -> None:
    former = FormerTenants({"acme": [at(20, 12), at(5, 12)]})
    keys = [UsageKey("shop", "key", tenant=name, since=since) for name in ("acme", "beta")]
    submitted = filter_document(write_document([metered(key, calls=1) for key in keys]), bool)
    table = UsageTable.of([*read_document(submitted)])
    assert with_owners(table, date(2027, 1, day), former).labels("tenant") == [owner, "beta"]


def test_a_remote_gateway_cannot_break_reports_with_an_invalid_time() -> None:
    document = write_document([metered(UsageKey("shop", "key", since="noon"), calls=1)])
    with pytest.raises(ValueError, match="time"):
        filter_document(document, bool)
