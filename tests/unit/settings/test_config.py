"""Configuration errors report the file, the key, the problem and the fix."""

import json
import math
import os
import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from smartgw.cli.config import load_config
from smartgw.settings.load import ConfigError, ConfigProblem
from smartgw.settings.model import settings_model
from smartgw.settings.scope import nest, setting_scopes
from smartgw.settings.sections.discovery import DiscoveryConfig
from tests.support.paths import REPO
from tests.support.samples.settings import combined_settings

VALID_SETTINGS: dict[str, Any] = {
    "cluster": "eu-1",
    "host_networks": ["10.0.0.0/8", "fd00::/8"],
}


def toml(values: Mapping[str, Any], table: str = "") -> str:
    """Serialize values as TOML, supporting only the types these tests use."""
    plain = [(k, v) for k, v in values.items() if not isinstance(v, dict)]
    lines = [f"{json.dumps(k)} = {toml_value(v)}" for k, v in plain]
    for key, value in values.items():
        if isinstance(value, dict):
            name = f"{table}.{json.dumps(key)}" if table else json.dumps(key)
            lines += [f"[{name}]", toml(value, name)]
    return "\n".join(lines)


def toml_value(value: object) -> str:
    """Serialize a single value as TOML."""
    if isinstance(value, list):
        return f"[{', '.join(map(toml_value, value))}]"
    if isinstance(value, float) and not math.isfinite(value):
        return "nan" if math.isnan(value) else f"{'-' if value < 0 else ''}inf"
    if isinstance(value, datetime):
        return value.isoformat()
    return json.dumps(value)


def load_problems(
    path: Path | None, env: Mapping[str, str] | None = None
) -> tuple[ConfigProblem, ...]:
    """Load an invalid configuration and return the reported problems."""
    with pytest.raises(ConfigError) as caught:
        load_config(path, env or {})
    assert str(caught.value) == "\n".join(map(str, caught.value.problems))
    return caught.value.problems


def test_omitted_settings_use_their_defaults(tmp_path: Path) -> None:
    """Omitted settings use their defaults."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS))
    others = {"SMARTGW_ENDPOINT": "h:1", "SMARTGW_HOST_TO": "http://127.0.0.1:3000"}
    others["SMARTGW_CONTEXT"] = "lab"
    found = load_config(file, {"HOME": "/", "SMARTGWX": "1", **others})
    assert found.cluster == "eu-1"
    assert [str(network) for network in found.host_networks] == ["10.0.0.0/8", "fd00::/8"]
    assert found.listen.http == ("0.0.0.0:8080",)
    assert found.discovery == DiscoveryConfig()
    assert found.timeouts.request_headers == 10
    assert found.gateway


def test_environment_overrides_the_file(tmp_path: Path) -> None:
    """SMARTGW_SECTION__KEY takes precedence; lists are JSON or comma-separated."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS))
    found = load_config(
        None,
        {
            "SMARTGW_CONFIG": str(file),
            "SMARTGW_CLUSTER": "123",
            "SMARTGW_NATS__SERVERS": "nats://a:1, nats://b:1",
            "SMARTGW_LISTEN__HTTP": '["127.0.0.1:80", "[::1]:80"]',
            "SMARTGW_PROCESSES__DRAIN_TIMEOUT": "2.5",
            "SMARTGW_LIMITS__REQUESTS": "7",
        },
    )
    assert found.cluster == "123"
    assert found.nats.servers == ("nats://a:1", "nats://b:1")
    assert found.listen.http == ("127.0.0.1:80", "[::1]:80")
    assert (found.processes.drain_timeout, found.limits.requests) == (2.5, 7)


def test_variables_set_every_kind_of_number(tmp_path: Path) -> None:
    """Environment variables can set optional and enumerated numbers, as Helm requires."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS))
    found = load_config(file, {"SMARTGW_LIMITS__MEMORY_MIB": "900", "SMARTGW_STATE__REPLICAS": "3"})
    assert (found.limits.memory_mib, found.state.replicas) == (900, 3)


def test_settings_are_frozen(tmp_path: Path) -> None:
    """Settings are immutable after validation."""
    found = settings_model().model_validate(VALID_SETTINGS)
    with pytest.raises(ValidationError):
        found.cluster = "other"
    with pytest.raises(ValidationError):
        found.timeouts.request_headers = 1.0


def test_paths_are_relative_to_the_config_file(tmp_path: Path) -> None:
    """Paths are relative to the config file."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS | {"state": {"dir": "state"}}))
    assert load_config(file, {}).state.dir == tmp_path / "state"


