"""What `init` says about a missing certificate."""

from smartgw.machine.init.apps import describe_failure

FAILED = {
    "name": "shop.example.com",
    "state": "missing",
    "reason": "connection: timeout",
    "hint": "open port 80",
    "next_order_at": "1970-01-01T01:00:00Z",
}


def test_a_failure_comes_with_the_next_attempt_and_the_retry_command() -> None:
    text = describe_failure(FAILED, now=1)
    assert "1970-01-01 01:00 UTC" in text
    assert text.endswith("smartgw certs renew shop.example.com")


def test_an_old_failure_is_not_reported_while_it_is_being_retried() -> None:
    assert describe_failure(FAILED, now=3_600) == ""
    assert describe_failure({**FAILED, "state": "ordering"}, now=1) == ""
