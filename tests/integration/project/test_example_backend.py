"""The example backend does what it is told, or refuses."""

import asyncio
import runpy

import pytest

from tests.support.in_process.gateway import in_process_gateway
from tests.support.paths import REPO

BACKEND = runpy.run_path(str(REPO / "infra/examples/onboarding/backend.py"))
DAYS = "2020-01-01", "2020-01-31"
REFUSED = [
    ("sign-up", "c2", "Bakery"),
    ("sign-up", "c2", "my_shop"),
    ("sign-up", "c2", "acme"),
    ("sign-up", "c2"),
    ("invite-host", "c2", "acme"),
    ("create-token", "nobody"),
    ("pause", "acme", "shpo.example.org"),
    ("resume", "acme", "shpo.example.org"),
    ("show", "nobody"),
    ("bill", "nobody", *DAYS),
    ("bill", "", *DAYS),
    ("outages", "c2", "acme.apps.test"),
    ("suspend", "nobody"),
    ("delete", "nobody"),
]


async def test_a_command_changes_what_it_names_or_nothing(monkeypatch, capsys):
    def run(*words):
        return asyncio.to_thread(BACKEND["main"], *words)

    def refusal(words):
        with pytest.raises(SystemExit) as stop:
            BACKEND["main"](*words)
        return stop.value.code

    async with in_process_gateway({}) as gateway:
        token = (await gateway.ok("POST tokens", {"name": "platform"}))["token"]
        monkeypatch.setenv("SMARTGW_TOKEN", token)
        monkeypatch.setenv("SMARTGW_ENDPOINT", f"http://{gateway.core.settings.listen.internal}")
        await run("sign-up", "c1", "acme")
        await run("add-domain", "c1", "acme", "shop.example.org")
        for words in REFUSED:
            assert (await asyncio.to_thread(refusal, words)).startswith(("error: ", "usage: "))

        await run("sign-up", "c2", "bakery")
        await run("pause", "acme", "shop.example.org")
        await run("bill", "c1", *DAYS)
        await run("show", "c1")
        assert "c1: no usage from 2020-01-01" in capsys.readouterr().out
        apps = (await gateway.ok("GET apps"))["apps"]
        assert [app["app_id"] for app in apps] == ["acme", "bakery"]
        (domain,) = (await gateway.ok("GET domains"))["domains"]
        assert (domain["domain"], domain["mapped"]) == ("shop.example.org", False)
        assert domain["labels"] == {"customer": "c1"}

        await run("delete", "c1")
        await run("show", "c1")
        assert capsys.readouterr().out == "c1: the account is suspended or deleted\n"
