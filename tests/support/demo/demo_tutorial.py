"""Follows docs/start/demo.md against a running demo."""

import re

from tests.support.gateways.gateway import wait_until
from tests.support.guides.reader import follow
from tests.support.guides.walkthroughs import Demo, read
from tests.support.paths import REPO


def follow_demo_tutorial(demo: Demo) -> None:
    """Run every command in the tutorial, and check that its output is as described."""
    (demo.folder / "docs").symlink_to(REPO / "docs")
    west = demo.manifest()["clusters"][2]
    values = {"MACHINE_PID": west["pids"]["machine"], "DEMO_PID": demo.process.pid}

    outputs: list[str] = []

    def type_command(line: str) -> tuple[int, str]:
        code, output = demo.type(line)
        outputs.append(output)
        return code, output

    with follow("start/demo.md") as guide:

        def run(fragment: str, pattern: str = "") -> str:
            line = guide.next(fragment).line
            for name, value in values.items():
                line = line.replace(name, str(value))
            code, output = type_command(line)
            assert code == 0, output
            assert re.search(pattern, output, re.DOTALL | re.IGNORECASE), output
            return output

        def repeat(fragment: str, text: str) -> None:
            line = guide.next(fragment).line
            wait_until(
                lambda: text.lower() in type_command(line)[1].lower(),
                timeout=60,
                description=lambda: demo.type(line),
            )

        guide.next("./run demo")  # `demo` is this command, on free ports.
        run("/echo", '"cluster": "west"')
        run("8080/counter", '"count": 1')
        run("8081/counter", '"count": 2')
        run("--cacert", '"cluster": "west"')

        run("smartgw status", r"CLUSTER.*\neast .*1 of 1 ready")
        run("smartgw hosts", r"west-1 .*127\.0\.0\.1.*west-2 .*tunnel")
        run("smartgw explain", "forwarded to west")
        run("smartgw dashboard", r"http://127\.0\.0\.1:\d+/#code=")

        run("http.server")
        values["TOKEN"] = run("invite host").partition("--join ")[2].split()[0]
        run("smartgw host")
        repeat("README.md", "# Smart Gateway")

        run("apps rules set")
        run("beta=1", '"version": "2.0"')
        run("apps rules delete")

        run("domains show", r"shop\.example\.test: no changes are needed")
        run("Host: shop.example.test", '"app_id": "shop"')
        run("chat.header", "You said: hello there")

        run("--hold", "are paused")
        run("POST")
        write = demo.children[-1]
        run("--to east", "now owned by east")
        assert write.wait(60) == 0
        background = (demo.folder / "background.log").read_text()
        assert re.search(r'"method": "POST".*"cluster": "east"', background), background
        run("--unpin", "owned by west")

        run("kill -9")
        repeat("/echo", "X-Failover-Cluster: east")
        run("/counter", "HTTP/1.1 502 .*X-Smartgw-Request-Sent: none")
        repeat(
            "smartgw status", "(served from east, north). Apps that are down: docs. Changes still"
        )
        _check_transcript(read("start/demo.md").partition("## 9.")[2], outputs[-1])
        run("kill -USR1")
        repeat("/counter", '"count": 3')

    _check_transcript(read("README.md"), "\n".join(outputs))


def _check_transcript(page: str, output: str) -> None:
    """Check that the tutorial's commands printed each line of a page's shortened example."""
    (transcript,) = re.findall(r"^```text\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    for line in transcript.splitlines():
        if not line.startswith("$ "):
            assert line.strip().removeprefix("{... ").removesuffix(" ...}") in output, line
