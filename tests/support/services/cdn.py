"""Runs nginx as a CDN that behaves like Cloudflare in each of its encryption modes."""

import socket
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from tests.support.processes.servers import Server, find_binary

Mode = Literal["flexible", "full", "strict"]


@dataclass(frozen=True)
class CdnConfig:
    """The settings of a CDN. It listens on the same ports as its origin.

    Attributes:
        address: The IP address that it listens on and connects from.
        origin: The gateway's IP address.
        certificate: The PEM chain and key that it presents to visitors.
        origin_ca: The PEM roots that it trusts in strict mode.
        mode: How it forwards HTTPS requests: over plain HTTP, over TLS, or over verified TLS.
        always_https: Whether it redirects plain HTTP requests instead of forwarding them.
        exempt_challenges: Whether it forwards ACME challenges despite `always_https`.
    """

    address: str
    origin: str
    certificate: str
    origin_ca: str
    mode: Mode = "full"
    always_https: bool = True
    exempt_challenges: bool = False
    http_port: int = 80
    https_port: int = 443


def write_config(folder: Path, config: CdnConfig) -> list[str]:
    """Write the files of a CDN, and return the command that runs it as a single process."""
    plain = f"proxy_pass http://{config.origin}:{config.http_port};"
    secure = f"proxy_pass https://{config.origin}:{config.https_port};"
    port = "" if config.https_port == 443 else f":{config.https_port}"
    on_http = f"return 301 https://$host{port}$request_uri;" if config.always_https else plain
    (folder / "cdn.pem").write_text(config.certificate)
    (folder / "origin-ca.pem").write_text(config.origin_ca)
    (folder / "nginx.conf").write_text(f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{}}
        http {{
            access_log off;
            client_body_temp_path body;
            proxy_temp_path proxy;
            fastcgi_temp_path fastcgi;
            uwsgi_temp_path uwsgi;
            scgi_temp_path scgi;
            map $http_upgrade $upgrade {{ default ""; websocket websocket; }}
            map $upgrade $connection_option {{ default close; websocket upgrade; }}
            proxy_bind {config.address};
            proxy_http_version 1.1;
            proxy_set_header Host $host;
            proxy_set_header Upgrade $upgrade;
            proxy_set_header Connection $connection_option;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            proxy_set_header X-Forwarded-Proto $scheme;
            proxy_set_header CF-Connecting-IP $remote_addr;
            proxy_ssl_server_name on;
            proxy_ssl_name $host;
            proxy_ssl_session_reuse off;
            proxy_ssl_verify {"on" if config.mode == "strict" else "off"};
            proxy_ssl_verify_depth 3;
            proxy_ssl_trusted_certificate origin-ca.pem;
            add_header CF-Ray $request_id always;
            server {{
                listen {config.address}:{config.http_port};
                location / {{ {on_http} }}
                location /.well-known/acme-challenge/ {{
                    {plain if config.exempt_challenges else on_http}
                }}
            }}
            server {{
                listen {config.address}:{config.https_port} ssl;
                ssl_certificate cdn.pem;
                ssl_certificate_key cdn.pem;
                location / {{ {plain if config.mode == "flexible" else secure} }}
            }}
        }}
    """)
    return [find_binary("nginx"), "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]


class Cdn(Server):
    """A CDN in the test's own network namespace."""

    def __init__(self, config: CdnConfig) -> None:
        super().__init__()
        self.config = config

    def switch(
        self, mode: Mode, *, always_https: bool = True, exempt_challenges: bool = False
    ) -> None:
        """Restart with other settings."""
        self.config = replace(
            self.config, mode=mode, always_https=always_https, exempt_challenges=exempt_challenges
        )
        self.kill()
        self.start()

    def command(self) -> list[str]:
        return write_config(self.folder, self.config)

    def ready(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex((self.config.address, self.config.https_port)) == 0
