"""Custom domains on real gateways, from the claim to the first request (contract 7).

The gateways host the zones that contain the proofs, so no separate name server is needed.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.commands.main import main
from tests.support.gateway import Cluster, Gateway, wait_until
from tests.support.servers import Nats

ZONE = "/api/v3/dns/zones/example.com"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Two gateways with shared state, one of them with workers, and hosts for two apps."""
    nats = Nats(jetstream=True).start()
    made = Cluster(nats=nats, enrolled=4)
    try:
        changes = {"state": {"bucket": "smartgw"}}
        made.start(Gateway(made, changes), Gateway(made, {**changes, "processes": {"workers": 2}}))
        for app in ("shop", "blog"):
            made.host(app=app)
            call(made, f"/api/v3/apps/{app}", "PUT", {}, 201)
        call(made, ZONE, "PUT", {"nameservers": ["ns1.example.com."]}, 201)
        yield made
    finally:
        made.stop()
        nats.stop()


def call(
    cluster: Cluster, path: str, method: str = "GET", body: object = None, status: int = 200
) -> Any:
    """Call the first gateway's API as the local operator."""
    found, text = cluster.gateways[0].internal(path, method, body)
    assert found == status, text
    return json.loads(text) if text else None


def record(cluster: Cluster, expected: dict[str, str], *, there: bool = True) -> None:
    """Create the DNS record that a claim expects, or remove it."""
    path = f"{ZONE}/rrsets/{expected['name']}./{expected['type']}"
    if not there:
        call(cluster, path, "DELETE")
        return
    value = json.dumps(expected["value"]) if expected["type"] == "TXT" else expected["value"] + "."
    call(cluster, path, "PUT", {"ttl": 60, "rdata": [value]}, 201)


def path_of(app: str, domain: str) -> str:
    return f"/api/v3/apps/{app}/domains/{domain}"


def expected(claim: dict[str, Any], proof: str) -> dict[str, str]:
    """Return the DNS record that a claim expects for the given proof."""
    return next(one for one in claim["expected"] if one["proof"] == proof)


def served(cluster: Cluster, hostname: str) -> set[int]:
    """Return the statuses that the gateways respond with for this hostname."""
    return {gateway.request(hostname).status for gateway in cluster.gateways}


@pytest.mark.parametrize("proof", ["cname", "txt", "delegation"])
def test_a_proven_domain_is_served_by_every_gateway(cluster: Cluster, proof: str) -> None:
    """7.1, 7.5: all gateways serve a domain once its record is set, until it is released."""
    domain = f"{proof}.example.com"
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    assert (claim["state"], claim["zone"]) == ("pending", "example.com")
    assert served(cluster, domain) == {404}
    wanted = expected(claim, proof)
    assert wanted["name"].removesuffix(".example.com") == wanted["host"]
    record(cluster, wanted)
    claim = call(cluster, f"{path_of('shop', domain)}/check", "POST")
    assert (claim["state"], claim["served"], claim["hint"]) == ("active", True, "")
    wait_until(lambda: served(cluster, domain) == {200})
    call(cluster, path_of("shop", domain), "DELETE", status=204)
    wait_until(lambda: served(cluster, domain) == {404})


def test_the_first_look_says_what_is_wrong(cluster: Cluster) -> None:
    """7.7: the error names the wrong record, where it was found, and what to enter.

    Other platforms silently drop unverified domains (Azure/static-web-apps 432).
    """
    domain = "wrong.example.com"
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    wanted = expected(claim, "txt")
    record(cluster, {**wanted, "name": f"{wanted['name']}.example.com"})
    claim = call(cluster, f"{path_of('shop', domain)}/check", "POST")
    assert claim["reason"] == "wrong_name"
    assert f"{wanted['name']}.example.com" in claim["hint"]
    assert f"set TXT {wanted['host']} to {wanted['value']}" in claim["hint"]
    steps = call(cluster, f"/api/v3/explain?host={domain}")["steps"]
    (told,) = [step["result"] for step in steps if step["step"] == "domain"]
    assert told == f"{domain} is claimed by shop, pending: {claim['hint']}"
    cluster.gateways[0].internal(path_of("shop", domain), "DELETE")


def test_a_domain_moves_by_its_dns_alone(cluster: Cluster) -> None:
    """7.8: a domain moves only once DNS points to the new tenant; the old one is notified."""
    domain = "contested.example.com"
    first = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    record(cluster, expected(first, "txt"))
    assert call(cluster, f"{path_of('shop', domain)}/check", "POST")["served"]
    second = call(cluster, path_of("blog", domain), "PUT", {}, 201)
    record(cluster, expected(second, "cname"))
    second = call(cluster, f"{path_of('blog', domain)}/check", "POST")
    assert (second["state"], second["served"]) == ("proven", False)
    refused = call(cluster, path_of("blog", domain), "PUT", {}, 409)["error"]
    assert refused["reason"] == "name_taken"
    assert "shop" not in refused["message"].replace(domain, "")
    record(cluster, expected(first, "txt"), there=False)
    assert call(cluster, path_of("blog", domain), "PUT", {})["served"]
    before = call(cluster, path_of("shop", domain))
    assert (before["state"], before["taken"]) == ("released", True)