INVALID_CASES: list[tuple[str, dict[str, Any], str, str, str]] = [
    ("unknown key", {"base_domain": "a.example"}, "base_domain", "is not a known setting",
     "base_domains?"),
    ("unknown in table", {"timeouts": {"keepalve": 5}}, "timeouts.keepalve",
     "is not a known setting", "timeouts.keepalive?"),
    ("wrong table", {"heartbeat_interval": 5}, "heartbeat_interval", "is not a known setting",
     "discovery.heartbeat_interval?"),
    ("text for list", {"base_domains": "a.example"}, "base_domains", "'a.example' is not a list",
     'a value like ["smart-app.example"]'),
    ("number for text", {"cluster": 5}, "cluster", "5 is not text", 'cluster = "eu-1"'),
    ("text for number", {"timeouts": {"request_headers": "5s"}},
     "timeouts.request_headers", "'5s' is not a number",
     "without quotes"),
    ("true for number", {"discovery": {"max_missed_heartbeats": True}},
     "discovery.max_missed_heartbeats",
     "true is not a number", "without quotes"),
    ("fraction", {"discovery": {"max_missed_heartbeats": 1.5}},
     "discovery.max_missed_heartbeats", "1.5 is not a whole number",
     "a value like 3"),
    ("value for table", {"nats": 5}, "nats", "the value is not a table", "[nats]"),
    ("host bits", {"host_networks": ["10.0.0.1/8"]}, "host_networks", "bits set beyond",
     '"10.0.0.0/8"'),
    ("bad CIDR", {"host_networks": ["10.0.0.0/33"]}, "host_networks", "not a network",
     '"10.0.0.0/8"'),
    ("no networks", {"host_networks": []}, "host_networks", "is empty",
     'host_networks = ["10.0.0.0/8"]'),
    ("bad id", {"cluster": "eu.1"}, "cluster", "'eu.1' is not a valid ID", "1 to 64 letters"),
    ("long id", {"gateway": "g" * 65}, "gateway", "is not a valid ID", "1 to 64 letters"),
    ("bad listen", {"listen": {"http": ["8080"]}}, "listen.http", "'8080' is not host:port",
     '"0.0.0.0:8080"'),
    ("bad port", {"listen": {"internal": "127.0.0.1:99999"}}, "listen.internal",
     "is not host:port", "65535"),
    ("same port", {"listen": {"http": ["0.0.0.0:80"], "internal": "127.0.0.1:80"}},
     "listen.internal", "already used by listen.http", "another port"),
    ("same port as http", {"listen": {"http": ["0.0.0.0:80"], "peers": "10.0.0.1:80"}},
     "listen.peers", "already used by listen.http", "8443"),
    ("same port as links", {"listen": {"peers": "[::]:9080"}},
     "listen.internal", "already used by listen.peers", "another port"),
    ("reversed pool", {"listen": {"pool": "0.0.0.0:9-1"}}, "listen.pool", "not a range of ports",
     "10000-10031"),
    ("large pool", {"listen": {"pool": "[::]:10000-10200"}}, "listen.pool", "has 201 ports",
     "at most 200"),
    ("pool over the API", {"listen": {"pool": "0.0.0.0:9000-9100"}}, "listen.pool",
     "already used by listen.internal", "10000-10031"),
    ("links without a key", {"listen": {"peers": "0.0.0.0:8443"}}, "identity", "needs seed_file",
     "smartgw debug keypairs create"),
    ("twice", {"base_domains": ["a.example", "a.example"]}, "base_domains", "is listed twice",
     "remove the duplicate"),
    ("single label", {"base_domains": ["com"]}, "base_domains", "single label", "smart-app.com"),
    ("upper case", {"base_domains": ["A.Example"]}, "base_domains", "not in canonical form",
     '"a.example"'),
    ("unicode", {"base_domains": ["faß.example"]}, "base_domains", "not in canonical form",
     '"xn--fa-hia.example"'),
    ("wildcard", {"base_domains": ["*.a.example"]}, "base_domains", "not in canonical form",
     '"a.example"'),
    ("IP address", {"base_domains": ["10.0.0.1"]}, "base_domains", "is an IP address",
     "smart-app.example"),
    ("no DNS name", {"base_domains": ["a b.example"]}, "base_domains", "is not a DNS name",
     "smart-app.example"),
    ("reserved label", {"hostnames": ["verify.smart-app.example"]}, "hostnames", "is reserved",
     '"api.smart-app.example"'),
    ("base domain as hostname", {"hostnames": ["smart-app.example"]}, "hostnames",
     "is a base domain", '"api.smart-app.example"'),
    ("zero", {"timeouts": {"request_headers": 0}},
     "timeouts.request_headers", "0 is not greater than 0", "a value like 10.0"),
    ("negative", {"upstream": {"idle_timeout": -1.5}},
     "upstream.idle_timeout", "-1.5 is not greater than 0",
     "a value like 60.0"),
    ("endless", {"timeouts": {"websocket_idle": math.inf}}, "timeouts.websocket_idle",
     "inf is not a number", "a value like 600.0"),
    ("huge", {"limits": {"headers": 1 << 60}}, "limits.headers", "too large", "at most"),
    ("above the head", {"limits": {"header_bytes": 100, "header_line_bytes": 99, "uri_bytes": 101}},
     "limits.uri_bytes", "above limits.header_bytes", "at most 100"),
    ("unknown choice", {"log": {"level": "loud"}}, "log.level", (
"'loud' is not an "
"allowed value"
),
     '"debug"'),
    ("relative log", {"log": {"access": "a.log"}}, "log.access", "absolute path",
     "/var/log/smartgw"),
    ("workers without Redis", {"processes": {"workers": 2}}, "processes.workers", "need Redis",
     "set redis.servers"),
    ("no bucket", {"state": {"bucket": ""}}, "state.bucket", "not a bucket name",
     '"smartgw"'),
    ("no such file", {"nats": {"tls_ca": "/nowhere/ca.pem"}}, "nats.tls_ca", "No such file",
     "existing file"),
    ("folder for file", {"nats": {"tls_ca": "/"}}, "nats.tls_ca", "is not a file",
     "existing file"),
    ("path for PEM", {"upstream": {"tls_ca": "/ca.pem"}}, "upstream.tls_ca", "PEM", "KEY=@ca.pem"),
    ("key for PEM", {"acme": {"tls_ca": "BEGIN PRIVATE KEY"}}, "acme.tls_ca", "private key", "CA"),
    ("below a default", {"limits": {"header_bytes": 10_000}}, "limits.header_line_bytes",
     "above limits.header_bytes", "at most 10000"),
    ("NUL in path", {"nats": {"tls_ca": "a\0b"}}, "nats.tls_ca", "NUL", "/etc/smartgw"),
    ("bus URL", {"nats": {"servers": ["http://h:4222"]}}, "nats.servers", "invalid NATS URL",
     "nats://host:4222"),
    ("http/2", {"proxy": {"upgrades": ["HTTP/2.0"]}}, "proxy.upgrades", "bypass the", "remove it"),
    ("h2c", {"proxy": {"upgrades": ["h2c"]}}, "proxy.upgrades", "bypass the gateway", "remove it"),
    ("field name", {"proxy": {"removed_headers": ["X Real"]}}, "proxy.removed_headers",
     "not a valid header name", "X-Real-IP"),
    ("address as network", {"proxy": {"trusted_proxies": ["fe80::1%eth0/64"]}},
     "proxy.trusted_proxies",
     "is not a network", "10.0.0.0/8"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("change", "key", "message", "fix"),
    [b[1:] for b in INVALID_CASES],
    ids=[b[0] for b in INVALID_CASES],
)
def test_each_error_is_reported(
    tmp_path: Path, change: dict[str, Any], key: str, message: str, fix: str
) -> None:
    """The error names the file, the key, the problem and the fix."""
    file = tmp_path / "smartgw.toml"
    is_shared = setting_scopes(settings_model()).get(key)
    if is_shared:
        with pytest.raises(ConfigError) as caught:
            combined_settings({"base_domains": ["smart-app.example"]} | change)
        problems = caught.value.problems
    else:
        file.write_text(toml(VALID_SETTINGS | change))
        problems = load_problems(file)
    first = problems[0]
    assert (first.source, first.key) == ("shared settings" if is_shared else str(file), key)
    assert message in first.fault
    assert fix in first.fix
    assert {p.key for p in problems} == {key}


@pytest.mark.parametrize("key", ["cluster", "host_networks"])
def test_required_settings(tmp_path: Path, key: str) -> None:
    """A missing key is reported with an example value."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml({k: v for k, v in VALID_SETTINGS.items() if k != key}))
    [problem] = load_problems(file)
    assert (problem.key, problem.fault) == (key, "is missing")
    assert problem.fix.startswith(f"write {key} = ")


def test_all_errors_are_reported_with_line_numbers(tmp_path: Path) -> None:
    """Errors are reported together, in file order."""
    file = tmp_path / "smartgw.toml"
    file.write_text(
        'cluster = "a b"\ngateway = "a"\nhost_networks = ["::/0"]\n\n'
        '[log]\nlevel = "info"\n[processes]\n# soon\ndrain_timeout = 0\nworkers=-1\n'
        "[limits]\nrequests = 1\nfeilds = 2\n"
    )
    problems = load_problems(file)
    assert [(p.line, p.key) for p in problems] == [
        (1, "cluster"),
        (9, "processes.drain_timeout"),
        (10, "processes.workers"),
        (13, "limits.feilds"),
    ]
    assert str(problems[1]) == (
        f"{file}:9: processes.drain_timeout: 0 is not greater than 0; write drain_timeout = 5.0"
    )


@pytest.mark.parametrize(
    ("content", "line", "message", "fix"),
    [
        (b"cluster = eu\n", 1, "is not TOML", "in quotes"),
        (b'cluster = "a"\ncluster = "b"\n', 2, "is not TOML", "each key once"),
        (b"[listen\n", 1, "is not TOML", "[section]"),
        (b"a = 1\nb = \xff\n", None, "is not UTF-8", "as UTF-8"),
        (b"a = " + b"[" * 100_000, None, "nested too deeply", "key = value"),
        (b"a = " + b"9" * 5000, None, "number that is too long", "key = value"),
        (b"#" * (1 << 20) + b"#", None, "larger than 1 MiB", "the right file"),
    ],
)
def test_invalid_toml(
    tmp_path: Path, content: bytes, line: int | None, message: str, fix: str
) -> None:
    """A parse error reports its location and cause."""
    file = tmp_path / "smartgw.toml"
    file.write_bytes(content)
    [problem] = load_problems(file)
    assert (problem.source, problem.line) == (str(file), line)
    assert message in problem.fault
    assert fix in problem.fix.replace('"', "")


def test_missing_file(tmp_path: Path) -> None:
    """Missing files, directories and invalid names produce different errors."""
    [missing] = load_problems(tmp_path / "none.toml")
    assert (missing.source, missing.fault) == (str(tmp_path / "none.toml"), "does not exist")
    assert "--config" in missing.fix
    [folder] = load_problems(tmp_path)
    assert (folder.fault, folder.fix) == (
        "is a directory",
        f"name a file: {tmp_path / 'smartgw.toml'}",
    )
    [name] = load_problems(Path("a\0b"))
    assert "cannot be read" in name.fault


def test_environment_errors_name_the_variable(tmp_path: Path) -> None:
    """Environment errors name the variable."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS | {"processes": {"drain_timeout": 5}}))
    problems = load_problems(
        file,
        {
            "SMARTGW_PROCESSES__DRAIN_TIMEOUT": "fast",
            "SMARTGW_TIMEOUTS": "5",
            "SMARTGW_NATS__SERVRS": "nats://h:1",
            "SMARTGW_XYZZY": "1",
            "SMARTGW_HOST_NETWORK": "10.0.0.0/8",
            "SMARTGW_HOST_NETWORKS": "10.0.0.0/8,here",
            "SMARTGW_LISTEN__HTTP": "[1",
        },
    )
    assert {(p.source, p.key) for p in problems} == {
        ("SMARTGW_PROCESSES__DRAIN_TIMEOUT", "processes.drain_timeout"),
        ("SMARTGW_TIMEOUTS", ""),
        ("SMARTGW_NATS__SERVRS", ""),
        ("SMARTGW_XYZZY", ""),
        ("SMARTGW_HOST_NETWORK", ""),
        ("SMARTGW_HOST_NETWORKS", "host_networks"),
        ("SMARTGW_LISTEN__HTTP", "listen.http"),
    }
    fixes = {p.source: p.fix for p in problems}
    assert fixes["SMARTGW_NATS__SERVRS"] == (
        "did you mean SMARTGW_NATS__SERVERS? Otherwise, unset it"
    )


def test_documented_variables_are_not_mistaken_for_unknown_settings() -> None:
    """A gateway inherits the variables that its user has exported for other commands."""
    names = {
        name
        for page in (REPO / "docs").rglob("*.md")
        for name in re.findall(r"\bSMARTGW_[A-Z0-9]+(?:_[A-Z0-9]+)*\b", page.read_text())
    }
    assert "SMARTGW_INSTALL_DIR" in names
    names -= {"SMARTGW_READ_TOKEN", "SMARTGW_WRITE_TOKEN"}  # CI secrets, which are not exported
    problems = load_problems(None, dict.fromkeys(names, ""))
    assert [p.source for p in problems if p.fault == "is not a known setting"] == []


def test_empty_configuration_lists_the_required_keys() -> None:
    """Empty configuration lists the required keys."""
    first, *others = load_problems(None)
    assert "no --config FILE given, and SMARTGW_CONFIG is not set" in str(first)
    assert [p.key for p in others] == [
        "cluster",
        "host_networks",
    ]


SEED = "SU" + "A" * 56


def test_seed_file_must_be_private(tmp_path: Path) -> None:
    """A seed file that other users can read is rejected, with the command to fix it."""
    seed = tmp_path / "bus seed"
    seed.write_text(f"{SEED}\n")
    seed.chmod(0o640)
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS | {"nats": {"nkey_seed_file": "bus seed"}}))
    [problem] = load_problems(file)
    assert problem.key == "nats.nkey_seed_file"
    assert "accessible to other users" in problem.fault
    assert problem.fix == f"run: chmod 600 '{seed}'"
    seed.chmod(0o600)
    assert load_config(file, {}).nats.nkey_seed_file == seed
    seed.write_text(SEED[:-1])
    [problem] = load_problems(file)
    assert problem.fault.endswith("does not contain a NATS user seed")
    assert SEED[:-1] not in str(problem)
    assert "nk -gen user" in problem.fix


