"""Which certificates a remote gateway may hold, and how they reach it."""

import pytest

from smartgw.base.reserved_names import Reserved
from smartgw.control.tenants.records import Tenant
from smartgw.features.apps.records import App
from smartgw.features.certificates.remote.messages import CertificateResponse
from smartgw.features.certificates.remote.ownership import tenants_of_names
from smartgw.features.domains.lifecycle import ClaimState
from smartgw.features.domains.records import DomainClaim
from smartgw.state.config_state import ConfigState
from smartgw.state.kinds import Record, key_of
from tests.support.gateways.gateway import identity_of


def claim(domain: str, app_id: str, state: ClaimState = ClaimState.ACTIVE) -> DomainClaim:
    return DomainClaim(domain, app_id, "a" * 32, state, mapped=True, since=1, requested_at=1)


@pytest.mark.parametrize(
    ("names", "owners"),
    [
        (["given.test", "proven.test", "*.wild.test"], {"acme"}),
        (["proven.test", "beta.test"], {"acme", "beta"}),
        (["proven.test", "nobody.test"], None),
        (["pending.test"], None),
        (["*.proven.test"], None),
        (["unproven.test"], None),
        (["shop.base.test"], None),
        (["shop"], None),
        ([], None),
    ],
)
def test_every_name_must_belong_to_a_tenant(names: list[str], owners: set[str] | None) -> None:
    records: list[Record] = [
        App("shop", tenant="acme", hostnames=("given.test",)),
        App("bank", tenant="beta", hostnames=("unproven.test",)),
        Tenant("beta", hostnames=5),
        claim("proven.test", "shop"),
        claim("*.wild.test", "shop"),
        claim("pending.test", "shop", ClaimState.PENDING),
        claim("beta.test", "bank"),
    ]
    state = ConfigState().with_change({key_of(record): record for record in records})[0]
    assert tenants_of_names(state, Reserved.of(["base.test"], []), names) == owners
    own_upload = tenants_of_names(state, Reserved.of(["base.test"], []), names, uploader="acme")
    assert own_upload == (owners if owners == {"acme"} else None)
    assert tenants_of_names(state, Reserved(), names, uploader="former") is None


def test_a_response_is_bound_to_its_signer_gateway_and_request() -> None:
    cluster = identity_of("cluster")
    response = CertificateResponse(
        gateway="edge",
        nonce="1",
        index_version="",
        index={},
        orders_version="",
        orders={},
        certificates=(),
    )
    data = response.signed(cluster)
    keys = [cluster.public_key]
    assert CertificateResponse.verified(data, keys, gateway="edge", nonce="1") == response
    for gateway, nonce in (("other", "1"), ("edge", "2")):
        with pytest.raises(ValueError, match="different request"):
            CertificateResponse.verified(data, keys, gateway=gateway, nonce=nonce)
    with pytest.raises(ValueError, match="foreign_key"):
        CertificateResponse.verified(
            response.signed(identity_of("forger")), keys, gateway="edge", nonce="1"
        )


def test_a_source_of_version_0_1_promises_no_certificate() -> None:
    """A redirect would lock out the hostnames for which it never sends one."""
    fields = {"index_version": "", "index": {}, "orders_version": "", "orders": {}}
    response = CertificateResponse(gateway="edge", nonce="1", certificates=(), **fields)
    assert not response.plan.includes("acme", is_verified_domain=False)
