"""`smartgw proxy`: serves a single app on its domain over HTTPS, with no setup (17.32).

The command runs a one-machine installation and a host for the app, and reports what is still
missing until the site is up.
"""

import argparse
import contextlib
import json
import os
import shlex
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from smartgw.base.hostnames import canonical_hostname
from smartgw.base.os.scratch import ScratchFolder, write_private
from smartgw.cli import progress
from smartgw.cli.client import ApiClient, ApiEndpoint, Unreachable, response_body, send_api_request
from smartgw.cli.errors import CommandError
from smartgw.cli.output import report
from smartgw.cli.parser import Command, app_address, argument, argument_type
from smartgw.commands.demo.children import Child, ChildFailed, ProcessGuard, stop_children, wait_for
from smartgw.commands.demo.main import Interrupted, Signals
from smartgw.commands.proxy_site import APP, HOST, Site, prepare_site
from smartgw.features.apps.cli.options import WRITABLE_FIELDS
from smartgw.features.certificates.cli import root_path
from smartgw.features.installation.cli.options import ACME_OPTIONS, port_option
from smartgw.features.installation.machine.status import read_status

EXAMPLES = """\
The domain's DNS records must point to this machine. The certificate comes from Let's Encrypt, and
by running this command you accept its terms of service. Names under .localhost and .test get a
certificate from the built-in CA instead.

By default, nothing is kept after Ctrl-C. Let's Encrypt issues at most five certificates per week
for the same names, so use --save for a permanent site: later starts then reuse the certificate.
The directory also contains the configuration and a systemd unit for running the site.

examples:
  smartgw proxy --from shop.example.com --to http://127.0.0.1:3000
  smartgw proxy --from example.com --from www.example.com \\
    --to http://127.0.0.1:3000 --save site
"""
_START_TIMEOUT: Final = 60.0
_STOP_TIMEOUT: Final = 10.0
_POLL_INTERVAL: Final = 0.25


def run(args: argparse.Namespace) -> int:
    signals = Signals()
    with _folder(args.save) as folder:
        # Fork the guard first. It cleans up the children if this process is killed.
        guard = ProcessGuard()
        children: list[Child] = []

        def start(name: str, command: Sequence[str]) -> None:
            log = folder / f"{name}.log"
            children.append(Child(name, command, log, guard, os.environ, imported=True))

        try:
            site = prepare_site(folder, args)
            site.write_unit(args.names, str(args.to))
            start("supervisor", site.supervisor_command())
            progress.show("starting ...")
            gateway = ApiEndpoint(f"127.0.0.1:{site.machine.ports.internal}")
            wait_for(
                lambda: _is_ready(site, signals) and _register_app(gateway, args.names),
                children,
                _START_TIMEOUT,
                "the gateway to respond",
            )
            start("host", site.host_command(str(args.to)))
            _watch(_Diagnosis(site, args, gateway), children, signals, as_json=args.json)
        except Interrupted:
            return 1
        except ChildFailed as failure:
            raise CommandError(str(failure)) from None
        finally:
            progress.clear()
            # Stop the host first, because it finishes its requests through the gateway.
            initial_count = signals.count
            for child in reversed(children):
                stop_children([child], lambda: signals.count > initial_count, _STOP_TIMEOUT)
            guard.close()
    return 0


@contextlib.contextmanager
def _folder(save_dir: Path | None) -> Iterator[Path]:
    if save_dir is None:
        with ScratchFolder() as scratch:
            yield scratch.path
    else:
        yield save_dir.absolute()


def _is_ready(site: Site, signals: Signals) -> bool:
    """Return whether the gateway has started. Raises CommandError if it keeps failing."""
    signals.check()
    status = read_status(site.directory)
    if status is not None and status.errors:
        raise CommandError(status.describe_errors())
    return status is not None and status.ready


