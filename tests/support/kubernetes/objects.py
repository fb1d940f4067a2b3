"""Builds the objects that tests apply to a node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.support.kubernetes.node import BUSYBOX_IMAGE

Object = dict[str, Any]

POD_PORT = 8080

# Answers `GET /` and model calls with JSON that names the pod. Like a well-behaved server, it keeps
# serving for a few seconds after SIGTERM.
_SERVER = rf"""
mkdir -p /www/cgi-bin && cd /www
usage='"usage": {{"prompt_tokens": 1, "completion_tokens": 1}}'
echo "{{\"pod\": \"$HOSTNAME\", $usage}}" > index.html
cat > cgi-bin/model <<'END'
#!/bin/sh
head -c $CONTENT_LENGTH > /dev/null
printf 'Content-Type: application/json\r\n\r\n'
cat /www/index.html
END
chmod +x cgi-bin/model
echo P:/v1/:127.0.0.1:{POD_PORT}/cgi-bin/model/ > /httpd.conf
trap 'sleep 4; exit' TERM
httpd -f -p {POD_PORT} -c /httpd.conf &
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