SECRET = "SUAM" + "QWERTYUIOPASDFGHJKLZXCVBNM234567QWERTYUIOPASDFGHJKLZXC"


@pytest.mark.parametrize(
    "bus",
    [
        {"servers": [f"nats://user:{SECRET}@h:4222"]},
        {"servers": f"nats://{SECRET}@h"},
        {"servers": [[SECRET]]},
        {"nkey_seed_file": SECRET},
        {"nkey_seed": SECRET},
        {"tls_ca": [SECRET]},
        {"servers": {"password": SECRET}},
    ],
)
@pytest.mark.parametrize("through", ["file", "environment"])
def test_secrets_are_never_shown(tmp_path: Path, bus: dict[str, Any], through: str) -> None:
    """Possible passwords and seeds never appear in messages or reprs."""
    file = tmp_path / "smartgw.toml"
    env: dict[str, str] = {}
    if through == "file":
        file.write_text(toml(VALID_SETTINGS | {"nats": bus}))
    else:
        file.write_text(toml(VALID_SETTINGS))
        [(key, value)] = bus.items()
        env[f"SMARTGW_NATS__{key.upper()}"] = value if isinstance(value, str) else json.dumps(value)
    problems = load_problems(file, env)
    assert SECRET not in "".join(map(repr, problems))


