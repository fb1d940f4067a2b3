"""A blocking Kubernetes client for tests. Each call of kubectl would cost 0.1 s of CPU time."""

import http.client
import json
import ssl
from typing import Any

from tests.support.kubernetes.control_plane import ApiServer
from tests.support.kubernetes.node import ADMIN_TOKEN, API_ADDRESS, TIMEOUT, Node

Object = dict[str, Any]

_GATEWAY_API = "gateway.networking.k8s.io/v1"
API_VERSIONS = {
    "BackendTLSPolicy": _GATEWAY_API,
    "ClusterRole": "rbac.authorization.k8s.io/v1",
    "ClusterRoleBinding": "rbac.authorization.k8s.io/v1",
    "CustomResourceDefinition": "apiextensions.k8s.io/v1",
    "DaemonSet": "apps/v1",
    "Deployment": "apps/v1",
    "EndpointSlice": "discovery.k8s.io/v1",
    "GRPCRoute": _GATEWAY_API,
    "Gateway": _GATEWAY_API,
    "GatewayClass": _GATEWAY_API,
    "HTTPRoute": _GATEWAY_API,
    "Ingress": "networking.k8s.io/v1",
    "IngressClass": "networking.k8s.io/v1",
    "Lease": "coordination.k8s.io/v1",
    "NetworkPolicy": "networking.k8s.io/v1",
    "PriorityClass": "scheduling.k8s.io/v1",
    "ReferenceGrant": _GATEWAY_API,
    "Role": "rbac.authorization.k8s.io/v1",
    "RoleBinding": "rbac.authorization.k8s.io/v1",
}
"""The API version of each kind that is not in the core group."""


def path_of(kind: str, namespace: str = "", name: str = "") -> str:
    version = API_VERSIONS.get(kind, "v1")
    plural = kind.lower() + ("es" if kind.endswith("ss") else "s")
    plural = plural.replace("policys", "policies")
    parts = ["apis" if "/" in version else "api", version]
    parts += ["namespaces", namespace] if namespace else []
    return "/" + "/".join(filter(None, [*parts, plural, name]))


class Api:
    """A cluster administrator's client. Use it inside the node's network, from one thread."""

    def __init__(self, node: Node | ApiServer, address: str = API_ADDRESS) -> None:
        tls = ssl.create_default_context(cafile=node.folder / "certs" / "apiserver.crt")
        self._connection = http.client.HTTPSConnection(address, context=tls, timeout=TIMEOUT)

    def close(self) -> None:
        """Disconnect. The next request connects again."""
        self._connection.close()

    def request(
        self, method: str, path: str, body: object = None, media_type: str = "application/json"
    ) -> tuple[int, Any]:
        """Return the status and the decoded body of the response."""
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}", "Content-Type": media_type}
        data = None if body is None else json.dumps(body).encode()
        self._connection.request(method, path, data, headers)
        response = self._connection.getresponse()
        content = response.read()
        is_json = "json" in response.getheader("Content-Type", "")
        return response.status, json.loads(content) if is_json else content

    def apply(self, *objects: Object) -> None:
        """Create or update objects, removing fields that only an earlier call has set."""
        for item in objects:
            metadata = item["metadata"]
            path = path_of(item["kind"], metadata.get("namespace", ""), metadata["name"])
            status, body = self.request(
                "PATCH",
                f"{path}?fieldManager=tests&force=true",
                {"apiVersion": API_VERSIONS.get(item["kind"], "v1"), **item},
                "application/apply-patch+yaml",
            )
            assert status in (200, 201), body

    def get(self, kind: str, namespace: str, name: str) -> Object:
        """Return an object, or an empty dict if it does not exist."""
        status, body = self.request("GET", path_of(kind, namespace, name))
        assert status in (200, 404), body
        return dict(body) if status == 200 else {}

    def items(self, kind: str, namespace: str = "") -> list[Object]:
        status, body = self.request("GET", path_of(kind, namespace))
        assert status == 200, body
        return list(body["items"])

    def patch(self, kind: str, namespace: str, name: str, changes: Object) -> None:
        """Apply a JSON merge patch. Append `/status` to the name to change the status."""
        path = path_of(kind, namespace, name)
        status, body = self.request("PATCH", path, changes, "application/merge-patch+json")
        assert status == 200, body

    def delete(self, kind: str, namespace: str, name: str) -> None:
        """Delete an object if it exists."""
        status, body = self.request("DELETE", path_of(kind, namespace, name))
        assert status in (200, 202, 404), body
