"""Finds the API server and its credentials, in a pod or in a kubeconfig file."""

import base64
import json
import os
import ssl
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from smartgw_hosts.protocol.addresses import format_authority
from smartgw_hosts.text import read_text
from smartgw_hosts.verified_tls import verified_tls

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_MAX_KUBECONFIG_BYTES: Final = 32 << 20
_UNSUPPORTED: Final = (
    "exec",
    "auth-provider",
    "username",
    "as",
    "as-groups",
    "insecure-skip-tls-verify",
    "proxy-url",
)


class CredentialsError(ValueError):
    """There are no usable credentials. The text contains no secret."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """How to reach an API server.

    Attributes:
        server: the base URL.
        token: a bearer token, a file that contains one, or None with a client certificate.
        server_name: the name to expect in the server's certificate, if it differs from the URL's.
    """

    server: str
    tls: ssl.SSLContext
    token: str | Path | None = field(default=None, repr=False)
    server_name: str | None = None

    def headers(self) -> dict[str, str]:
        """Return the headers for one request. A token file is reread because tokens rotate."""
        token = read_text(self.token).strip() if isinstance(self.token, Path) else self.token
        return {"Authorization": f"Bearer {token}"} if token else {}


def load_credentials(kubeconfig: Path | None = None) -> Credentials:
    """Load `kubeconfig`, $KUBECONFIG, the pod's service account or ~/.kube/config, in that order.

    Raises:
        CredentialsError: if the first of these that is configured cannot be used.
    """
    if kubeconfig is None and os.environ.get("KUBECONFIG"):
        kubeconfig = Path(os.environ["KUBECONFIG"])
    if kubeconfig is None and "KUBERNETES_SERVICE_HOST" in os.environ:
        return _from_service_account()
    path = kubeconfig or Path.home() / ".kube" / "config"
    try:
        return _from_kubeconfig(_decode(read_text(path, _MAX_KUBECONFIG_BYTES)), path.parent)
    except CredentialsError as error:
        raise CredentialsError(f"{path}: {error}") from None
    except ssl.SSLError as error:
        raise CredentialsError(f"{path}: a certificate or key is invalid: {error}") from None
    except OSError as error:
        raise CredentialsError(
            f"cannot read {error.filename or f'a file that {path} names'}: {error.strerror}; "
            "run in a pod, or name one kubeconfig file with --kubeconfig"
        ) from None
    except AttributeError, LookupError, TypeError, ValueError:
        raise CredentialsError(f"{path} is not a valid kubeconfig file") from None


def _from_service_account() -> Credentials:
    port = int(os.environ.get("KUBERNETES_SERVICE_PORT", "443"))
    try:
        tls = verified_tls(cadata=(SERVICE_ACCOUNT / "ca.crt").read_text() or None)
    except OSError as error:
        raise CredentialsError(
            f"cannot load this pod's service account from {SERVICE_ACCOUNT}: {error}; "
            "set automountServiceAccountToken to true"
        ) from None
    return Credentials(
        server=f"https://{format_authority(os.environ['KUBERNETES_SERVICE_HOST'], port)}",
        tls=tls,
        token=SERVICE_ACCOUNT / "token",
    )


def _decode(text: str) -> Any:
    if text.lstrip().startswith("{"):
        return json.loads(text)
    try:
        import yaml  # Only needed outside a pod.
    except ImportError:
        raise CredentialsError(
            "reading YAML requires the `kubernetes` extra; install it, or convert the file with "
            "`kubectl config view --flatten --minify --output json`"
        ) from None
    try:
        return yaml.safe_load(text)
    except yaml.YAMLError:
        # PyYAML's message quotes the file, which contains secrets.
        raise CredentialsError("the file is not valid YAML") from None


def _from_kubeconfig(config: Any, folder: Path) -> Credentials:
    def find(kind: str, name: str | None) -> Any:
        for entry in config.get(f"{kind}s") or ():
            if entry["name"] == name:
                return entry[kind]
        raise CredentialsError(f"there is no {kind} named {name!r}; check current-context")

    context = find("context", config.get("current-context"))
    settings = {**find("cluster", context["cluster"]), **find("user", context["user"])}
    for name in _UNSUPPORTED:
        if settings.get(name):
            raise CredentialsError(
                f"{name} is not supported; connect directly, with a certificate-authority and "
                "a token, tokenFile or client certificate"
            )
    if not settings["server"].startswith("https://"):
        raise CredentialsError("the server's URL must start with https://")

    def read_pem(name: str) -> str:
        if data := settings.get(f"{name}-data"):
            return base64.b64decode(data).decode()
        return read_text(Path(folder, settings[name])) if settings.get(name) else ""

    tls = verified_tls(cadata=read_pem("certificate-authority") or None)
    if certificate := read_pem("client-certificate"):
        # The ssl module loads keys only from files. This one is private and removed at once.
        with tempfile.NamedTemporaryFile("w") as chain:
            print(certificate, read_pem("client-key"), sep="\n", file=chain, flush=True)
            tls.load_cert_chain(chain.name, password="")
    token_file = settings.get("tokenFile")
    return Credentials(
        server=settings["server"].rstrip("/"),
        tls=tls,
        token=folder / token_file if token_file else settings.get("token"),
        server_name=settings.get("tls-server-name"),
    )
