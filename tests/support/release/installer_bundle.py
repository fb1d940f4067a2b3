"""A bundle whose installer only prints the size of the wheel and its own arguments."""

import json
from hashlib import sha256
from pathlib import Path

from smartgw.base.build import installer
from smartgw.base.build.download import PATH

WHEEL = "smart_gateway-1.0-py3-none-any.whl"
WHEEL_MIB = 1
FILES = {
    # The real installer needs a package index; see test_pasted_lines.py.
    installer.SCRIPT: (
        "def is_supported_python(): return True\n"
        "def better_python(): return None\n"
        f"def main(argv, fetch): print(len(fetch({WHEEL!r})) >> 20, *argv)"
    ).encode(),
    WHEEL: bytes(WHEEL_MIB << 20),
}
WHEEL_PATH = PATH + sha256(FILES[WHEEL]).hexdigest()


def bundle_environment(bundle: Path) -> dict[str, str]:
    """Write the bundle into a directory, and return the variables that make a gateway serve it."""
    for name, content in FILES.items():
        (bundle / name).write_bytes(content)
    digests = {name: sha256(content).hexdigest() for name, content in FILES.items()}
    (bundle / installer.MANIFEST).write_text(json.dumps({"version": "1.0", "files": digests}))
    (bundle / "sitecustomize.py").write_text(
        f"from smartgw.base.build import installer\ninstaller.BUNDLE = {str(bundle)!r}\n"
    )
    return {"PYTHONPATH": str(bundle)}
