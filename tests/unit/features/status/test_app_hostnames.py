"""An app is live as long as one of its own hostnames works."""

import pytest

from smartgw.control.live_status import LiveState, Status
from smartgw.features.status.apps.decide import SERVED, fault, with_hostnames

EXPIRED = Status(state=LiveState.DOWN, reason="certificate_expired", message="Expired.", since=0)


@pytest.mark.parametrize(
    ("serving", "hostnames", "expected"),
    [
        (SERVED, {}, ("live", None)),
        (SERVED, {"a": SERVED, "b": EXPIRED}, ("degraded", "certificate_expired")),
        (SERVED, {"b": EXPIRED}, ("down", "certificate_expired")),
        (fault("app_retired", "shop"), {"a": SERVED, "b": EXPIRED}, ("down", "app_retired")),
    ],
)
def test_hostnames(
    serving: Status, hostnames: dict[str, Status], expected: tuple[str, str | None]
) -> None:
    status = with_hostnames(serving, hostnames)
    assert (status.state, status.reason) == expected
