"""Third-party TLS and HTTP/2 scanners find only what docs/reference/domains.md explains."""

import json
import os
import re
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.bench.proxies import nginx_command
from tests.support.apps.upstreams import Connection, Request, per_request
from tests.support.clients.tls import https_settings, shared_ca
from tests.support.gateways.gateway import BASE_DOMAIN, Cluster, Host, wait_until
from tests.support.paths import REPO
from tests.support.processes.servers import die_with, find_binary, free_port
from tests.support.processes.third_party import install_in_venv
from tests.support.release.baseline import SYSTEM_PYTHON

pytestmark = pytest.mark.external

HOSTNAME = f"shop.{BASE_DOMAIN}"
DOCS = REPO / "docs" / "reference/domains.md"
HSTS_SECONDS = 63_072_000
RESPONSE_DELAY = 0.05
"""Response delay. Some h2spec cases need a stream with a finished request and a
pending response.
"""
RFC_9113 = {
    "http2/5.3.1: Sends PRIORITY frame that depend on itself",
    "http2/6.9.1: Sends multiple WINDOW_UPDATE frames increasing the flow control window to above "
    "2^31-1 on a stream",
}
"""Cases that h2spec fails under RFC 7540 but RFC 9113 allows. See docs/reference/domains.md."""


@dataclass(frozen=True, slots=True)
class Site:
    """A gateway's HTTPS port, its host, and a directory containing `ca.pem`."""

    port: int
    host: Host
    folder: Path


def slow(connection: Connection, request: Request) -> None:
    """Respond after a short delay."""
    time.sleep(RESPONSE_DELAY)
    connection.reply(b"hello")


@pytest.fixture(scope="module")
def site(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Site:
    folder = tmp_path_factory.mktemp("site")
    (folder / "ca.pem").write_bytes(shared_ca().root)
    port, https = https_settings(folder, hsts_max_age=HSTS_SECONDS)
    cluster.gateway(https)
    return Site(port, cluster.host(per_request(slow), "shop"), folder)


def sslyze_findings(program: str, tls_site: Site) -> set[str]:
    """Return the deviations from Mozilla's intermediate profile."""
    target = f"127.0.0.1:{tls_site.port}"
    trusting = f"--certinfo_ca_file={tls_site.folder}/ca.pem"
    options = ("--mozilla_config=intermediate", f"--sni={HOSTNAME}", trusting)
    found = subprocess.run([program, *options, target], capture_output=True, text=True).stdout
    _, _, verdict = found.partition("COMPLIANCE AGAINST")
    assert f"{target}: " in verdict, found[-2000:]
    differences = re.findall(r"(?m)^\s+\* (\w+): (.*)$", verdict)
    assert differences or "OK" in verdict, verdict
    # One line can list several values, such as {'secp521r1', 'X448'}.
    named = [re.findall(r"'([^']+)'", text) or [name] for name, text in differences]
    return {finding for names in named for finding in names}


def vulnerabilities(program: str, tls_site: Site) -> set[str]:
    """Return testssl.sh findings with a severity above LOW."""
    report = tls_site.folder / "testssl.json"
    quiet = ("--quiet", "--color", "0", "--warnings", "off", "--nodns", "none")
    target_options = (
        "--ip",
        "127.0.0.1",
        "--add-ca",
        f"{tls_site.folder}/ca.pem",
        "--jsonfile",
        str(report),
    )
    checks = ("-p", "-s", "-f", "-P", "-S", "-h", "-U")
    subprocess.run(
        [program, *quiet, *target_options, *checks, f"{HOSTNAME}:{tls_site.port}"], check=False
    )
    findings = json.loads(report.read_text())
    assert len(findings) > len(checks), findings
    passed = ("OK", "INFO", "LOW")
    # Ignore the finding about the scanner's own OpenSSL build.
    return {finding["id"] for finding in findings if finding["severity"] not in passed} - {
        "engine_problem"
    }


def h2spec_failures(program: str, tls_site: Site) -> set[str]:
    """Return the cases that fail against the gateway but pass against nginx."""
    port = free_port()
    http = f"""\
access_log off;
server {{
  listen 127.0.0.1:{port} ssl http2;
  ssl_certificate {tls_site.folder}/site.pem; ssl_certificate_key {tls_site.folder}/site.key;
  location / {{ proxy_pass {tls_site.host.address}; }}
}}"""
    parent = os.getpid()
    nginx = subprocess.Popen(
        nginx_command(tls_site.folder, http), preexec_fn=lambda: die_with(parent)
    )
    try:
        wait_until(lambda: is_listening(port), description="nginx")
        nginx_results = run_h2spec(program, tls_site, port)
        gateway_results = run_h2spec(program, tls_site, tls_site.port)
    finally:
        nginx.terminate()
        nginx.wait()
    return {
        name
        for name, has_failed in gateway_results.items()
        if has_failed and not nginx_results[name]
    }


def is_listening(port: int) -> bool:
    """Whether a server accepts connections at this port."""
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def run_h2spec(program: str, tls_site: Site, port: int) -> dict[str, bool]:
    """Return whether each h2spec case failed, keyed by section and title."""
    hosts, report = tls_site.folder / "hosts", tls_site.folder / f"{port}.xml"
    hosts.write_text(f"127.0.0.1 localhost {HOSTNAME}\n")
    # h2spec can only reach a server by resolving the hostname that it requests.
    script = 'mount --bind "$0" /etc/hosts && exec "$@"'
    resolving = ("unshare", "--map-root-user", "--mount", "sh", "-c", script, str(hosts))
    options = ("--strict", "--tls", "--insecure", "--host", HOSTNAME, "--port", str(port))
    subprocess.run(
        [*resolving, program, *options, "--junit-report", str(report)], stdout=subprocess.DEVNULL
    )
    cases = ElementTree.parse(report).getroot().iter("testcase")
    return {
        f"{finding.get('package')}: {finding.get('classname')}": len(finding) > 0
        for finding in cases
    }


def undocumented(findings: set[str]) -> set[str]:
    docs = DOCS.read_text()
    return {finding for finding in findings if f"`{finding}`" not in docs}


def test_tls_follows_mozillas_intermediate_profile(site: Site, tmp_path: Path) -> None:
    # sslyze needs nassl, which has no build for Python 3.15.
    subprocess.run([SYSTEM_PYTHON, "-m", "venv", tmp_path], check=True)
    install_in_venv(tmp_path / "bin/python", "sslyze==6.3.1")
    assert not undocumented(sslyze_findings(str(tmp_path / "bin/sslyze"), site))


@pytest.mark.needs("testssl")
@pytest.mark.timeout(900)
def test_tls_has_no_known_vulnerability(site: Site) -> None:
    assert not undocumented(vulnerabilities(find_binary("testssl"), site))


@pytest.mark.needs("h2spec", "nginx", "unshare")
def test_http2_passes_the_h2spec_cases_that_nginx_passes(site: Site) -> None:
    assert h2spec_failures(find_binary("h2spec"), site) <= RFC_9113