def test_a_domain_moves_between_apps_of_one_tenant(cluster: Cluster) -> None:
    """7.8: a service can move a domain immediately, without changing its DNS records."""
    domain, tenant = "moving.example.com", {"tenant": "acme"}
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of('shop', domain)}/check", "POST")["served"]
    source = {"from": "shop"}
    assert call(cluster, path_of("blog", domain), "PUT", source, 409)["error"]["reason"] == (
        "name_taken"
    )
    for app in ("shop", "blog"):
        call(cluster, f"/api/v3/apps/{app}", "PUT", tenant)
    moved = call(cluster, path_of("blog", domain), "PUT", source)
    assert moved["served"]
    assert expected(moved, "cname") == expected(claim, "cname")
    assert call(cluster, path_of("shop", domain))["expected"] == []
    assert call(cluster, f"{path_of('blog', domain)}/check", "POST")["state"] == "active"
    assert call(cluster, path_of("blog", domain), "PUT", source)["served"]


@pytest.mark.parametrize("how", ["deleted", "released"])
def test_a_name_that_was_given_up_is_free(cluster: Cluster, how: str) -> None:
    """7.8: a new claim needs only DNS proof, and the previous holder is notified.

    On other platforms, deleted projects keep their names (vercel/vercel 16661 and 3492,
    neocities/neocities 265, readthedocs/readthedocs.org 2009), or a dangling CNAME lets anyone take
    them over (EdOverflow/can-i-take-over-xyz 183).
    """
    domain, app = f"{how}.example.com", f"left-{how}"
    call(cluster, f"/api/v3/apps/{app}", "PUT", {}, 201)
    claim = call(cluster, path_of(app, domain), "PUT", {}, 201)
    record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of(app, domain)}/check", "POST")["served"]
    gone = f"/api/v3/apps/{app}" if how == "deleted" else path_of(app, domain)
    call(cluster, gone, "DELETE", status=204)
    claim = call(cluster, path_of("blog", domain), "PUT", {}, 201)
    wait_until(lambda: call(cluster, path_of("blog", domain))["reason"] == "other_value")
    wait_until(lambda: served(cluster, domain) == {404})
    record(cluster, expected(claim, "txt"))
    assert call(cluster, f"{path_of('blog', domain)}/check", "POST")["served"]
    before = call(cluster, path_of(app, domain))
    assert (before["state"], before["taken"]) == ("released", True)


def test_a_deleted_app_leaves_nothing_to_who_gets_its_id(cluster: Cluster) -> None:
    """7.4, 7.8: the token is deleted with the app, so a dangling CNAME proves nothing."""
    domain = "left.example.com"
    call(cluster, "/api/v3/apps/gone", "PUT", {}, 201)
    claim = call(cluster, path_of("gone", domain), "PUT", {}, 201)
    record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of('gone', domain)}/check", "POST")["served"]
    call(cluster, "/api/v3/apps/gone", "DELETE", status=204)
    call(cluster, "/api/v3/apps/gone", "PUT", {}, 201)
    wait_until(lambda: served(cluster, domain) == {404})
    assert call(cluster, path_of("gone", domain))["state"] == "released"
    again = call(cluster, path_of("gone", domain), "PUT", {})
    assert expected(again, "cname") != expected(claim, "cname")
    assert not call(cluster, f"{path_of('gone', domain)}/check", "POST")["served"]


def test_what_can_be_no_domain(cluster: Cluster) -> None:
    """7.3: the rejection includes a machine-readable reason."""
    for name, fault in (("github.io", "public_suffix"), ("x.smart-app.test", "own_name")):
        refused = call(cluster, path_of("shop", name), "PUT", {}, 400)["error"]
        assert (refused["reason"], refused["cause"]) == ("bad_domain", fault)
    call(cluster, path_of("nobody", "x.example.com"), "PUT", {}, 404)


def test_the_commands(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """12.4: the commands print records in a DNS provider's format, and the check results."""
    gateway = cluster.gateways[0]
    monkeypatch.setenv("SMARTGW_ENDPOINT", f"127.0.0.1:{gateway.internal_port}")
    domain = "cli.example.com"
    assert main(["domains", "create", domain, "--app", "shop", "--no-wait"]) == 0
    said = capsys.readouterr().out
    claim = call(cluster, path_of("shop", domain))
    wanted = expected(claim, "cname")
    assert f"Type   CNAME\n    Name   cli\n    Value  {wanted['value']}.\n" in said
    assert len(said.splitlines()) < 12
    assert main(["domains", "show", domain]) == 0
    assert expected(claim, "txt")["value"] in capsys.readouterr().out
    # A zone apex cannot have a CNAME, so it needs an additional record for its traffic.
    assert main(["domains", "create", "example.com", "--app", "shop", "--no-wait"]) == 0
    target = call(cluster, path_of("shop", "example.com"))["target"]
    assert f"Name   @\n    Value  {target}.\n" in capsys.readouterr().out
    assert main(["status", "--gateways"]) == 0
    assert domain in capsys.readouterr().out
    record(cluster, wanted)
    assert main(["domains", "check", domain]) == 0
    assert f"{domain} is served by shop" in capsys.readouterr().out
    assert main(["domains", "create", domain, "--app", "shop"]) == 0
    assert f"{domain} is served by shop" in capsys.readouterr().out
    assert main(["domains"]) == 0
    assert domain in capsys.readouterr().out
    assert main(["domains", "delete", domain]) == 0
    wait_until(lambda: served(cluster, domain) == {404})
