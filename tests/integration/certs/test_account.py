"""Tests for an ACME account against Pebble, a real CA that rejects 15% of nonces."""

import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

import pytest
from acme import client, messages

from smartgw_certs.account import (
    ORDER_TIMEOUT,
    Account,
    ChallengeProof,
    ExternalAccount,
    OrderFailed,
    OrderRequest,
    new_account_key,
)
from smartgw_certs.admission import ChallengeType
from smartgw_certs.checks import load_certificate
from smartgw_certs.identifier import identifier
from smartgw_certs.schedule import (
    IssuedCertificate,
    NextAction,
    Period,
    Step,
    decide_retry,
    renewal_time,
)
from tests.support.certs.acme2certifier import CAA_IDENTITY, EXTERNAL_KEY, PROFILES, Acme2Certifier
from tests.support.certs.pebble import Pebble

pytestmark = pytest.mark.needs("pebble")


@pytest.fixture(scope="module")
def pebble() -> Iterator[Pebble]:
    with Pebble(PEBBLE_VA_ALWAYS_VALID="1") as server:
        yield server


def test_a_certificate_for_a_domain_and_its_wildcard(pebble: Pebble) -> None:
    """Both names are validated by two simultaneous TXT values at the same DNS name."""
    published: list[ChallengeProof] = []
    key = new_account_key()
    account = Account(pebble.directory, key, pebble.ca_file)
    names = ["smart-app.example", "*.smart-app.example"]
    chain, private = account.order(OrderRequest(names, [ChallengeType.DNS]), published.extend)
    assert load_certificate(chain, private, time.time(), names).names == frozenset(names)
    assert {proof.domain for proof in published} == {"smart-app.example"}
    assert len({proof.answer for proof in published}) == 2
    # The account is permanent because CAA records refer to it.
    second_result = Account(pebble.directory, key, pebble.ca_file)
    second_result.order(OrderRequest(["shop.example.com"], [ChallengeType.HTTP]), published.extend)
    assert second_result.ensure_registered().account == account.ensure_registered().account != ""
    assert published[-1].answer.startswith(f"{published[-1].token}.")


