"""Configures and reads a gateway's list of clusters."""

from pathlib import Path
from typing import Any

from tests.support.gateways.gateway import Config, identity_of, seed_file


def cluster_list_entry(cluster_id: str, number: int, **fields: Any) -> dict[str, Any]:
    key = identity_of(cluster_id).public_key.text
    return {
        "id": cluster_id,
        "gateways": [f"http://127.0.1.{number}:9"],
        "keys": [key],
        "state": "active",
    } | fields


def config(folder: Path, cluster_id: str, **peers: Any) -> Config:
    seed = folder / f"{cluster_id}.seed"
    if not seed.exists():
        seed_file(seed, cluster_id)
    return {"identity": {"seed_file": str(seed)}, "peers": peers}
