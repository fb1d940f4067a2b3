"""Tests for an ACME account against Pebble, a real CA that rejects 15% of nonces."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

import pytest
from acme import client, messages

from smartgw_certs.account import (
    Account,
    ChallengeProof,
    ExternalAccount,
    OrderFailed,
    OrderWanted,
    new_account_key,
)
from smartgw_certs.admission import Way
from smartgw_certs.checks import read
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import Issued, Period, Step, Then, consequence, renewal
from tests.support.certs.acme2certifier import EXTERNAL_KEY, PROFILES, SIGNS_AS, Acme2Certifier
from tests.support.certs.pebble import Pebble


@pytest.fixture(scope="module")
def pebble() -> Iterator[Pebble]:
    with Pebble(PEBBLE_VA_ALWAYS_VALID="1") as server:
        yield server


def test_a_certificate_for_a_domain_and_its_wildcard(pebble: Pebble) -> None:
    """9.1: both names are validated by two simultaneous TXT values at the same DNS name."""
    seen: list[ChallengeProof] = []
    key = new_account_key()
    account = Account(pebble.directory, key, pebble.ca_file)
    names = ["smart-app.example", "*.smart-app.example"]
    chain, private = account.order(OrderWanted(names, [Way.DNS]), seen.extend)
    assert read(chain, private, time.time(), names).names == frozenset(names)
    assert {proof.domain for proof in seen} == {"smart-app.example"}
    assert len({proof.answer for proof in seen}) == 2
    # 9.5: the account is permanent because CAA records refer to it.
    again = Account(pebble.directory, key, pebble.ca_file)
    again.order(OrderWanted(["shop.example.com"], [Way.HTTP]), seen.extend)
    assert again.ask().account == account.ask().account != ""
    assert seen[-1].answer.startswith(f"{seen[-1].token}.")


def test_what_the_authority_refuses_has_a_consequence(pebble: Pebble) -> None:
    """9.6: a rejection counts as a failure for the hostname, but an unreachable CA does not."""

    def never(_: Sequence[ChallengeProof]) -> None:
        raise AssertionError("there is nothing to prove")

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    with pytest.raises(OrderFailed) as refused:
        account.order(OrderWanted(["under_score.example.com"], [Way.HTTP]), never)
    assert refused.value.consequence.then is Then.LATER
    account.order(
        OrderWanted(["shop.example.com"], [Way.HTTP]), lambda _: None
    )  # other hostnames are unaffected
    silent = Account("https://localhost:1/dir", new_account_key(), pebble.ca_file)
    with pytest.raises(OrderFailed, match="cannot be reached") as away:
        silent.order(OrderWanted(["shop.example.com"], [Way.HTTP]), never)
    assert away.value.consequence.then is Then.ALL_WAIT


def test_an_authority_without_renewal_information_is_told_no_replacement(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """9.3: some CAs reject an order that has a field they did not advertise (mod_md 406)."""
    sent: list[object] = []
    post = client.ClientNetwork.post

    def noted(network: client.ClientNetwork, url: str, told: object, **options: object) -> object:
        sent.append(told)
        return post(network, url, told, **options)

    monkeypatch.setattr(client.ClientNetwork, "post", noted)
    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    wanted = OrderWanted(["shop.example.com"], [Way.HTTP], replaces="aYhba4dGQEH.AIdl")
    account.order(wanted, lambda _: None)
    assert any(isinstance(one, messages.NewOrder) for one in sent)


@pytest.fixture(scope="module")
def authority() -> Iterator[Acme2Certifier]:
    with Acme2Certifier(external=True) as server:
        yield server


def test_a_renewal_names_what_it_replaces(authority: Acme2Certifier) -> None:
    """9.3, 9.6: renewal happens within the CA's suggested window, with a safety margin."""
    external = ExternalAccount("smartgw", EXTERNAL_KEY)
    account = Account(authority.directory, new_account_key(), external=external)
    assert account.ask().signs_as == (SIGNS_AS,)
    (profile,) = PROFILES
    proofs: list[ChallengeProof] = []
    names, ways = ["shop.example.com"], [Way.DNS_PERSIST, Way.HTTP]
    chain, key = account.order(OrderWanted(names, ways, profile), proofs.extend)
    assert proofs == []
    id, found = identifier(chain), read(chain, key, time.time())
    life = Period(int(found.not_before), int(found.not_after))
    window, again = account.renewal_window(id)
    assert window is not None
    assert window.end == life.end
    assert renewal(Issued(id, life), window) <= life.end - (life.end - life.start) // 6
    assert 60 <= again <= 86_400
    for _ in range(2):
        # The second time, the CA rejects `replaces` but still issues the certificate (acmebot
        # 1183).
        account.order(OrderWanted(names, ways, "unknown", id), proofs.extend)
    orders = authority.orders()
    assert [order.get("replaces") for order in orders] == [None, id, id, None]
    assert [order.get("profile") for order in orders] == [profile, None, None, None]


