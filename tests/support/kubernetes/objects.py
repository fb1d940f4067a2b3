"""Builds the objects that tests apply to a node."""

from collections.abc import Mapping
from typing import Any

from tests.support.kubernetes.node import BUSYBOX_IMAGE

Object = dict[str, Any]

POD_PORT = 8080

# Answers every request, including a model call, with JSON that names the pod. BusyBox's httpd
# cannot do that for a POST. Like a well-behaved server, it keeps serving briefly after SIGTERM.
_SERVER = rf"""
cat > /respond <<'END'
read -r request || exit
length=0
while read -r name value && [ -n "$value" ]; do
    case $name in [Cc]ontent-[Ll]ength:) length=${{value%?}};; esac
done
[ $length = 0 ] || read -r -n $length request
body='{{"pod": "'$HOSTNAME'", "usage": {{"prompt_tokens": 1, "completion_tokens": 1}}}}'
printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json\r\n'
printf 'Content-Length: %s\r\n\r\n%s' ${{#body}} "$body"
END
trap 'sleep 4; exit' TERM
nc -ll -p {POD_PORT} -e /bin/sh /respond &
wait
"""


def namespace(name: str) -> Object:
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}


def deployment(namespace: str, name: str, replicas: int = 1) -> Object:
    """Return a Deployment of small web servers that respond with `{"pod": NAME}`."""
    container = {
        "name": "web",
        "image": BUSYBOX_IMAGE,
        "command": ["sh", "-c", _SERVER],
        "ports": [{"name": "web", "containerPort": POD_PORT}],
        "readinessProbe": {"httpGet": {"path": "/", "port": "web"}, "periodSeconds": 1},
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [container], "automountServiceAccountToken": False},
            },
        },
    }


def service(namespace: str, name: str, labels: Mapping[str, str], *, pods: str = "") -> Object:
    """Return a Service for the Deployment named `pods`, or else for the one with the same name."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": name, "labels": dict(labels)},
        "spec": {
            "selector": {"app": pods or name},
            "ports": [{"name": "http", "port": 80, "targetPort": "web"}],
        },
    }
