"""Custom domains on real gateways, from the claim to the first request.

The gateways host the zones that contain the proofs, so no separate name server is needed.
"""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from smartgw.cli.main import main
from tests.support.gateways.gateway import Cluster, Gateway, wait_until
from tests.support.processes.servers import Nats

ZONE = "/api/v3/dns/zones/example.com"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Two gateways with shared state, one of them with workers, and hosts for two apps."""
    nats = Nats(jetstream=True).start()
    instance = Cluster(nats=nats)
    try:
        changes = {"state": {"bucket": "smartgw"}, "domains": {"probe": False}}
        instance.start(
            Gateway(instance, changes), Gateway(instance, {**changes, "processes": {"workers": 2}})
        )
        for app in ("shop", "blog"):
            instance.host(app=app)
        call(instance, ZONE, "PUT", {"nameservers": ["ns1.example.com."]}, 201)
        yield instance
    finally:
        instance.stop()
        nats.stop()


def call(
    cluster: Cluster, path: str, method: str = "GET", body: object = None, status: int = 200
) -> Any:
    """Call the first gateway's API as the local operator."""
    actual_status, text = cluster.gateways[0].internal(path, method, body)
    assert actual_status == status, text
    return json.loads(text) if text else None


def set_record(cluster: Cluster, expected: dict[str, str], *, present: bool = True) -> None:
    """Create the DNS record that a claim expects, or remove it."""
    path = f"{ZONE}/rrsets/{expected['name']}./{expected['type']}"
    if not present:
        call(cluster, path, "DELETE")
        return
    value = json.dumps(expected["value"]) if expected["type"] == "TXT" else expected["value"] + "."
    call(cluster, path, "PUT", {"ttl": 60, "rdata": [value]}, 201)


def path_of(app: str, domain: str) -> str:
    return f"/api/v3/apps/{app}/domains/{domain}"


def expected(claim: dict[str, Any], proof: str) -> dict[str, str]:
    """Return the DNS record that a claim expects for the given proof."""
    return next(entry for entry in claim["records"] if entry["proof"] == proof)


def failure_reasons(claim: dict[str, Any]) -> list[str | None]:
    return [check["reason"] for check in claim["checks"].values()]


def statuses_for(cluster: Cluster, hostname: str) -> set[int]:
    """Return the statuses that the gateways respond with for this hostname."""
    return {gateway.request(hostname).status for gateway in cluster.gateways}


@pytest.mark.parametrize("proof", ["cname", "txt", "delegation"])
@pytest.mark.smoke
def test_a_proven_domain_is_served_by_every_gateway(cluster: Cluster, proof: str) -> None:
    """All gateways serve a domain once its record is set, until it is released."""
    domain = f"{proof}.example.com"
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    assert (claim["state"], claim["zone"]) == ("pending", "example.com")
    assert statuses_for(cluster, domain) == {404}
    proof_record = expected(claim, proof)
    assert proof_record["name"].removesuffix(".example.com") == proof_record["host"]
    set_record(cluster, proof_record)
    claim = call(cluster, f"{path_of('shop', domain)}/check", "POST")
    assert claim["state"] == "active"
    wait_until(lambda: statuses_for(cluster, domain) == {200})
    call(cluster, path_of("shop", domain), "DELETE", status=204)
    wait_until(lambda: statuses_for(cluster, domain) == {404})


def test_first_check_explains_what_is_wrong(cluster: Cluster) -> None:
    """The error names the wrong record, where it was found, and what to enter.

    Other platforms silently drop unverified domains (Azure/static-web-apps 432).
    """
    domain = "wrong.example.com"
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    proof_record = expected(claim, "txt")
    set_record(cluster, {**proof_record, "name": f"{proof_record['name']}.example.com"})
    claim = call(cluster, f"{path_of('shop', domain)}/check", "POST")
    status = claim["status"]
    assert failure_reasons(claim) == ["wrong_name"]
    assert f"{proof_record['name']}.example.com" in status["message"]
    assert f"set TXT {proof_record['host']} to {proof_record['value']}" in status["next_step"]
    steps = call(cluster, f"/api/v3/explain?host={domain}")["steps"]
    (result,) = [step["result"] for step in steps if step["step"] == "domain"]
    assert (
        result == f"{domain} is claimed by shop, pending: {status['message']} {status['next_step']}"
    )
    wait_until(lambda: "hostname_misconfigured" in cluster.gateways[0].problems())
    cluster.gateways[0].internal(path_of("shop", domain), "DELETE")


