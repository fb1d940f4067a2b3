"""Runs each proxy across an emulated link, and measures what a visitor gets.

The visitor and the public proxy are at the near end of the link, and the app is at the far end.
"""

import contextlib
import math
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from smartgw_certs.local import new_local_ca
from tests.bench.installation import invite
from tests.bench.ssh import reverse_tunnel
from tests.support.machines.installation import DOMAIN
from tests.support.machines.networks import Machine
from tests.support.machines.slow_link import FAR_ADDRESS, NEAR_ADDRESS, SlowLink
from tests.support.processes.children import (
    Child,
    ChildFailed,
    ProcessGuard,
    stop_children,
    wait_for,
)
from tests.support.processes.programs import SMARTGW

PROGRAMS = ("ip", "nginx", "curl", "h2load", "ssh", "sshd")
ASSETS = 40
ASSET_BYTES = 50_000
PAGE_TIMEOUT = 15
_BULK_BYTES = 1_000_000_000
_APP_PORT = 3000
_NGINX_PORT = 7100
_SSH_PORT = 2222
_FORWARDED_PORT = 7200
_STARTUP_SECONDS = 180
_DRAIN_SECONDS = 20
_PAUSE_SECONDS = 0.5
"""Longer than TCP's retransmission timeout, after which an idle connection starts slowly again."""
_IDLE_BYTES = 10_000
"""An idle link carries less than this during a pause."""
_CURL_TIMED_OUT = 28


@dataclass(frozen=True, slots=True)
class Figures:
    """Times in ms, which are infinite after `PAGE_TIMEOUT` seconds, and rates in Mbit/s."""

    page_load: float
    one_download: float
    eight_downloads: float
    upload: float
    page_during_downloads: float


@dataclass(frozen=True, slots=True)
class Site:
    """The name and port at which a proxy serves the app."""

    hostname: str
    port: int

    def url(self, path: str) -> str:
        return f"https://{self.hostname}:{self.port}/{path}"

    def curl(self, path: str, *options: str) -> list[str]:
        resolve = f"{self.hostname}:{self.port}:{NEAR_ADDRESS}"
        return ["curl", "-fsSk", "--noproxy", "*", "--resolve", resolve, *options, self.url(path)]