def _register_app(gateway: ApiEndpoint, names: Sequence[str]) -> bool:
    """Register the app and its domains. Return False if the gateway is not ready yet."""
    path = f"/api/v3/apps/{APP}"
    body: dict[str, Any] = {"hostnames": sorted(set(names))}
    try:
        response = ApiClient(gateway).create(path, body)
        if response.status == 412:
            # The app exists from a saved run, so preserve its other settings.
            response = ApiClient(gateway).update(
                path, lambda app: {name: app[name] for name in WRITABLE_FIELDS} | body
            )
    except Unreachable:
        return False
    if response.status == 503:
        return False
    response_body(response, (200, 201))
    return True


class _Diagnosis:
    """Diagnoses why the app is not being served yet."""

    def __init__(self, site: Site, args: argparse.Namespace, gateway: ApiEndpoint) -> None:
        self._gateway = gateway
        self._to = args.to
        self._names = args.names
        self._roots = site.directory.root / "root.pem"
        https_port = site.machine.ports.https
        port = "" if https_port == 443 else f":{https_port}"
        self.urls = [f"https://{name}{port}/" for name in args.names]

    def trust_instructions(self) -> list[str]:
        """Save the local CA's root certificates, if it is in use, and return usage instructions."""
        roots: dict[str, str] = {}
        with contextlib.suppress(Unreachable):
            for name in self._names:
                roots |= ApiClient(self._gateway).get(root_path(name))["roots"]
        if not roots:
            return []
        write_private(self._roots, "".join(roots.values()))
        return [
            "The certificate is from a local CA, which browsers do not trust by default:",
            f"  curl --cacert {shlex.quote(str(self._roots))} {self.urls[0]}",
        ]

    def diagnose(self) -> str | None:
        """Diagnose the site.

        Returns:
            The action that the user must take, "" to keep waiting, or None if the site is up.
        """
        try:
            socket.create_connection((self._to.host, self._to.port), 5).close()
        except OSError:
            return f"nothing is listening at {self._to}: start your app"
        try:
            certificates = ApiClient(self._gateway).get("/api/v3/certificates")["certificates"]
            for certificate in certificates:
                if certificate["name"] in self._names and certificate["state"] in (
                    "missing",
                    "ordering",
                ):
                    parts = filter(None, (certificate["reason"], certificate["hint"]))
                    details = "; ".join(parts)
                    return f"{certificate['name']} has no certificate: {details}" if details else ""
            if not {certificate["name"] for certificate in certificates}.issuperset(self._names):
                return ""
            host = send_api_request(self._gateway, "GET", f"/api/v3/hosts/{HOST}")
            ready = send_api_request(self._gateway, "GET", "/readyz").status == 200
        except Unreachable:
            return ""
        serving = ready and host.status == 200 and host.body["state"] == "healthy"
        return None if serving else ""


def _watch(site: _Diagnosis, children: Sequence[Child], signals: Signals, *, as_json: bool) -> None:
    """Report changes in the site's status until a signal arrives. Raises ChildFailed."""
    last_status: str | None = ""
    while not signals.count:
        if (missing := site.diagnose()) and missing != last_status:
            progress.clear()
            report([missing], sys.stderr)
        elif missing is None and last_status is not None:
            progress.clear()
            print(json.dumps({"urls": site.urls}) if as_json else "\n".join(site.urls), flush=True)
            sys.stderr.writelines(f"{line}\n" for line in site.trust_instructions())
        elif missing == "" and not last_status:
            progress.show("ordering a certificate ...")
        last_status = last_status if missing == "" else missing
        for child in children:
            if child.has_exited():
                raise ChildFailed(child.report())
        time.sleep(_POLL_INTERVAL)


COMMAND = Command(
    epilog=EXAMPLES,
    arguments=(
        argument(
            "--from",
            dest="names",
            metavar="HOSTNAME",
            type=argument_type(canonical_hostname),
            action="append",
            required=True,
            help="domain to serve (repeatable)",
        ),
        argument(
            "--to",
            metavar="URL",
            type=argument_type(app_address),
            required=True,
            help="the app's address, such as http://127.0.0.1:3000",
        ),
        argument(
            "--save",
            metavar="DIR",
            type=Path,
            help="store the configuration, keys and certificates in this directory",
        ),
        port_option("http"),
        port_option("https"),
        *ACME_OPTIONS,
        argument("--json", action="store_true", help="print the URLs as JSON"),
    ),
    run=run,
)