def test_an_authority_may_want_an_external_account(authority: Acme2Certifier) -> None:
    """9.6: a missing binding is reported to the operator and is not a hostname failure."""
    account = Account(authority.directory, new_account_key())
    with pytest.raises(OrderFailed) as refused:
        account.ask()
    assert refused.value.consequence.then is Then.OPERATOR


def test_a_certificate_of_another_account_is_renewed() -> None:
    """9.6: Let's Encrypt rejects the replacement with `unauthorized` (go-acme/lego 2789)."""
    assert consequence(Step.ORDER, 403, "unauthorized", replaces=True).then is Then.WITHOUT_REPLACES
    assert consequence(Step.ORDER, 403, "unauthorized").then is Then.LATER


def test_a_challenge_that_is_gone_stops_no_later_order(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """9.6: when the CA rejects a challenge response, the next order succeeds without intervention.

    See cert-manager 4676, 5434 and 8847.
    """
    answer = client.ClientV2.answer_challenge

    def late(authority: client.ClientV2, asked: messages.ChallengeBody, response: Any) -> object:
        # The test cannot wait for an expiry, so it names a challenge that pebble does not know.
        return answer(authority, asked.update(uri=f"{asked.uri}-gone"), response)

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    wanted = OrderWanted(["ended.example.com"], [Way.HTTP])
    monkeypatch.setattr(client.ClientV2, "answer_challenge", late)
    with pytest.raises(OrderFailed, match="404") as refused:
        account.order(wanted, lambda _: None)
    assert refused.value.consequence.then is Then.LATER
    monkeypatch.undo()
    chain, key = account.order(wanted, lambda _: None)
    assert read(chain, key, time.time()).names == {"ended.example.com"}


def test_an_abandoned_order_stops_no_later_one(pebble: Pebble) -> None:
    """9.6: challenges are not persisted, so an expired one cannot block renewals."""

    def fail(_: Sequence[ChallengeProof]) -> None:
        raise InterruptedError

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    wanted = OrderWanted(["again.example.com"], [Way.HTTP])
    with pytest.raises(InterruptedError):
        account.order(wanted, fail)
    chain, key = account.order(wanted, lambda _: None)
    assert read(chain, key, time.time()).names == {"again.example.com"}


def test_the_contact_address_is_set_and_updated(pebble: Pebble) -> None:
    """9.5: the account stays the same, and a rejected address does not block orders."""
    key = new_account_key()

    def account(contact: str | None) -> Account:
        return Account(pebble.directory, key, pebble.ca_file, contact=contact)

    url = account("first@example.com").ask().account
    assert not account("first@example.com").update_contact()
    changed = account("second+acme@example.com")
    assert changed.update_contact()
    assert changed.ask().account == url
    assert not account(None).update_contact()
    rejected = account("not an address")
    with pytest.raises(OrderFailed, match="invalidContact"):
        rejected.update_contact()
    assert rejected.order(OrderWanted(["shop.example.com"], [Way.HTTP]), lambda _: None)
    assert not account("second+acme@example.com").update_contact()
