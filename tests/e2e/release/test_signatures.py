"""Runs the release workflow's signing step, and the install page's commands that verify it.

Sigstore's services need the internet, so environment variables give cosign a local key and a
certificate from a local CA, and turn off the transparency logs. The release's files are stand-ins.
"""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from infra.release.__main__ import SUMS, verify
from smartgw.base.build.record import checksums, hash_files
from tests.support.demo.running_demo import is_open
from tests.support.guides import walkthroughs
from tests.support.paths import REPO
from tests.support.processes.servers import Server, find_binary

pytestmark = [
    pytest.mark.external,
    pytest.mark.needs("cosign", "skopeo", "docker-registry", "openssl"),
]

WORKFLOW = ".github/workflows/release.yml"
REPOSITORY = "Example/Smart-Gateway"
VERSION = "1.2.3"
ARCHIVE = f"smartgw-{VERSION}.image.tar"
WHEEL = f"smart_gateway-{VERSION}-py3-none-any.whl"

# The certificate has the identity and the issuer extension that Sigstore gives a GitHub workflow.
CREATE_SIGNER = f"""
request='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$request -subj /CN=ca -keyout ca.key -out ca.pem
$request -subj /CN=signer -keyout signer.key -out signer.pem -CA ca.pem -CAkey ca.key \
  -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=codeSigning \
  -addext subjectAltName=URI:https://github.com/{REPOSITORY}/{WORKFLOW}@refs/tags/v{VERSION} \
  -addext 1.3.6.1.4.1.57264.1.8=ASN1:UTF8String:https://token.actions.githubusercontent.com
cosign import-key-pair --key signer.key --output-key-prefix cosign
cosign trusted-root create --fulcio url=https://ca.test,certificate-chain=ca.pem --out root.json
cosign signing-config create --out services.json
"""


class Registry(Server):
    """A container registry on loopback, without TLS or authentication."""

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def command(self) -> list[str]:
        storage = {"filesystem": {"rootdirectory": str(self.folder / "images")}}
        config = self.folder / "config.yml"
        config.write_text(
            yaml.safe_dump({"version": 0.1, "http": {"addr": self.address}, "storage": storage})
        )
        return [find_binary("docker-registry"), "serve", str(config)]

    def ready(self) -> bool:
        return is_open(self.address)


def write_image(archive: Path, label: str) -> None:
    """Write a minimal image in the format of `docker save`."""
    layer = bytes(1024)  # An empty tar file.
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Labels": {"label": label}},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    files = {
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps([{"Config": "config.json", "Layers": ["layer.tar"]}]).encode(),
    }
    with tarfile.open(archive, "w") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))


def write_checksums(folder: Path) -> None:
    hashes = hash_files(folder, folder)
    (folder / SUMS).write_text(
        checksums({name: hashes[name] for name in (ARCHIVE, WHEEL, "install")})
    )


class Release:
    """A release that the workflow has signed, with its image in `registry`."""

    def __init__(self, home: Path, registry: Registry) -> None:
        self.home = home
        self.registry = registry.address
        self.folder = home / "release"
        self.folder.mkdir()
        shutil.copyfile(REPO / "install", self.folder / "install")
        (self.folder / WHEEL).write_text("genuine")
        write_image(self.folder / ARCHIVE, "genuine")
        write_checksums(self.folder)

        config = home / ".config/containers/registries.conf"
        config.parent.mkdir(parents=True)
        config.write_text(f'[[registry]]\nlocation = "{self.registry}"\ninsecure = true\n')
        self.run(CREATE_SIGNER, home)
        steps = yaml.safe_load((REPO / WORKFLOW).read_text())["jobs"]["publish"]["steps"]
        (step,) = (step for step in steps if step.get("name") == "Push the image and sign")
        self.run(
            step["run"],
            self.folder,
            REGISTRY=self.registry,
            GITHUB_REPOSITORY=REPOSITORY,
            GITHUB_REF_NAME=f"v{VERSION}",
            RUNNER_TEMP=str(home),
            COSIGN_KEY=str(home / "cosign.key"),
            COSIGN_CERTIFICATE=str(home / "signer.pem"),
            COSIGN_SIGNING_CONFIG=str(home / "services.json"),
            COSIGN_TRUSTED_ROOT=str(home / "root.json"),
        )

    def run(self, script: str, folder: Path, **variables: str) -> None:
        """Run a script. Raises RuntimeError with its output if a command fails."""
        env = {"PATH": os.environ["PATH"], "HOME": str(self.home), "COSIGN_PASSWORD": ""}
        result = subprocess.run(
            ["bash", "-ec", script], cwd=folder, env=env | variables, capture_output=True, text=True
        )
        if result.returncode:
            raise RuntimeError(result.stdout + result.stderr)

    def follow_page(self, repository: str = REPOSITORY) -> None:
        """Run the commands that the install page shows. Raises RuntimeError if one fails."""
        page = walkthroughs.section("start/install.md", "## Verify a release")
        script = "\n".join(walkthroughs.shell_commands(page))
        script = script.replace("OWNER/REPO", repository).replace("VERSION", VERSION)
        script = script.replace("ghcr.io/owner/repo", f"{self.registry}/{REPOSITORY.lower()}")
        self.run(
            script,
            self.folder,
            COSIGN_TRUSTED_ROOT=str(self.home / "root.json"),
            COSIGN_INSECURE_IGNORE_TLOG="true",
            COSIGN_INSECURE_IGNORE_SCT="true",
        )


@pytest.fixture
def release(tmp_path: Path) -> Iterator[Release]:
    with Registry() as registry:
        yield Release(tmp_path, registry)


def test_a_genuine_release_is_accepted(release: Release) -> None:
    release.follow_page()
    assert os.access(release.folder / "install", os.X_OK)
    verify(release.folder)  # The signature does not prevent another vulnerability scan.


def test_a_changed_file_is_rejected(release: Release) -> None:
    """Updating the checksums to match does not help."""
    (release.folder / WHEEL).write_text("forged")
    with pytest.raises(RuntimeError, match=f"{WHEEL}: FAILED"):
        release.follow_page()
    write_checksums(release.folder)
    with pytest.raises(RuntimeError, match="invalid signature"):
        release.follow_page()


def test_a_replaced_image_is_rejected(release: Release) -> None:
    write_image(release.home / "forged.tar", "forged")
    image = f"{release.registry}/{REPOSITORY.lower()}:{VERSION}"
    release.run(f"skopeo copy docker-archive:forged.tar docker://{image}", release.home)
    with pytest.raises(RuntimeError, match="no signatures found"):
        release.follow_page()


def test_a_signature_from_another_repository_is_rejected(release: Release) -> None:
    with pytest.raises(RuntimeError, match="expected SAN value"):
        release.follow_page(repository="Another/Smart-Gateway")