def test_domain_moves_to_another_tenant_through_dns_alone(cluster: Cluster) -> None:
    """A domain moves only once DNS points to the new tenant; the old one is notified."""
    domain = "contested.example.com"
    first = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    set_record(cluster, expected(first, "txt"))
    assert call(cluster, f"{path_of('shop', domain)}/check", "POST")["state"] == "active"
    second = call(cluster, path_of("blog", domain), "PUT", {}, 201)
    set_record(cluster, expected(second, "cname"))
    second = call(cluster, f"{path_of('blog', domain)}/check", "POST")
    assert second["state"] == "proven"
    refused = call(cluster, path_of("blog", domain), "PUT", {}, 409)["error"]
    assert refused["reason"] == "name_taken"
    assert "shop" not in refused["message"].replace(domain, "")
    set_record(cluster, expected(first, "txt"), present=False)
    assert call(cluster, path_of("blog", domain), "PUT", {})["state"] == "active"
    before = call(cluster, path_of("shop", domain))
    assert (before["state"], before["status"]["reason"]) == ("released", "domain_taken")


def test_a_domain_moves_between_apps_of_one_tenant(cluster: Cluster) -> None:
    """A service can move a domain immediately, without changing its DNS records."""
    domain, tenant = "moving.example.com", {"tenant": "acme"}
    claim = call(cluster, path_of("shop", domain), "PUT", {}, 201)
    set_record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of('shop', domain)}/check", "POST")["state"] == "active"
    source = {"from": "shop"}
    call(cluster, "/api/v3/apps/blog?force=true", "PUT", tenant)
    assert call(cluster, path_of("blog", domain), "PUT", source, 409)["error"]["reason"] == (
        "name_taken"
    )
    call(cluster, "/api/v3/apps/shop?force=true", "PUT", tenant)
    moved = call(cluster, path_of("blog", domain), "PUT", source)
    assert moved["state"] == "active"
    assert expected(moved, "cname") == expected(claim, "cname") | {"verified": True}
    assert call(cluster, path_of("shop", domain))["records"] == []
    assert call(cluster, f"{path_of('blog', domain)}/check", "POST")["state"] == "active"
    assert call(cluster, path_of("blog", domain), "PUT", source)["state"] == "active"


@pytest.mark.parametrize("method", ["deleted", "released"])
def test_released_domain_can_be_claimed_again(cluster: Cluster, method: str) -> None:
    """A new claim needs only DNS proof, and the previous holder is notified.

    On other platforms, deleted projects keep their names (vercel/vercel 16661 and 3492,
    neocities/neocities 265, readthedocs/readthedocs.org 2009), or a dangling CNAME lets anyone take
    them over (EdOverflow/can-i-take-over-xyz 183).
    """
    domain, app = f"{method}.example.com", f"left-{method}"
    call(cluster, f"/api/v3/apps/{app}", "PUT", {}, 201)
    claim = call(cluster, path_of(app, domain), "PUT", {}, 201)
    set_record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of(app, domain)}/check", "POST")["state"] == "active"
    deleted_path = f"/api/v3/apps/{app}?force=true" if method == "deleted" else path_of(app, domain)
    call(cluster, deleted_path, "DELETE", status=204)
    claim = call(cluster, path_of("blog", domain), "PUT", {}, 201)
    wait_until(lambda: failure_reasons(call(cluster, path_of("blog", domain))) == ["other_value"])
    wait_until(lambda: statuses_for(cluster, domain) == {404})
    set_record(cluster, expected(claim, "txt"))
    assert call(cluster, f"{path_of('blog', domain)}/check", "POST")["state"] == "active"
    if method == "released":
        before = call(cluster, path_of(app, domain))
        assert (before["state"], before["status"]["reason"]) == ("released", "domain_taken")


