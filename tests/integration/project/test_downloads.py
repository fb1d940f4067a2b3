"""What the tests download is pinned, and a failed download is never a skip."""

import functools
import hashlib
import threading
from collections.abc import Iterator
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from tests.support.kubernetes import stack
from tests.support.processes.third_party import install, npm_install

NAME = "gateway.networking.k8s.io_gateways.yaml"
CONTENT = b"kind: CustomResourceDefinition"


@pytest.fixture
def upstream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The only CRD file, which a loopback server provides."""
    (tmp_path / NAME).write_bytes(CONTENT)
    handler = functools.partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    monkeypatch.delenv(stack.CRDS_VARIABLE, raising=False)
    monkeypatch.setattr(stack, "DOWNLOADS", tmp_path / "cache")
    monkeypatch.setattr(stack, "_CRD_CHECKSUMS", {"gateways": hashlib.sha256(CONTENT).hexdigest()})
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        monkeypatch.setattr(stack, "_CRDS_URL", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield tmp_path / NAME
        server.shutdown()


def test_crds_are_downloaded_once(upstream: Path) -> None:
    assert (stack.crd_folder() / NAME).read_bytes() == CONTENT
    upstream.unlink()
    assert (stack.crd_folder() / NAME).read_bytes() == CONTENT


def test_a_truncated_cache_file_is_replaced(upstream: Path) -> None:
    (stack.crd_folder() / NAME).write_bytes(CONTENT[:4])
    assert (stack.crd_folder() / NAME).read_bytes() == upstream.read_bytes()


def test_a_wrong_checksum_fails_and_caches_nothing(upstream: Path, tmp_path: Path) -> None:
    upstream.write_bytes(b"changed")
    with pytest.raises(pytest.fail.Exception, match="SHA-256 checksum"):
        stack.crd_folder()
    assert not list(tmp_path.glob("cache/*/*.yaml"))


def test_a_failed_download_names_the_offline_source(
    upstream: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    upstream.unlink()
    with pytest.raises(pytest.fail.Exception, match=r"404.*set GATEWAY_API_CRDS"):
        stack.crd_folder()
    monkeypatch.setenv("GATEWAY_API_CRDS", str(upstream.parent))
    assert stack.crd_folder() == upstream.parent


@pytest.mark.parametrize("package", ["openai", "openai>=1", "openai==1.*", "openai@4", "-r"])
def test_unpinned_packages_are_rejected(package: str, tmp_path: Path) -> None:
    for installer in (install, npm_install):
        with pytest.raises(ValueError, match="exact version"):
            installer(tmp_path, package)
