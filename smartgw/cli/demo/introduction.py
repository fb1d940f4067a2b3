"""Builds the demo's welcome screen, which suggests things to try.

The screen fits an 80x24 terminal. All other details are in demo.json.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

type DemoInfo = Mapping[str, Any]
type Lines = list[tuple[str, str]]


def introduction(
    info: DemoInfo, folder: Path, pid: int, command: str, dir_option: str
) -> Iterator[str]:
    """Yield the lines of the welcome screen.

    Args:
        info: The content of demo.json.
        folder: The demo directory.
        pid: The demo's process ID.
        command: The command that runs `smartgw` in this environment.
        dir_option: The `--dir` option with a leading space, or "".
    """
    first, *others = info["clusters"]
    ports = ", ".join(f"{cluster['id']} at {_port(cluster)}" for cluster in others)
    yield f"Open these at {first['id']} (or {ports})" if others else "Open"
    for app in info["apps"]:
        yield f"  {_origin(app['hostname'], first)}/"
    demo_dir = dir_option.removeprefix(" --dir ") or ".demo"
    https_origin = _origin(info["apps"][0]["hostname"], first, "https")
    yield f"  curl --cacert {demo_dir}/ca.pem {https_origin}/echo"
    yield ""
    yield "Things to try"
    yield from _table(_first_steps(info, command, dir_option))
    if others:
        yield ""
        yield from _failover(info, pid)
    yield ""
    yield f"Press Ctrl-C to stop. Logs and keys are in {folder}"


def _first_steps(info: DemoInfo, command: str, dir_option: str) -> Lines:
    first, app = info["clusters"][0], info["apps"][0]
    owner = _cluster(info, app["owner"])
    entry_cluster = next((cluster for cluster in info["clusters"] if cluster is not owner), owner)
    return [
        (f"curl {_origin(app['hostname'], first)}/echo", "the request"),
        (
            f"curl -X POST {_origin(app['hostname'], entry_cluster)}/counter",
            f"goes to {owner['id']}",
        ),
        (f"{command} dashboard{dir_option}", "web dashboard"),
        (f"{command} explain {app['hostname']}{dir_option}", "how it is routed"),
        (f"{command} apps suspend {app['app_id']}{dir_option}", "undo: resume"),
        (f"{command} invite host --app mine{dir_option}", "add your own app"),
    ]


def _failover(info: DemoInfo, pid: int) -> Iterator[str]:
    """Yield the commands that stop parts of the owner cluster, to try failover."""
    app = info["apps"][0]
    owner = _cluster(info, app["owner"])
    other = next(cluster for cluster in info["clusters"] if cluster is not owner)
    pids = owner["pids"]
    hosts = " ".join(map(str, pids["hosts"].values()))
    yield (
        f"Failover: {owner['id']} owns {app['app_id']}. Stop part of {owner['id']}, then query "
        f"{other['id']}"
    )
    yield from _table(
        [
            (f"kill -9 {pids['machine']}", "its gateway machine"),
            (f"kill -9 {hosts}", "or its hosts"),
            (f"curl -i {_origin(app['hostname'], other)}/echo", "see x-failover-cluster"),
            (f"kill -USR1 {pid}", "restarts it"),
        ]
    )


def _cluster(info: DemoInfo, cluster_id: str) -> Mapping[str, Any]:
    clusters: list[Mapping[str, Any]] = info["clusters"]
    return next(cluster for cluster in clusters if cluster["id"] == cluster_id)


def _port(cluster: Mapping[str, Any], scheme: str = "http") -> str:
    return str(cluster[scheme]).rpartition(":")[2]


def _origin(hostname: str, cluster: Mapping[str, Any], scheme: str = "http") -> str:
    return f"{scheme}://{hostname}:{_port(cluster, scheme)}"


def _table(lines: Iterable[tuple[str, str]]) -> Iterator[str]:
    lines = list(lines)
    width = max(len(command) for command, _ in lines)
    return (f"  {command:<{width}}  # {description}" for command, description in lines)
