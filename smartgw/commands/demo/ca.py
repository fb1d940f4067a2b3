"""The demo's private CA, which lets its apps work over HTTPS (contract 9.1, 12.2).

The CA is reused by later demos, so that a browser only has to trust it once.
"""

import contextlib
import shlex
import time
from pathlib import Path

from smartgw.base.os.scratch import write_private
from smartgw.commands.demo.cluster import BASE_DOMAIN

_TRUST_SCRIPT = """\
#!/bin/sh
# Makes this machine trust the demo's CA, which can only sign for {domain}.
set -e
root={root}
sudo=sudo
[ "$(id -u)" != 0 ] || sudo=
if command -v update-ca-certificates >/dev/null; then
  $sudo cp "$root" /usr/local/share/ca-certificates/smartgw-demo.crt
  $sudo update-ca-certificates
elif command -v update-ca-trust >/dev/null; then
  $sudo cp "$root" /etc/pki/ca-trust/source/anchors/smartgw-demo.crt
  $sudo update-ca-trust
fi
# Chromium and Chrome use their own certificate store.
if command -v certutil >/dev/null; then
  mkdir -p "$HOME/.pki/nssdb"
  certutil -d "sql:$HOME/.pki/nssdb" -A -t C,, -n "smartgw demo" -i "$root"
else
  echo "for Chromium install certutil (libnss3-tools or nss-tools), then run this again"
fi
"""


def root_certificate(folder: Path) -> Path:
    """Return the path of the demo's root certificate."""
    return folder / "ca.pem"


def write_certificates(folder: Path) -> None:
    """Issue a wildcard certificate for the apps, creating the CA if no valid CA exists."""
    # Imported lazily, because only this function needs them.
    from smartgw_certs.local import load_local_ca, new_local_ca

    now = time.time()
    root, key = root_certificate(folder), folder / "ca.key"
    ca = None
    with contextlib.suppress(OSError, ValueError):  # missing or corrupted
        existing = load_local_ca(root.read_bytes(), key.read_bytes())
        ca = existing if existing.can_sign(now) else None
    if ca is None:
        ca = new_local_ca("Smart Gateway demo", BASE_DOMAIN, now)
        write_private(key, ca.key.decode())
    write_private(root, ca.root.decode())
    chain, site_key = ca.sign([BASE_DOMAIN, f"*.{BASE_DOMAIN}"], now)
    write_private(folder / "site.key", site_key.decode())
    write_private(folder / "site.pem", chain.decode())
    script = _TRUST_SCRIPT.format(domain=BASE_DOMAIN, root=shlex.quote(str(root)))
    write_private(folder / "trust.sh", script)
