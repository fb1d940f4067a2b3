"""Runs acme2certifier, an ACME server with renewal info, profiles and dns-persist-01.

It runs as a separate program in tests and is never imported by the project.
"""

import json
import sys
import time
import urllib.request
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256

from smartgw_certs.local import LocalCa, new_local_ca
from tests.support.processes.servers import Server

PROFILES = {"shortlived": "https://authority.example/shortlived"}
CAA_IDENTITY = "authority.example"
EXTERNAL_KEY = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3JldC0"
"""The external account binding key of the account `smartgw`."""
_SERVE = """\
import base64, io, json, sys
from wsgiref.simple_server import make_server
from acme2certifier.share import acme2certifier_wsgi as authority

replaced = set()
taken = {"type": "urn:ietf:params:acme:error:alreadyReplaced", "detail": "replaced before"}

def serve(environ, answer):
    # It has no `replaces` (RFC 9773 5): a certificate can be replaced once.
    if environ["PATH_INFO"].endswith("/neworders"):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        environ["wsgi.input"] = io.BytesIO(body)
        payload = json.loads(base64.urlsafe_b64decode(json.loads(body)["payload"] + "=="))
        print("order", json.dumps(payload), file=sys.stderr, flush=True)
        if (before := payload.get("replaces")) in replaced:
            answer("409 Conflict", [("Content-Type", "application/problem+json")])
            return [json.dumps(taken).encode()]
        replaced.update([before] if before else [])
    return authority.application(environ, answer)

make_server("127.0.0.1", int(sys.argv[1]), serve,
            handler_class=authority.get_handler_cls()).serve_forever()
"""


class Acme2Certifier(Server):
    """A CA that accepts every challenge. `external` requires external account binding."""

    def __init__(self, *, external: bool = False) -> None:
        super().__init__()
        ca = new_local_ca("acme2certifier", "example.com", time.time())
        (self.folder / "certs").mkdir()
        (self.folder / "ca.pem").write_bytes(ca.root)
        (self.folder / "ca.key").write_bytes(ca.key)
        (self.folder / "ca.crl").write_bytes(_empty_crl(ca))
        (self.folder / "keys.json").write_text(json.dumps({"smartgw": EXTERNAL_KEY}))
        sections: dict[str, dict[str, object]] = {
            "CAhandler": {
                "handler_module": "acme2certifier.cahandlers.openssl_ca_handler",
                "issuing_ca_key": self.folder / "ca.key",
                "issuing_ca_cert": self.folder / "ca.pem",
                "issuing_ca_crl": self.folder / "ca.crl",
                "cert_validity_days": 90,
                "cert_save_path": self.folder / "certs",
            },
            "DBhandler": {"dbfile": self.folder / "a2c.db"},
            "Challenge": {"challenge_validation_disable": True, "dns_persist_01_support": True},
            "Account": {"contact_check_disable": True},
            "Directory": {"caaidentities": json.dumps([CAA_IDENTITY])},
            "Order": {"profiles": json.dumps(PROFILES)},
        }
        if external:
            sections["EABhandler"] = {
                "eab_handler_module": "acme2certifier.eabhandlers.json_handler",
                "key_file": self.folder / "keys.json",
            }
        text = "\n".join(
            f"[{name}]\n" + "".join(f"{key}: {value}\n" for key, value in options.items())
            for name, options in sections.items()
        )
        (self.folder / "acme_srv.cfg").write_text(text)

    @property
    def directory(self) -> str:
        """The ACME directory URL."""
        return f"http://127.0.0.1:{self.port}/directory"

    def command(self) -> list[str]:
        variables = {
            "ACME_SRV_CONFIGFILE": self.folder / "acme_srv.cfg",
            # Without this, challenges are validated on privileged ports.
            "ACME2CERTIFIER_I_KNOW_THE_RISK": 1,
        }
        assignments = [f"{name}={value}" for name, value in variables.items()]
        return ["env", *assignments, sys.executable, "-c", _SERVE, str(self.port)]

    def orders(self) -> list[dict[str, Any]]:
        """Return the order payloads that the server has received."""
        lines = self.log().splitlines()
        return [json.loads(line[6:]) for line in lines if line.startswith("order {")]

    def ready(self) -> bool:
        try:
            with urllib.request.urlopen(self.directory, timeout=5) as response:
                return bool(response.read())
        except OSError:
            return False


def _empty_crl(ca: LocalCa) -> bytes:
    """Return an empty certificate revocation list in PEM format."""
    root = x509.load_pem_x509_certificate(ca.root)
    key = serialization.load_pem_private_key(ca.key, None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    now = datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(root.subject)
    builder = builder.last_update(now).next_update(now + timedelta(days=1))
    return builder.sign(key, SHA256()).public_bytes(serialization.Encoding.PEM)
