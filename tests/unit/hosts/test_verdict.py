"""The verdict on a new version, from its answers and the old version's."""

import pytest

from smartgw_hosts.deploy.verdict import (
    NO_RESPONSE,
    REDIRECT_LOOP,
    STREAM_RESET,
    Answer,
    ComparedRead,
    decide,
    is_decided,
)


def read(path, new, old=None):
    old_answer = None if old is None else Answer(old)
    return ComparedRead(path=path, new=Answer(new), old=old_answer)


def home(new, old=None):
    return read("/", new, old)


GOOD = read("/cart", 200)
BAD = read("/cart", 500, 200)


@pytest.mark.parametrize(
    ("old", "accepted", "rejected"),
    [
        (200, [200, 302], [400, 401, 404, 500, STREAM_RESET, REDIRECT_LOOP, NO_RESPONSE]),
        (REDIRECT_LOOP, [200, REDIRECT_LOOP], [400, 500, NO_RESPONSE]),
        (404, [200, 401, 404], [400, 403, 421, 500, REDIRECT_LOOP, STREAM_RESET, NO_RESPONSE]),
        (401, [200, 401, 404], [400, 500, NO_RESPONSE]),
        (403, [200, 403], [400, 500, NO_RESPONSE]),
        (400, [200, 400], [500, NO_RESPONSE]),
        (STREAM_RESET, [200, 415, STREAM_RESET], [500, NO_RESPONSE]),
        (500, [200, 401, 404], [REDIRECT_LOOP, 400, 500, NO_RESPONSE]),
        (NO_RESPONSE, [200, 403, 404, STREAM_RESET], [400, 500, NO_RESPONSE]),
    ],
)
def test_without_links_the_home_page_decides(old, accepted, rejected):
    for new in accepted + rejected:
        verdict = decide([home(new, old)], has_health_check=False)
        assert verdict.is_accepted == (new in accepted), new


def test_a_health_check_counts_only_if_both_versions_answer_with_an_error():
    assert decide([home(503, 503)], has_health_check=True).is_accepted
    for new, old in ((500, 200), (500, 404), (500, NO_RESPONSE), (NO_RESPONSE, NO_RESPONSE)):
        assert not decide([home(new, old)], has_health_check=True).is_accepted


@pytest.mark.parametrize(
    ("reads", "is_accepted"),
    [
        pytest.param([home(200), BAD], False, id="the only other page fails"),
        pytest.param([home(200), *[read("/a", 400, 200)] * 10], False, id="4xx"),
        pytest.param([home(200), *[GOOD] * 7, *[BAD] * 3], True, id="a minority fails"),
        pytest.param([home(200), *[read("/feed", 503, 503)] * 10], True, id="fails in both"),
        pytest.param([home(200), read("/gone", 410, 410)], True, id="a dead link"),
        pytest.param([home(200), read("/staff", 403, 404)], True, id="a new private page"),
        pytest.param([home(200), read("/new", 500, 404)], False, id="a new page crashes"),
        pytest.param([home(200), *[read("/index.php", 404, 200)] * 5], False, id="missing page"),
    ],
)
def test_a_version_fails_if_it_mostly_fails_what_the_old_one_answers(reads, is_accepted):
    assert decide(reads, has_health_check=False).is_accepted == is_accepted


def test_the_verdict_waits_for_the_reads_that_could_change_it():
    assert not is_decided([], pending=1)
    assert not is_decided([GOOD], pending=1)
    assert not is_decided([BAD, BAD, GOOD], pending=2)
    assert is_decided([GOOD, GOOD], pending=1)
    assert is_decided([BAD, BAD], pending=1)


def test_the_verdict_says_what_was_seen():
    assert decide([home(200), BAD, BAD], has_health_check=True).text == (
        "failed 2 of 3 reads: /cart got status 500 from the new version, "
        "and status 200 from the old one"
    )