class Stage:
    """The processes at both ends of a link. Use it inside `link.near`, within `scope`."""

    def __init__(self, link: SlowLink, folder: Path, guard: ProcessGuard) -> None:
        self._link = link
        self._folder = folder
        self._guard = guard
        self._children: list[Child] = []

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """Stop the processes that were started in this block when it ends."""
        first = len(self._children)
        try:
            yield
        finally:
            stop_children(self._children[first:], force=lambda: False, grace=0.5)
            del self._children[first:]

    def start_app_and_gateway(self) -> None:
        """Start the processes that all setups share."""
        www = self._folder / "www"
        www.mkdir()
        (www / "asset").write_bytes(os.urandom(ASSET_BYTES))
        with (www / "large").open("wb") as large:
            large.truncate(_BULK_BYTES)
        server = f"server {{ listen {_APP_PORT}; root {www}; dav_methods PUT; }}"
        self._start_nginx("app", self._link.far, server)
        self._start_gateway("near", self._link.near, NEAR_ADDRESS, "init", "--domain", DOMAIN)

    def tunnel(self, *, bbr: bool) -> Site:
        """Start a host whose tunnel crosses the link."""
        self._link.set_congestion("cubic", locked=not bbr)
        return self._start_host("tunnel" if bbr else "tunnel-cubic", cluster="near")

    def clusters(self) -> Site:
        """Start a second cluster at the far end, with a host next to it."""
        self._link.set_congestion("cubic")
        token = invite(self._folder / "near", "gateway")
        self._start_gateway("far", self._link.far, FAR_ADDRESS, "join", token, "--pin")
        return self._start_host("clusters", cluster="far")

    def nginx(self, congestion: str) -> Site:
        """Start nginx, with a plain TCP connection to the app for each request in flight."""
        self._link.set_congestion(congestion)
        return self._start_edge(f"{FAR_ADDRESS}:{_APP_PORT}")

    def nginx_behind_ssh(self) -> Site:
        """Start nginx, and a reverse tunnel to it from the far end."""
        self._link.set_congestion("cubic")
        server, client = reverse_tunnel(
            self._folder,
            ssh_address=NEAR_ADDRESS,
            ssh_port=_SSH_PORT,
            listen_port=_FORWARDED_PORT,
            app_port=_APP_PORT,
        )
        self._start("sshd", self._link.near, "sshd", *server)
        self._start("ssh", self._link.far, "ssh", *client)
        return self._start_edge(f"127.0.0.1:{_FORWARDED_PORT}")

    def measure(self, site: Site, seconds: float) -> Figures:
        """Run each workload for about `seconds`."""
        wait_for(lambda: _is_serving(site), self._children, _STARTUP_SECONDS, site.hostname)
        page_loads: list[float] = []
        end = time.monotonic() + seconds
        while not page_loads or time.monotonic() < end:
            self._wait_until_idle()
            page_loads.append(_load_page(site))
        with self.scope():
            one_download = self._download(site, 1, seconds)
        self._wait_until_idle()
        with self.scope():
            upload = self._upload(site, seconds)
        self._wait_until_idle()
        with self.scope():
            eight_downloads = self._download(site, 8, seconds)
            pages: list[float] = []
            end = time.monotonic() + seconds
            while not pages or time.monotonic() < end:
                pages.append(_fetch_asset(site))
            self._check_children()
        return Figures(
            page_load=statistics.median(page_loads),
            one_download=one_download,
            eight_downloads=eight_downloads,
            upload=upload,
            page_during_downloads=statistics.median(pages),
        )

    def _download(self, site: Site, count: int, seconds: float) -> float:
        target = self._folder / "downloads"
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        for number in range(count):
            command = site.curl("large", "-o", f"{target}/{number}")
            self._start(f"download-{number}", self._link.near, *command)
        return self._arrival_rate(target, seconds)

    def _upload(self, site: Site, seconds: float) -> float:
        command = site.curl("stored", "-T", f"{self._folder}/www/large")
        self._start("upload", self._link.near, *command)
        # The client's own count would include the megabytes that wait in buffers on the way.
        return self._arrival_rate(self._folder / "app-bodies", seconds)

    def _arrival_rate(self, target: Path, seconds: float) -> float:
        """Return the Mbit/s at which new files in a folder grow. The transfers keep running."""
        old_files = set(target.iterdir())
        start = time.monotonic()
        time.sleep(seconds)
        size = sum(path.stat().st_size for path in set(target.iterdir()) - old_files)
        elapsed = time.monotonic() - start
        self._check_children()
        return size / 125_000 / elapsed

    def _check_children(self) -> None:
        for child in self._children:
            if child.has_exited():
                raise ChildFailed(child.report())

    def _wait_until_idle(self) -> None:
        """Wait for the data of canceled transfers to leave the buffers."""
        deadline = time.monotonic() + _DRAIN_SECONDS
        while time.monotonic() < deadline:
            before = self._link.bytes_carried()
            time.sleep(_PAUSE_SECONDS)
            if self._link.bytes_carried() - before < _IDLE_BYTES:
                return
        print(f"bench: the link in {self._folder} is still busy", file=sys.stderr)

    def _start(self, name: str, machine: Machine, program: str, *arguments: str) -> Child:
        command = [shutil.which(program) or program, *arguments]
        with machine.inside():
            child = Child(name, command, self._folder / f"{name}.log", self._guard, os.environ)
        self._children.append(child)
        return child

    def _start_gateway(self, name: str, machine: Machine, address: str, *command: str) -> None:
        options = [f"--cluster={name}", f"--id={name}", f"--dir={self._folder / name}"]
        options += [f"--address={address}", "--workers=1", "--foreground"]
        log = self._start(name, machine, *SMARTGW, *command, *options).log
        wait_for(lambda: f"*.{DOMAIN}" in log.read_text(), self._children, _STARTUP_SECONDS, name)

    def _start_host(self, app: str, *, cluster: str) -> Site:
        token = invite(self._folder / "near", "host", "--app", app, "--cluster", cluster)
        command = ["host", str(_APP_PORT), "--id", app, "--join", token]
        self._start(app, self._link.far, *SMARTGW, *command)
        return Site(f"{app}.{DOMAIN}", 443)

    def _start_edge(self, upstream: str) -> Site:
        site = Site(f"nginx.{DOMAIN}", _NGINX_PORT)
        now = time.time()
        chain, key = new_local_ca("bench", site.hostname, now).sign([site.hostname], now)
        pem = self._folder / "edge.pem"
        pem.write_bytes(chain + key)
        # The default buffers would limit an HTTP/2 upload to 64 KiB for each round trip.
        http = f"""
            upstream app {{ server {upstream}; keepalive 64; }}
            server {{
                listen {site.port} ssl http2; ssl_protocols TLSv1.3;
                ssl_certificate {pem}; ssl_certificate_key {pem};
                http2_body_preread_size 4m; client_body_buffer_size 4m;
                location / {{
                    proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection "";
                    proxy_buffering off; proxy_request_buffering off;
                    proxy_buffer_size 64k; proxy_buffers 8 64k;
                }}
            }}"""
        self._start_nginx("edge", self._link.near, http)
        return site

    def _start_nginx(self, name: str, machine: Machine, http: str) -> None:
        prefix = self._folder / name
        config = prefix.with_suffix(".conf")
        config.write_text(f"""
            daemon off; master_process off; user root; pid {prefix}.pid; error_log stderr;
            events {{}}
            http {{
                access_log off; client_max_body_size 0; client_body_temp_path {prefix}-bodies;
                {http}
            }}""")
        self._start(name, machine, "nginx", "-c", str(config))


def _is_serving(site: Site) -> bool:
    command = site.curl("asset", "--max-time", "5")
    if subprocess.run(command, capture_output=True).returncode == 0:
        return True
    time.sleep(_PAUSE_SECONDS)
    return False


def _fetch_asset(site: Site) -> float:
    options = ("-o", os.devnull, "--max-time", str(PAGE_TIMEOUT), "-w", "%{time_total}")
    process = subprocess.run(site.curl("asset", *options), stdout=subprocess.PIPE, text=True)
    if process.returncode == _CURL_TIMED_OUT:
        return math.inf
    process.check_returncode()
    return 1_000 * float(process.stdout)


def _load_page(site: Site) -> float:
    command = ["h2load", f"-n{ASSETS}", f"-m{ASSETS}", f"--connect-to={NEAR_ADDRESS}:{site.port}"]
    try:
        output = subprocess.check_output(
            [*command, site.url("asset")], text=True, timeout=PAGE_TIMEOUT
        )
    except subprocess.TimeoutExpired:
        return math.inf
    duration = re.search(r"finished in ([\d.]+)(m?s)", output)
    if duration is None or f" {ASSETS} succeeded" not in output:
        raise ChildFailed(f"a page load from {site.hostname} failed:\n{output}")
    return float(duration[1]) * (1 if duration[2] == "ms" else 1_000)
