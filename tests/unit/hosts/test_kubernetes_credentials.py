"""Reading kubeconfig files. Tests with a real API server cover certificates and TLS."""

from pathlib import Path

import pytest

from smartgw_hosts.containers.kubernetes import credentials
from smartgw_hosts.containers.kubernetes.credentials import CredentialsError, load_credentials

KUBECONFIG = """\
current-context: b
contexts:
- {name: a, context: {cluster: missing, user: missing}}
- {name: b, context: {cluster: c, user: u}}
clusters:
- {name: c, cluster: {server: "https://k8s.example:6443/"}}
users:
- {name: u, user: {token: s3cret}}
"""


def test_a_token_file_is_relative_to_the_kubeconfig_and_is_reread(tmp_path: Path) -> None:
    (tmp_path / "config").write_text(KUBECONFIG.replace("token: s3cret", "tokenFile: token"))
    loaded = load_credentials(tmp_path / "config")
    assert loaded.server == "https://k8s.example:6443"
    for token in ("first", "second"):
        (tmp_path / "token").write_text(f"{token}\n")
        assert loaded.headers() == {"Authorization": f"Bearer {token}"}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("s3cret", "s3cret, exec: {command: aws}", "exec is not supported"),
        ("server:", "insecure-skip-tls-verify: true, server:", "is not supported"),
        ("https", "http", "must start with https"),
        ("current-context: b", "current-context: a", "no cluster named 'missing'"),
        ("s3cret", "s3cret: [", "not valid YAML"),
        ("server:", "host:", "not a valid kubeconfig"),
        ("server:", "certificate-authority: ca.crt, server:", "cannot read .*ca.crt"),
    ],
)
def test_an_unusable_kubeconfig_is_explained_without_its_secrets(
    tmp_path: Path, old: str, new: str, message: str
) -> None:
    (tmp_path / "config").write_text(KUBECONFIG.replace(old, new))
    with pytest.raises(CredentialsError, match=message) as raised:
        load_credentials(tmp_path / "config")
    assert "s3cret" not in str(raised.value)


def test_a_pod_without_a_service_account_is_told_to_mount_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("KUBECONFIG", raising=False)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    monkeypatch.setattr(credentials, "SERVICE_ACCOUNT", tmp_path)
    with pytest.raises(CredentialsError, match="automountServiceAccountToken"):
        load_credentials()
