"""Waits for the gateways to complete a change of the membership."""

import time
from collections.abc import Callable
from typing import Final

from smartgw.client import progress
from smartgw.client.client import ApiClient
from smartgw.client.errors import CommandError
from smartgw.features.gateways.membership import Membership

TIMEOUT_SECONDS: Final = 300.0
_POLL_SECONDS: Final = 0.5


def wait_until[T](what: str, poll: Callable[[], T | None], timeout: float = TIMEOUT_SECONDS) -> T:
    """Return the first true result of `poll`.

    Errors are retried, because gateways and NATS servers restart during a change.

    Args:
        what: Completes the phrase "waiting for".

    Raises:
        CommandError: The timeout has passed.
    """
    deadline = time.monotonic() + timeout
    with progress.waiting(f"waiting for {what} ..."):
        while True:
            cause = ""
            try:
                if result := poll():
                    return result
            except CommandError as error:
                cause = f" ({error})"
            if time.monotonic() >= deadline:
                raise CommandError(
                    f"timed out waiting for {what}{cause}. See `smartgw gateways` and `smartgw "
                    "status`, and then run this command again to continue."
                )
            time.sleep(_POLL_SECONDS)


def fetch_membership(api: ApiClient) -> Membership:
    return Membership.from_json(api.get("/api/v3/membership"))


def wait_for_machine(api: ApiClient, machine_id: str, state: str) -> Membership:
    """Wait until a machine is in a state, or has no record if the state is "absent"."""

    def poll() -> Membership | None:
        membership = fetch_membership(api)
        machine = membership.machine(machine_id)
        return membership if state == ("absent" if machine is None else machine.state) else None

    goal = "removed" if state == "absent" else state
    return wait_until(f'"{machine_id}" to be {goal}', poll)
