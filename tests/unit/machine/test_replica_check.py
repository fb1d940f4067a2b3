"""A replica counts as damaged only if it keeps having fewer keys than every other."""

from smartgw.machine.supervisor.nats.replica_check import CONFIRM_SECONDS, ReplicaCheck

OTHERS = ({"certs": 5, "state": 9}, {"certs": 5, "state": 8}, {"usage": 1})


def test_a_lasting_difference_is_reported_until_it_ends() -> None:
    check = ReplicaCheck()
    check.observe({"certs": 4, "state": 8}, OTHERS, 0)
    assert check.damaged == []
    check.observe({"certs": 4, "state": 8}, OTHERS, CONFIRM_SECONDS)
    assert (check.damaged, check.has_passed) == (["certs"], False)
    check.observe({"certs": 5, "state": 8}, OTHERS, CONFIRM_SECONDS + 1)
    assert (check.damaged, check.has_passed) == ([], True)


def test_replicas_that_lag_at_different_times_pass() -> None:
    check = ReplicaCheck()
    check.observe({"certs": 4, "state": 9}, OTHERS, 0)
    check.observe({"certs": 5, "state": 7}, OTHERS, CONFIRM_SECONDS)
    assert (check.damaged, check.has_passed) == ([], True)
