"""The API operation that shows whether tunnel hosts are ready for a key rotation."""

from collections import Counter
from typing import Final

from pydantic import Field

from smartgw.control.api import models
from smartgw.control.api.operations import ApiRequest, Endpoints, Reply, endpoint
from smartgw.control.context import Context
from smartgw.features.hosts.tunnels.enrollments import JoinTokens
from smartgw.features.hosts.tunnels.keys import KeyTracker, PinState

MAX_LISTED: Final = 1000


class PendingHost(models.Model):
    """A host that has not confirmed the cluster's current keys."""

    host_id: str = Field(examples=["gpu-7"])
    connected: bool = Field(
        description="Whether the host has a tunnel to this gateway or is known from NATS."
    )
    state: str = Field(
        examples=["missing_key"], description="`missing_key`, `retired_key` or `unknown`."
    )
    pins: list[str] | None = Field(
        description="The keys that the host has stored, or null if unknown."
    )


class ClusterKeys(models.Model):
    """The keys of this gateway's cluster, and the tunnel hosts that have not stored them."""

    cluster: str = Field(examples=["eu-1"])
    in_use: str | None = Field(description="This gateway's key; null if it has no identity.")
    listed: list[str] = Field(description="The cluster's keys in the directory.")
    counts: dict[str, int] = Field(description="The number of hosts in each state.")
    pending: list[PendingHost] = Field(description="The first 1,000 hosts that are not ready.")
    open_tokens: list[str] = Field(description="The first 1,000 tokens that can enroll a host.")


class ClusterKeysApi(Endpoints, tag="hosts"):
    """The keys that hosts pin for a cluster."""

    def __init__(self, gateway: Context, keys: KeyTracker, tokens: JoinTokens) -> None:
        self._gateway = gateway
        self._keys = keys
        self._tokens = tokens

    @endpoint("GET", "/api/v3/cluster-keys", ClusterKeys)
    async def read_cluster_keys(self, call: ApiRequest) -> Reply:
        """Get the progress of a key rotation.

        Returns the cluster's keys and the tunnel hosts, connected or not, that have not stored
        them.
        """
        hosts = list(self._keys.host_pins())
        counts = Counter(host.state for host in hosts)
        pending = [host for host in hosts if host.state is not PinState.READY]
        body = {
            "cluster": self._gateway.settings.cluster,
            "in_use": None if self._keys.own_key is None else self._keys.own_key.text,
            "listed": [key.text for key in self._keys.listed_keys],
            "counts": {state.value: counts[state] for state in PinState},
            "pending": [
                {
                    "host_id": host.host_id,
                    "connected": host.connected,
                    "state": host.state.value,
                    "pins": None if host.pins is None else [key.text for key in host.pins],
                }
                for host in pending[:MAX_LISTED]
            ],
            "open_tokens": self._tokens.open_tokens()[:MAX_LISTED],
        }
        return Reply(body)
