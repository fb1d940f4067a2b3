"""Follows the tutorial that serves one app with `smartgw init --app`."""

from dataclasses import replace

import pytest

from tests.support.browsers.visitors import browse, visit
from tests.support.guides.reader import MARKS, Operator, follow

pytestmark = [*MARKS, pytest.mark.needs("chromium")]
PAGE = "Hello from my first app"


def test_one_command_serves_an_app_over_https(operator: Operator) -> None:
    server = operator["gw-1"]
    pebble = operator.internet.pebble
    operator.internet.add_record("*.apps.example.com", "A", server.address)
    with follow("start/first-app.md") as guide:
        guide.next("./install")  # The machine already has this checkout on its PATH.
        for fragment in ("mkdir", "echo"):
            operator.run(guide.next(fragment))
        app = guide.next("http.server")
        server.start(f"{app.line} wait").wait_for("Serving HTTP")

        init = guide.next("smartgw init")
        ca_options = f"--acme-directory {pebble.directory} --acme-ca {pebble.ca_file}"
        init = replace(init, line=f"echo $$ > pid && exec {init.line} {ca_options}")
        request = guide.next("curl https://")
        plain_request = guide.next("curl -I http://")
        # The second start must reuse the saved certificate.
        for _ in range(2):
            gateway = operator.start(init)
            gateway.wait_for("https://shop.apps.example.com/\n")
            assert PAGE in operator.run(request)
            redirect = operator.run(plain_request)
            assert "HTTP/1.1 308 Permanent Redirect" in redirect
            assert "Location: https://shop.apps.example.com/" in redirect
            browse(
                operator["laptop"],
                {"*.apps.example.com": server},
                lambda tab: visit(tab, "http://shop.apps.example.com/", PAGE),
            )
            server.run("kill -INT $(cat pid)")
            gateway.finish()
        assert operator.internet.count_certificates("shop.apps.example.com") == 1

        output = operator.start(guide.next("apps.localhost")).wait_for("Serving shop at")
        assert "Certificates come from the built-in CA" in output
        operator.run(guide.next("certs root"))
        assert PAGE in operator.run(guide.next("curl --cacert"))