@pytest.mark.parametrize("url", ["redis://user:hunter2@h:1/0", "http://h.example/?key=hunter2"])
def test_a_url_in_the_wrong_setting_does_not_reveal_its_credentials(
    tmp_path: Path, url: str
) -> None:
    file = tmp_path / "smartgw.toml"
    keys = setting_scopes(settings_model())
    for value in (url, [url]):
        file.write_text(toml(nest(dict.fromkeys(keys, value))))
        problems = load_problems(file)
        assert len(problems) > len(keys) // 2
        assert not [problem for problem in problems if "hunter2" in repr(problem)]


VALUES = st.recursive(
    st.none().map(lambda _: datetime(2026, 1, 1))
    | st.booleans()
    | st.integers(-(1 << 62), 1 << 62)
    | st.floats()
    | st.text(st.characters(codec="utf-8"), max_size=12)
    | st.sampled_from(["a.example", "10.0.0.0/8", "xn--a", "a:1", "[::]:0", "\u202e", "stdout"]),
    lambda inner: st.lists(inner, max_size=3),
    max_leaves=4,
)
KEYS = [(n, s) for n, f in settings_model().model_fields.items()
        for s in (getattr(f.annotation, "model_fields", None) or [None])]  # fmt: skip
KEY = st.sampled_from(KEYS) | st.tuples(st.text("ab.-\n\x1b", min_size=1, max_size=3), st.none())