def test_recreated_app_does_not_inherit_domains(cluster: Cluster) -> None:
    """The token is deleted with the app, so a dangling CNAME proves nothing."""
    domain = "left.example.com"
    call(cluster, "/api/v3/apps/gone", "PUT", {}, 201)
    claim = call(cluster, path_of("gone", domain), "PUT", {}, 201)
    set_record(cluster, expected(claim, "cname"))
    assert call(cluster, f"{path_of('gone', domain)}/check", "POST")["state"] == "active"
    call(cluster, "/api/v3/apps/gone?force=true", "DELETE", status=204)
    call(cluster, "/api/v3/apps/gone", "PUT", {}, 201)
    wait_until(lambda: statuses_for(cluster, domain) == {404})
    call(cluster, path_of("gone", domain), status=404)
    new_claim = call(cluster, path_of("gone", domain), "PUT", {}, 201)
    assert expected(new_claim, "cname") != expected(claim, "cname")
    assert call(cluster, f"{path_of('gone', domain)}/check", "POST")["state"] != "active"


def test_invalid_domains_are_rejected(cluster: Cluster) -> None:
    """The rejection includes a machine-readable reason."""
    for name, reason in (("github.io", "public_suffix"), ("x.smart-app.test", "own_name")):
        refused = call(cluster, path_of("shop", name), "PUT", {}, 400)["error"]
        assert (refused["reason"], refused["cause"]) == ("bad_domain", reason)
    call(cluster, path_of("nobody", "x.example.com"), "PUT", {}, 404)


@pytest.mark.parametrize(
    ("domain", "app", "message"),
    [
        ("x.example.com", "shpo", "there is no app shpo; did you mean shop?\n"),
        ("x.example.com", "zebra", "to create it, run: smartgw apps create zebra\n"),
        ("https://x.example.com/", "shop", "enter only the hostname"),
    ],
)
def test_create_explains_input_mistakes(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], domain: str, app: str, message: str
) -> None:
    endpoint = f"127.0.0.1:{cluster.gateways[0].internal_port}"
    assert main(["domains", "create", domain, "--app", app, "--endpoint", endpoint]) == 1
    assert message in capsys.readouterr().err


def test_domain_commands(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The commands print records in a DNS provider's format, and the check results."""
    gateway = cluster.gateways[0]
    monkeypatch.setenv("SMARTGW_ENDPOINT", f"127.0.0.1:{gateway.internal_port}")
    # The status names only three unserved domains, so release those that other tests left behind.
    for leftover in call(cluster, "/api/v3/domains")["domains"]:
        if leftover["state"] != "active":
            call(cluster, path_of(leftover["app_id"], leftover["domain"]), "DELETE", status=204)
    domain = "cli.example.com"
    assert main(["domains", "create", domain, "--app", "shop", "--no-wait"]) == 0
    output = capsys.readouterr().out
    claim = call(cluster, path_of("shop", domain))
    proof_record = expected(claim, "cname")
    assert f"Type   CNAME\n    Name   cli\n    Value  {proof_record['value']}.\n" in output
    assert len(output.splitlines()) < 12
    assert main(["domains", "show", domain]) == 0
    assert expected(claim, "txt")["value"] in capsys.readouterr().out
    assert main(["domains", "create", "bücher.example.com", "--app", "shop", "--no-wait"]) == 0
    assert main(["domains", "delete", "bücher.example.com"]) == 0
    # A zone apex cannot have a CNAME, so it needs an additional record for its traffic.
    assert main(["domains", "create", "example.com", "--app", "shop", "--no-wait"]) == 0
    target = call(cluster, path_of("shop", "example.com"))["target"]
    assert f"Name   @\n    Value  {target}.\n" in capsys.readouterr().out
    assert main(["domains"]) == 0
    assert domain in capsys.readouterr().out
    set_record(cluster, proof_record)
    assert main(["domains", "check", domain]) == 0
    assert f"{domain} is live" in capsys.readouterr().out
    assert main(["domains", "create", domain, "--app", "shop"]) == 0
    assert f"{domain} is live" in capsys.readouterr().out
    assert main(["domains"]) == 0
    assert domain in capsys.readouterr().out
    assert main(["domains", "delete", domain]) == 0
    wait_until(lambda: statuses_for(cluster, domain) == {404})
