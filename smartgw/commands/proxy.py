"""`smartgw proxy`: serves a single app on its domain over HTTPS, with no setup (17.32).

The command runs NATS, a gateway and the app's sidecar, and reports what is still missing until the
site is up.
"""

import argparse
import contextlib
import errno
import importlib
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
from smartgw.base.settings.values import is_email, split_host_port
from smartgw.cli import progress
from smartgw.cli.client import ApiClient, ApiEndpoint, Unreachable, response_body, send_api_request
from smartgw.cli.errors import CommandError
from smartgw.cli.output import report
from smartgw.cli.parser import Command, app_address, argument, argument_type, int_in_range
from smartgw.commands.demo.children import Child, ChildFailed, ProcessGuard, stop_children, wait_for
from smartgw.commands.demo.main import Interrupted, Signals
from smartgw.commands.host.join import DEFAULT_RATE_LIMIT
from smartgw.commands.proxy_files import APP, HOST, SiteFiles, plan_site, wildcard_addresses
from smartgw.features.apps.cli.options import WRITABLE_FIELDS
from smartgw.features.certificates.cli import root_path

EXAMPLES = """\
The domain's DNS records must point to this machine. The certificate comes from Let's Encrypt, and
by running this command you accept its terms of service. Names under .localhost and .test get a
certificate from the built-in CA instead.

By default, nothing is kept after Ctrl-C. Let's Encrypt issues at most five certificates per week
for the same names, so use --save for a permanent site: later starts then reuse the certificate.
The directory also contains the configuration and systemd units for running the site.

examples:
  smartgw proxy --from shop.example.com --to http://127.0.0.1:3000
  smartgw proxy --from example.com --from www.example.com \\
    --to http://127.0.0.1:3000 --save site
"""
_START_TIMEOUT: Final = 60.0
_POLL_INTERVAL: Final = 0.25


def run(args: argparse.Namespace) -> int:
    signals = Signals()
    for option, port in (("--http-port", args.http_port), ("--https-port", args.https_port)):
        _check_port(option, port)
    with _folder(args.save) as folder:
        # Fork the guard first. It cleans up the children if this process is killed.
        guard = ProcessGuard()
        children: list[Child] = []
        try:
            ca = None if args.acme_ca is None else args.acme_ca.absolute()
            ports = args.http_port, args.https_port
            files = plan_site(
                folder,
                to=str(args.to),
                ports=ports,
                authority=args.acme_directory,
                authority_ca=ca,
                contact=args.email,
            )
            files.write()
            for name, command in files.commands().items():
                log = folder / f"{name}.log"
                is_python = command[0] == sys.executable
                if is_python:  # import once for both forks, while NATS starts
                    importlib.import_module("smartgw.app").feature_classes()
                children.append(Child(name, command, log, guard, os.environ, imported=is_python))
            progress.show("starting ...")
            gateway = ApiEndpoint(files.internal)
            wait_for(
                lambda: _register_app(gateway, args.names, signals),
                children,
                _START_TIMEOUT,
                "the gateway to respond",
            )
            _watch(_Site(files, args, gateway), children, signals, as_json=args.json)
        except Interrupted:
            return 1
        except ChildFailed as failure:
            raise CommandError(str(failure)) from None
        except FileExistsError as error:
            raise CommandError(
                f"{error}; choose another --save directory, or remove the file"
            ) from None
        except FileNotFoundError as error:
            raise CommandError(str(error)) from None
        finally:
            progress.clear()
            # Stop NATS last, because the gateway and host announce their shutdown over it.
            initial_count = signals.count
            for group in (children[1:], children[:1]):
                stop_children(group, lambda: signals.count > initial_count)
            guard.close()
    return 0


def _check_port(option: str, port: int) -> None:
    """Raise CommandError, with a suggested fix, if the port cannot be bound."""
    for address in wildcard_addresses(port):
        host, _ = split_host_port(address)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if ":" in host:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            try:
                probe.bind((host, port))
                probe.listen(1)
            except PermissionError:
                raise CommandError(
                    f"port {port} requires root; to allow all users to bind it, run: sudo sysctl "
                    f"net.ipv4.ip_unprivileged_port_start={port}"
                ) from None
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise CommandError(f"port {port}: {error.strerror}") from None
                raise CommandError(
                    f"port {port} is already in use; find the program with `sudo ss -ltnp` and "
                    f"stop it, or choose another port with {option}"
                ) from None


@contextlib.contextmanager
def _folder(save_dir: Path | None) -> Iterator[Path]:
    if save_dir is None:
        with ScratchFolder() as scratch:
            yield scratch.path
        return
    try:
        save_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise CommandError(f"cannot use {save_dir}: {error.strerror}") from None
    yield save_dir.absolute()


def _register_app(gateway: ApiEndpoint, names: Sequence[str], signals: Signals) -> bool:
    """Register the app and its domains. Return False if the gateway is not ready yet."""
    signals.check()
    path = f"/api/v3/apps/{APP}"
    body: dict[str, Any] = {"hostnames": sorted(set(names)), "limit": DEFAULT_RATE_LIMIT}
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


class _Site:
    """Diagnoses why the app is not being served yet."""

    def __init__(self, files: SiteFiles, args: argparse.Namespace, gateway: ApiEndpoint) -> None:
        self._gateway = gateway
        self._to = args.to
        self._names = args.names
        self._roots = files.folder / "root.pem"
        port = "" if files.https_port == 443 else f":{files.https_port}"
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


def _watch(site: _Site, children: Sequence[Child], signals: Signals, *, as_json: bool) -> None:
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


def _email(text: str) -> str:
    if not is_email(text):
        raise ValueError(f"{text!r} is not an email address such as ops@example.com")
    return text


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
        argument(
            "--http-port",
            metavar="PORT",
            type=int_in_range(1, 65_535),
            default=80,
            help="HTTP port (default: 80)",
        ),
        argument(
            "--https-port",
            metavar="PORT",
            type=int_in_range(1, 65_535),
            default=443,
            help="HTTPS port (default: 443)",
        ),
        argument(
            "--acme-directory",
            metavar="URL",
            default="letsencrypt",
            help="ACME directory URL, or `local` for the built-in CA (default: letsencrypt)",
        ),
        argument(
            "--acme-ca",
            metavar="FILE",
            type=Path,
            help="PEM file with the CA certificate for verifying the ACME server",
        ),
        argument(
            "--email",
            metavar="ADDRESS",
            type=argument_type(_email),
            help="contact address for the ACME account; some CAs require one",
        ),
        argument("--json", action="store_true", help="print the URLs as JSON"),
    ),
    run=run,
)
