"""Apps that expire, on real gateways."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from smartgw.cli.main import main
from smartgw.control.api.models import rfc3339
from tests.support.api import issuer
from tests.support.gateways.gateway import BASE_DOMAIN, wait_until
from tests.support.gateways.password_apps import RULE, Client
from tests.support.gateways.tenant_gateways import Platform, run_platform

PAST = "2020-01-01T00:00:00Z"


@pytest.fixture(scope="module")
def platform() -> Iterator[Platform]:
    proxy = {"trusted_proxies": ["127.0.0.1/32"]}
    with run_platform(hostnames=["api.test"], proxy=proxy) as platform:
        yield platform


def soon() -> str:
    return rfc3339(time.time() + 2)


def exists(platform: Platform, app_id: str) -> bool:
    return platform.call("GET", f"apps/{app_id}").status == 200


def expiry_of(platform: Platform, app_id: str) -> Any:
    def entries() -> list[Any]:
        changes = platform.call_ok("GET", f"changes?app={app_id}")["changes"]
        return [change for change in changes if change["action"] == "app.expire"]

    wait_until(entries)
    (entry,) = entries()
    return entry


def let_an_app_expire(platform: Platform, app_id: str) -> None:
    """Show that the gateways have dealt with everything that was due earlier."""
    platform.call_ok("PUT", f"apps/{app_id}", {"expires_at": soon()})
    expiry_of(platform, app_id)


def problem(platform: Platform) -> str:
    return str(platform.gateway.problems().get("app_not_expired", {}).get("message", ""))


def test_an_expired_app_leaves_only_its_marker_and_its_usage(platform: Platform) -> None:
    call = platform.call_ok
    host = platform.cluster.host(app="preview")
    wait_until(lambda: platform.gateway.request(host.hostname).status == 200)
    call("PUT", "apps/preview/rules", {"plugins": [{"sign_in": RULE}]})
    call("PUT", "apps/preview/domains/preview.example.com", {})
    enrollment = f"enrollments/c1/{host.host_id}"
    call("PUT", enrollment, {"key": call("GET", enrollment)["key"], "apps": ["preview"]})
    link = call("POST", "apps/preview/links", {})
    token = call("POST", "apps/preview/join-tokens", {})
    own, shared = (call("POST", "keys", {"apps": ["preview", *more]}) for more in ((), ["shop"]))
    warnings = call("PATCH", "apps/preview", {"expires_at": soon()})["warnings"]
    assert "loses its domains preview.example.com" in str(warnings)

    expiry = expiry_of(platform, "preview")
    assert (expiry["author"], expiry["summary"]) == ("expiry", "App preview expired")
    keys = platform.stored_values()
    assert [key for key in keys if b"preview".hex() in key] == [f"deleted_apps.{b'preview'.hex()}"]
    for name in (link["id"], token["token_id"], own["id"], host.host_id):
        assert not [key for key in keys if name in key]
    assert call("GET", f"keys/{shared['id']}")["apps"] == ["shop"]
    wait_until(lambda: call("GET", "usage?app=preview")["total"]["calls"])

    call("POST", "rollbacks", {"generation": expiry["generation"], "force": True})
    wait_until(lambda: "had passed" in problem(platform))
    assert call("GET", "apps/preview/rules")["plugins"]
    assert call("GET", "apps/preview/domains/preview.example.com")
    assert call("GET", "apps/preview/links")["links"] == []
    call("PATCH", "apps/preview", {"expires_at": None})
    wait_until(lambda: not problem(platform))


def test_a_running_host_does_not_register_an_expired_app_again(platform: Platform) -> None:
    host = platform.cluster.host(app=["branch-a", "branch-b"])
    wait_until(lambda: exists(platform, "branch-a"))
    platform.call_ok("PATCH", "apps/branch-a", {"expire_after": 1})
    expiry_of(platform, "branch-a")
    wait_until(lambda: "app_deleted" in str(platform.call_ok("GET", f"hosts/{host.host_id}")))
    assert (exists(platform, "branch-a"), exists(platform, "branch-b")) == (False, True)


def test_an_app_stays_while_another_needs_it(platform: Platform) -> None:
    platform.call_ok("PUT", "apps/back", {})
    platform.call_ok("PUT", "apps/front", {})
    routes = [{"name": "all", "match": [{"prefix": "/"}], "to": "back"}]
    rules = {"upstreams": {"back": {"app": "back"}}, "routes": routes}
    platform.call_ok("PUT", "apps/front/rules", rules)
    platform.call_ok("PATCH", "apps/back", {"expires_at": soon()})
    wait_until(lambda: "needed by rules of app front" in problem(platform))
    platform.call_ok("PATCH", "apps/back", {"expires_at": None})


def test_a_plugins_response_is_a_visit_but_a_guards_is_not(platform: Platform) -> None:
    plugins = {"page": {"respond": {"status": 200}}, "locked": {"sign_in": RULE}}
    platform.call_ok(
        "POST",
        "changes?wait=30",
        {
            "apps": {"page": {"expire_after": 3}, "locked": {"expire_after": 4}},
            "rules": {app_id: {"plugins": [plugin]} for app_id, plugin in plugins.items()},
        },
    )
    browser = Client(platform.gateway)

    def visit_until_the_locked_app_has_expired() -> bool:
        assert browser.send(f"https://page.{BASE_DOMAIN}/").status == 200
        return browser.send(f"https://locked.{BASE_DOMAIN}/", "Accept: text/html").status == 404

    wait_until(visit_until_the_locked_app_has_expired)
    assert exists(platform, "page")


def test_an_expired_link_is_removed(platform: Platform) -> None:
    platform.call_ok("PUT", "apps/shared", {})
    platform.call_ok("PUT", "apps/shared/rules", {"plugins": [{"sign_in": RULE}]})
    link = platform.call_ok("POST", "apps/shared/links", {"expires": soon()})
    wait_until(lambda: not any(link["id"] in key for key in platform.stored_values()))


def test_files_and_commands(
    platform: Platform, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(*words: str, code: int = 0) -> str:
        assert main([*words, "--endpoint", platform.url, "--token", issuer.token()]) == code
        return "".join(capsys.readouterr())

    file = tmp_path / "apps.toml"
    file.write_text(f'[apps.filed]\nexpires_at = "{PAST}"\n')
    assert "expires_at has passed" in run("apply", str(file), code=1)
    file.write_text("[apps.filed]\nexpires_at = 2999-01-01T00:00:00+02:00\nexpire_after = 86400\n")
    run("apply", str(file))
    first = platform.call_ok("GET", "apps/filed")
    assert first["expires_at"] == "2998-12-31T22:00:00.000Z"
    run("apply", str(file))
    assert platform.call_ok("GET", "apps/filed")["etag"] == first["etag"]
    run("apps", "set", "filed", "--expires", "never", "--expire-after", "7d")
    app = platform.call_ok("GET", "apps/filed")
    assert (app["expires_at"], app["expire_after"]) == (None, 7 * 86_400)
    assert first["created_at"] in run("apps", "show", "filed")


def test_two_gateways_agree_about_creation_and_visits(platform: Platform) -> None:
    created = platform.call_ok("PUT", "apps/visited", {})["created_at"]
    assert platform.stored_values()[f"apps.{b'visited'.hex()}"].startswith(b'{"v":1,')
    let_an_app_expire(platform, "tick")
    assert platform.call_ok("PATCH", "apps/visited", {"limit": 9_000})["created_at"] == created
    second = platform.cluster.gateway(platform.settings)
    hostname = platform.cluster.host(app="visited").hostname
    wait_until(lambda: created.encode() in second.internal("/api/v3/apps/visited")[1])

    platform.call_ok("PATCH", "apps/visited?wait=30", {"expire_after": 4})
    platform.call_ok("PUT", "apps/unvisited", {"expire_after": 5})

    def visit_until_the_other_has_expired() -> bool:
        assert second.request(hostname).status == 200
        return not exists(platform, "unvisited")

    wait_until(visit_until_the_other_has_expired)
    expiry_of(platform, "visited")
    assert platform.call_ok("PUT", "apps/visited", {})["created_at"] > created

    second.kill()
    platform.call_ok("PATCH", "apps/visited", {"expire_after": 1})
    let_an_app_expire(platform, "tock")
    assert exists(platform, "visited")