@given(
    st.dictionaries(KEY, VALUES, max_size=6),
    st.dictionaries(KEY, st.text(st.characters(codec="utf-8"), max_size=8), max_size=2),
)
def test_load_raises_nothing_but_config_errors(
    tmp_path_factory: pytest.TempPathFactory,
    file_values: dict[tuple[str, str | None], Any],
    variables: dict[tuple[str, str | None], str],
) -> None:
    """For any values, loading returns settings or raises a configuration error."""
    values: dict[str, Any] = {}
    for (name, sub), value in file_values.items():
        if sub is None:
            values[name] = value
        elif isinstance(values.setdefault(name, {}), dict):
            values[name][sub] = value
    file = tmp_path_factory.getbasetemp() / "random.toml"
    file.write_text(toml(VALID_SETTINGS | values))
    env = {"SMARTGW_" + "__".join(filter(None, key)).upper(): v for key, v in variables.items()}
    problems: tuple[ConfigProblem, ...] = ()
    try:
        load_config(file, env)
    except ConfigError as error:
        problems = error.problems
    for problem in problems:
        assert problem.fault
        assert problem.fix
        assert str(problem).isprintable()


@given(st.binary(max_size=200))
def test_load_survives_any_bytes(tmp_path_factory: pytest.TempPathFactory, content: bytes) -> None:
    """Arbitrary file content produces a configuration error."""
    file = tmp_path_factory.getbasetemp() / "random.toml"
    file.write_bytes(content)
    load_problems(file)


@pytest.mark.skipif(os.geteuid() == 0, reason="root reads every file")
def test_an_unreadable_file(tmp_path: Path) -> None:
    """An unreadable file is reported as such."""
    file = tmp_path / "smartgw.toml"
    file.write_text(toml(VALID_SETTINGS))
    file.chmod(0)
    [problem] = load_problems(file)
    assert "Permission denied" in problem.fault


def test_shared_settings_are_rejected_with_the_command_to_use(tmp_path: Path) -> None:
    file = tmp_path / "smartgw.toml"
    shared = {"rollouts": {"approvals": 1}, "oidc": {"client_secret": "hunter2"}}
    file.write_text(toml(VALID_SETTINGS | shared))
    problems = load_problems(file, {"SMARTGW_BASE_DOMAINS": "a.example"})
    assert [(problem.line, problem.fix.partition("run: ")[2]) for problem in problems] == [
        (4, "smartgw config set rollouts.approvals=1"),
        (6, """smartgw config set 'oidc.client_secret="secret:NAME"'"""),
        (None, """smartgw config set 'base_domains=["a.example"]'"""),
    ]