def test_challenges_can_be_validated_in_turn(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first value is validated before the second replaces it, and each has a full deadline."""
    events: list[object] = []
    poll = client.ClientV2.poll_authorizations

    def recording_poll(ca: client.ClientV2, order: Any, deadline: datetime) -> Any:
        assert deadline >= published_at[-1] + ORDER_TIMEOUT
        result = poll(ca, order, deadline)
        events.append([authorization.body.status.name for authorization in result.authorizations])
        return result

    def publish_one(proofs: Sequence[ChallengeProof]) -> Sequence[ChallengeProof]:
        events.append(len(proofs))
        published_at.append(datetime.now())
        return proofs[1:]

    published_at: list[datetime] = []
    monkeypatch.setattr(client.ClientV2, "poll_authorizations", recording_poll)
    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    names = ["turns.example", "*.turns.example"]
    chain, key = account.order(OrderRequest(names, [ChallengeType.DNS]), publish_one)
    assert load_certificate(chain, key, time.time(), names).names == frozenset(names)
    assert events == [2, ["valid"], 1, ["valid"]]


def test_a_contact_that_the_ca_does_not_store_is_not_reported_as_updated(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = new_account_key()
    Account(pebble.directory, key, pebble.ca_file).ensure_registered()
    monkeypatch.setattr(client.ClientV2, "update_registration", lambda _, account, __: account)
    account = Account(pebble.directory, key, pebble.ca_file, contact="ops@example.com")
    assert not account.update_contact()


def test_the_system_trust_store_applies_without_a_ca_file(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(pebble.ca_file))
    with pytest.raises(OrderFailed, match="not trusted"):
        Account(pebble.directory, new_account_key(), None).ensure_registered()
    monkeypatch.delenv("REQUESTS_CA_BUNDLE")
    monkeypatch.setenv("SSL_CERT_FILE", str(pebble.ca_file))
    assert Account(pebble.directory, new_account_key(), None).ensure_registered().account


def test_ca_errors_are_classified(pebble: Pebble) -> None:
    """A rejection counts as a failure for the hostname, but an unreachable CA does not."""

    def fail_if_called(_: Sequence[ChallengeProof]) -> None:
        raise AssertionError("there is nothing to prove")

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    with pytest.raises(OrderFailed) as rejection:
        account.order(
            OrderRequest(["under_score.example.com"], [ChallengeType.HTTP]), fail_if_called
        )
    assert rejection.value.consequence.action is NextAction.RETRY_LATER
    account.order(
        OrderRequest(["shop.example.com"], [ChallengeType.HTTP]), lambda _: None
    )  # other hostnames are unaffected
    unreachable_account = Account("https://localhost:1/dir", new_account_key(), pebble.ca_file)
    with pytest.raises(
        OrderFailed, match=r"cannot be reached \((Connection refused|Cannot assign|Network)"
    ) as unreachable:
        unreachable_account.order(
            OrderRequest(["shop.example.com"], [ChallengeType.HTTP]), fail_if_called
        )
    assert unreachable.value.consequence.action is NextAction.PAUSE_ALL


def test_replaces_is_omitted_if_the_ca_lacks_renewal_information(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some CAs reject an order that has a field they did not advertise (mod_md 406)."""
    sent: list[object] = []
    post = client.ClientNetwork.post

    def recording_post(
        network: client.ClientNetwork, url: str, payload: object, **options: object
    ) -> object:
        sent.append(payload)
        return post(network, url, payload, **options)

    monkeypatch.setattr(client.ClientNetwork, "post", recording_post)
    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    order_request = OrderRequest(
        ["shop.example.com"], [ChallengeType.HTTP], replaces="aYhba4dGQEH.AIdl"
    )
    account.order(order_request, lambda _: None)
    assert any(isinstance(payload, messages.NewOrder) for payload in sent)


@pytest.fixture(scope="module")
def ca() -> Iterator[Acme2Certifier]:
    with Acme2Certifier(external=True) as server:
        yield server


def test_a_renewal_names_the_certificate_it_replaces(ca: Acme2Certifier) -> None:
    """Renewal happens within the CA's suggested window, with a safety margin."""
    external = ExternalAccount("smartgw", EXTERNAL_KEY)
    account = Account(ca.directory, new_account_key(), external=external)
    assert account.ensure_registered().caa_identities == (CAA_IDENTITY,)
    (profile,) = PROFILES
    proofs: list[ChallengeProof] = []
    names, methods = ["shop.example.com"], [ChallengeType.DNS_PERSIST, ChallengeType.HTTP]
    chain, key = account.order(OrderRequest(names, methods, profile), proofs.extend)
    assert proofs == []
    id, parsed = identifier(chain), load_certificate(chain, key, time.time())
    validity = Period(int(parsed.not_before), int(parsed.not_after))
    window, second_result = account.renewal_window(id)
    assert window is not None
    assert window.end == validity.end
    assert (
        renewal_time(IssuedCertificate(id, validity), window)
        <= validity.end - (validity.end - validity.start) // 6
    )
    assert 60 <= second_result <= 86_400
    for _ in range(2):
        # The second time, the CA rejects `replaces` but still issues the certificate (acmebot
        # 1183).
        account.order(OrderRequest(names, methods, "unknown", id), proofs.extend)
    orders = ca.orders()
    assert [order.get("replaces") for order in orders] == [None, id, id, None]
    assert [order.get("profile") for order in orders] == [profile, None, None, None]


def test_a_ca_can_require_external_account_binding(ca: Acme2Certifier) -> None:
    """A missing binding is reported to the operator and is not a hostname failure."""
    account = Account(ca.directory, new_account_key())
    with pytest.raises(OrderFailed) as rejection:
        account.ensure_registered()
    assert rejection.value.consequence.action is NextAction.OPERATOR


def test_a_certificate_of_another_account_is_renewed() -> None:
    """Let's Encrypt rejects the replacement with `unauthorized` (go-acme/lego 2789)."""
    assert (
        decide_retry(Step.ORDER, 403, "unauthorized", replaces=True).action
        is NextAction.WITHOUT_REPLACES
    )
    assert decide_retry(Step.ORDER, 403, "unauthorized").action is NextAction.RETRY_LATER


def test_an_expired_challenge_does_not_block_later_orders(
    pebble: Pebble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the CA rejects a challenge response, the next order succeeds without intervention.

    See cert-manager 4676, 5434 and 8847.
    """
    answer = client.ClientV2.answer_challenge

    def answer_expired_challenge(
        ca: client.ClientV2, challenge_body: messages.ChallengeBody, response: Any
    ) -> object:
        # The test cannot wait for an expiry, so it names a challenge that pebble does not know.
        return answer(ca, challenge_body.update(uri=f"{challenge_body.uri}-gone"), response)

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    order_request = OrderRequest(["ended.example.com"], [ChallengeType.HTTP])
    monkeypatch.setattr(client.ClientV2, "answer_challenge", answer_expired_challenge)
    with pytest.raises(OrderFailed, match="404") as rejection:
        account.order(order_request, lambda _: None)
    assert rejection.value.consequence.action is NextAction.RETRY_LATER
    monkeypatch.undo()
    chain, key = account.order(order_request, lambda _: None)
    assert load_certificate(chain, key, time.time()).names == {"ended.example.com"}


def test_an_abandoned_order_does_not_block_later_orders(pebble: Pebble) -> None:
    """Challenges are not persisted, so an expired one cannot block renewals."""

    def fail(_: Sequence[ChallengeProof]) -> None:
        raise InterruptedError

    account = Account(pebble.directory, new_account_key(), pebble.ca_file)
    order_request = OrderRequest(["again.example.com"], [ChallengeType.HTTP])
    with pytest.raises(InterruptedError):
        account.order(order_request, fail)
    chain, key = account.order(order_request, lambda _: None)
    assert load_certificate(chain, key, time.time()).names == {"again.example.com"}


def test_the_contact_address_is_set_and_updated(pebble: Pebble) -> None:
    """The account stays the same, and a rejected address does not block orders."""
    key = new_account_key()

    def account(contact: str | None) -> Account:
        return Account(pebble.directory, key, pebble.ca_file, contact=contact)

    url = account("first@example.com").ensure_registered().account
    assert not account("first@example.com").update_contact()
    changed = account("second+acme@example.com")
    assert changed.update_contact()
    assert changed.ensure_registered().account == url
    assert not account(None).update_contact()
    rejected = account("not an address")
    with pytest.raises(OrderFailed, match="invalidContact"):
        rejected.update_contact()
    assert rejected.order(OrderRequest(["shop.example.com"], [ChallengeType.HTTP]), lambda _: None)
    assert not account("second+acme@example.com").update_contact()


def test_an_untrusted_ca_is_named_as_the_cause(pebble: Pebble) -> None:
    with pytest.raises(OrderFailed, match=r"not trusted.*acme\.tls_ca"):
        Account(pebble.directory, new_account_key()).ensure_registered()
