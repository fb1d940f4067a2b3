"""The history of changes: its words, its outcomes, what it offers, and that it is stored."""

import asyncio
import json
import tomllib

import pytest

from smartgw.features.changes.stored_history import StoredHistory
from smartgw.proxy.plugins.scrypt import hash_password
from smartgw.state import jetstream
from smartgw.state.buckets import BucketKind
from smartgw.state.keyvalue import KeyValue
from tests.support.api import issuer
from tests.support.in_process.gateway import in_process_gateway
from tests.support.in_process.local_plane import until
from tests.support.processes.servers import Nats
from tests.support.samples.customers import add_customers

ACME = issuer.token(sub="anna", tenants=["acme"], exp=1 << 34)
HASHES = [hash_password(b"password", bytes([number]) * 16) for number in range(2)]
RULES = {"routes": [{"name": "api", "match": [{"prefix": "/api"}]}, {"name": "rest"}]}


@pytest.fixture
def nats():
    with Nats(jetstream=True) as server:
        yield server


async def eventually(read, is_done):
    async with asyncio.timeout(30):
        while not is_done(result := await read()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return result


async def rows(gateway, query="app=notes", token=""):
    """Return the listed changes, oldest first, once all of them have been checked."""
    response = await eventually(
        lambda: gateway.call(f"GET changes?rollback=true&{query}", token=token),
        lambda got: got.body["complete"] and all(row["rollback"] for row in got.body["changes"]),
    )
    return response.body["changes"][::-1]


def told(changes):
    return [(row["summary"], row["status"], row["rollback"]["effect"]) for row in changes]


async def set_people(gateway, **users):
    body = {"plugins": [{"sign_in": {"users": users}}]}
    await gateway.ok("PUT policies/notes?tenant=acme&force=true", body)


async def roll_out(gateway, change, *actions):
    """Create a canary rollout, perform each action once it is offered, and wait for its end."""
    rollout = (await gateway.ok("POST changes", {**change, "rollout": "canary"}))["rollout"]
    path = f"rollouts/{rollout['id']}"
    for action in actions:
        await eventually(lambda: gateway.ok(f"GET {path}"), lambda got: action in got["actions"])  # noqa: B023
        await gateway.ok(f"POST {path}/{action}")
    return await eventually(
        lambda: gateway.ok(f"GET {path}?diff=true"),
        lambda got: got["state"] == "complete" or got["has_edit"],
    )


async def test_the_history_reads_the_same_after_a_restart(nats):
    async with in_process_gateway({}, server=nats) as gateway:
        await gateway.ok("PUT tenants/acme", {})
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        await set_people(gateway, ann=HASHES[0])
        await gateway.ok("PATCH apps/notes", {"policy": "notes"})
        await set_people(gateway, ann=HASHES[1], bo=HASHES[0])
        await set_people(gateway, bo=HASHES[0])
        await gateway.ok("PATCH apps/notes", {"limit": 60})
        await gateway.ok("POST rollbacks", {"generation": (await rows(gateway))[-1]["generation"]})
        before = await rows(gateway)
        assert [(row["summary"], row["status"]) for row in before[:-1]] == [
            ("Created app notes", "applied"),
            ("Created policy acme/notes for ann", "applied"),
            ("Protected app notes with policy notes", "applied"),
            (
                "Added bo to policy acme/notes; reset the password of ann in policy acme/notes",
                "applied",
            ),
            ("Removed ann from policy acme/notes", "applied"),
            ("Changed the limit of app notes to 60", "undone"),
        ]
        assert before[0]["rollback"]["effect"] == "Delete app notes"
        assert before[0]["rollback"]["needs_force"]
        assert before[4]["rollback"]["effect"] == "Add ann to policy acme/notes"
        assert not before[5]["rollback"]["possible"]
        assert before[5]["undone_by"] == before[6]["generation"]
        tenants_view = await rows(gateway, "match=tenant", ACME)
        assert told(tenants_view) == [("Created tenant acme", "applied", "")]
        reader = issuer.token(permissions=["read"])
        assert not any(row["rollback"]["possible"] for row in await rows(gateway, token=reader))
    async with in_process_gateway({}, server=nats, gateway="g2") as gateway:
        assert await rows(gateway) == before
        assert await rows(gateway, "match=tenant", ACME) == tenants_view
        details = [await gateway.ok(f"GET changes/{row['request_id']}") for row in before]
        assert details[5]["changes"][0]["after"]["limit"] == 60
        assert "scrypt" not in json.dumps(details)
        for row in before:
            body = {"generation": row["generation"], "dry_run": True, "force": True}
            response = await gateway.call("POST rollbacks", body)
            assert response.body.get("effect", "") == row["rollback"]["effect"], row
        await gateway.ok("POST rollbacks", {"generation": before[6]["generation"]})
        assert [row["status"] for row in (await rows(gateway))[5:7]] == ["applied", "undone"]


@pytest.mark.parametrize("version", ["current", "0.1.0"])
async def test_rollouts_are_listed_with_their_outcome(nats, monkeypatch, version):
    if version == "0.1.0":  # it stores neither the history nor the header that says so
        headers = jetstream.history_headers
        monkeypatch.setattr(
            jetstream,
            "history_headers",
            lambda *args: {k: v for k, v in headers(*args).items() if k != "Smartgw-History"},
        )
        monkeypatch.setattr(
            "smartgw.features.changes.stored_history.StoredHistory.save", lambda *_: None
        )
    async with in_process_gateway({}, server=nats) as gateway:
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        await gateway.ok("PATCH apps/notes", {"state": "suspended"})
        await gateway.ok("PATCH apps/notes", {"state": "active"})
        change = {"apps": {"notes": {"tenant": "acme", "limit": 7}}, "rules": {"notes": RULES}}
        aborted = await roll_out(gateway, change, "start", "abort")
        complete = await roll_out(gateway, aborted["edit"], "start", "promote")
        assert await gateway.ok("GET apps/notes/rules") == RULES
        assert (await gateway.ok("GET apps/notes"))["limit"] == 7
        await eventually(lambda: rows(gateway), lambda got: len(got) == 10)
    async with in_process_gateway({}, server=nats) as gateway:
        listed = await rows(gateway, token=ACME)
        first, second = aborted["id"], complete["id"]
        assert [(row["summary"].split(" to change")[0], row["status"]) for row in listed] == [
            ("Created app notes", "applied"),
            ("Suspended app notes", "applied"),
            ("Resumed app notes", "applied"),
            (f"Created rollout {first}", "aborted"),
            (f"Started rollout {first}", "aborted"),
            (f"Aborted rollout {first}", "aborted"),
            (f"Created rollout {second}", "applied"),
            (f"Started rollout {second}", "applied"),
            (f"Promoted rollout {second} to wave 2", "applied"),
            (
                f"Completed rollout {second}: changed the limit of app notes to 7; "
                "created the rules of app notes",
                "applied",
            ),
        ]
        assert [row["rollback"]["possible"] for row in listed[3:]] == [False] * 6 + [True]
        await gateway.ok("POST rollbacks", {"generation": listed[-1]["generation"]})
        undone = await gateway.ok(f"GET rollouts/{second}")
        assert (undone["state"], undone["rollback"]["possible"]) == ("rolled_back", False)
        assert [item["callers"] for item in undone["gateways"]] == [0]
        assert {row["status"] for row in (await rows(gateway))[6:10]} == {"undone"}
        assert (await gateway.ok(f"GET rollouts/{first}?diff=true"))["edit"] == aborted["edit"]


async def test_a_failed_rollout_has_a_row_and_ends_with_the_tenant():
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT tenants/acme", {})
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        rules = {"plugins": [{"python": {"file": "missing.py"}}]}
        failed = await roll_out(gateway, {"rules": {"notes": rules}}, "start")
        assert [wave["status"] for wave in failed["plan"]] == ["failed", "pending"]
        row = (await eventually(lambda: rows(gateway, token=ACME), lambda got: len(got) == 4))[-1]
        assert f"{failed['id']} automatically (a gateway rejected the change" in row["summary"]
        assert row["status"] == "aborted"
        await gateway.ok("DELETE apps/notes?force=true")
        await gateway.ok("DELETE tenants/acme?force=true")
        await gateway.ok("PUT tenants/acme?force=true", {})
        assert (await gateway.call("GET rollouts", token=ACME)).body["rollouts"] == []
        assert (await gateway.call(f"GET rollouts/{failed['id']}?diff=true")).status == 404


async def test_a_rollback_that_would_be_refused_is_not_offered():
    async with in_process_gateway({"domains.probe": False}) as gateway:
        await gateway.ok("PUT apps/notes", {})
        await gateway.ok("PUT apps/notes/domains/notes.example.org", {})
        app, domain = await rows(gateway)
        assert domain["rollback"]["effect"] == "Delete domain notes.example.org of app notes"
        refusal = await gateway.call("POST rollbacks", {"generation": app["generation"]})
        assert not app["rollback"]["possible"]
        assert app["rollback"]["reason"] == refusal.body["error"]["message"]


async def test_a_kept_edit_can_be_applied_again():
    policy = {"plugins": [{"headers": {"response": {"set": {"X-Team": "a"}}}}]}
    change = {
        "apps": {"new": {"tenant": "acme", "policy": "team", "callers": ["keys"]}},
        "policies": {"acme/team": policy},
        "plugins": policy["plugins"],
        "delete": ["apps/old"],
    }
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/old", {})
        expected = await gateway.ok("POST changes", {**change, "dry_run": True})
        edit = (await roll_out(gateway, {**change, "force": True}, "abort"))["edit"]
        again = await gateway.ok("POST changes", {**edit, "dry_run": True})
        assert again["changed"] == expected["changed"]


@pytest.mark.extended
async def test_the_stored_history_is_bounded_even_if_a_burst_outruns_a_trim(monkeypatch):
    burst_is_stored, fetch = asyncio.Event(), StoredHistory._fetch

    async def slow_fetch(history, bucket):
        keys = await fetch(history, bucket)
        await burst_is_stored.wait()
        return keys

    monkeypatch.setattr(StoredHistory, "_fetch", slow_fetch)
    monkeypatch.setattr("smartgw.features.changes.history.MAX_CHANGES", 5)
    monkeypatch.setattr("smartgw.features.changes.stored_history._WRITES_PER_TRIM", 1)
    async with in_process_gateway({}) as gateway:
        bucket = KeyValue(gateway.core.store.requests, BucketKind.USAGE.bucket("smartgw"))
        for number in range(20):
            await gateway.ok(f"PUT apps/app-{number}", {})
        await eventually(lambda: bucket.keys("*.change.*"), lambda keys: len(keys or ()) >= 20)
        burst_is_stored.set()
        await eventually(lambda: bucket.keys("*.change.*"), lambda keys: len(keys) == 5)


async def test_a_new_tenant_does_not_see_the_changes_of_its_namesake(nats):
    async def summaries(gateway, token=""):
        return [row["summary"] for row in await rows(gateway, "", token)]

    async with in_process_gateway({}, server=nats) as gateway:
        await gateway.ok("PUT tenants/acme", {})
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        await gateway.ok("DELETE apps/notes?force=true")
        await gateway.ok("DELETE tenants/acme?force=true")
        await gateway.ok("PUT tenants/acme?force=true", {})
        assert await summaries(gateway, ACME) == ["Created tenant acme"]
    async with in_process_gateway({}, server=nats) as gateway:
        assert await summaries(gateway, ACME) == ["Created tenant acme"]
        assert "Deleted app notes" in await summaries(gateway)


async def test_a_change_is_listed_if_its_gateway_crashed_before_storing_it(nats):
    async with in_process_gateway({}, server=nats) as gateway:
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        gateway.core.changes.on_local_change.clear()
        await gateway.ok("PATCH apps/notes", {"state": "retired"})
        before = told(await rows(gateway, token=ACME))
    async with in_process_gateway({}, server=nats) as gateway:
        assert told(await rows(gateway, token=ACME)) == before
        assert before[-1] == ("Retired app notes", "applied", "Resume app notes")


async def test_the_history_loads_in_few_round_trips_that_hold_up_no_change(monkeypatch):
    may_read, waiting, call = asyncio.Event(), [], KeyValue.call

    async def held_call(bucket, subject, payload=b"", *args, **options):
        if ".MSG.GET." in subject and b"next_by_subj" not in payload:
            waiting.append(payload)
            await may_read.wait()
        return await call(bucket, subject, payload, *args, **options)

    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/notes", {})
        await add_customers(gateway, range(30))  # 180 writes without an author
        monkeypatch.setattr(KeyValue, "call", held_call)
        monkeypatch.setattr("smartgw.features.changes.stored_history._LOAD_TIMEOUT", 0.0)
        assert not (await gateway.ok("GET changes"))["complete"]
        await until(lambda: len(waiting) >= 100)
        await gateway.ok("PATCH apps/notes", {"state": "retired"})
        may_read.set()
        summaries = [row["summary"] for row in await rows(gateway)]
        assert summaries == ["Created app notes", "Retired app notes"]


async def test_a_kept_edit_hides_password_hashes_from_readers():
    reader = issuer.token(tenants=["acme"], permissions=["read"])
    policy = {"plugins": [{"sign_in": {"users": {"ann": HASHES[1]}}}]}
    async with in_process_gateway({}) as gateway:
        await set_people(gateway, ann=HASHES[0])
        rollout = await roll_out(gateway, {"policies": {"acme/notes": policy}}, "abort")
        shown = (await gateway.call(f"GET rollouts/{rollout['id']}?diff=true", token=reader)).body
        assert "ann" in json.dumps(shown["edit"])
        assert "scrypt" not in json.dumps(shown)
        await gateway.ok("POST changes", {**rollout["edit"], "dry_run": True})


async def test_a_list_leaves_the_check_of_a_large_change_to_its_own_page(monkeypatch):
    monkeypatch.setattr("smartgw.features.changes.api.history._LIST_CHECK_RECORDS", 2)
    monkeypatch.setattr("smartgw.features.changes.api.history._LIST_CHECK_SECONDS", 30.0)
    async with in_process_gateway({}) as gateway:
        await gateway.ok("POST changes", {"apps": {"a": {}, "b": {}, "c": {}}})
        await gateway.ok("POST changes", {"apps": {"d": {}, "e": {}}})
        small, large = (await gateway.ok("GET changes?rollback=true&limit=2"))["changes"]
        assert small["rollback"]["possible"]
        assert large["rollback"] is None
        (detail,) = (await gateway.ok(f"GET changes/{large['request_id']}"))["changes"]
        assert detail["rollback"]["possible"]


async def test_a_list_leaves_the_check_of_a_widely_used_policy_to_its_own_page(monkeypatch):
    monkeypatch.setattr("smartgw.features.changes.api.history._LIST_CHECK_SECONDS", 30.0)
    before, after = (
        {"plugins": [{"ip_filter": {"allow": [network]}}]}
        for network in ("192.0.2.0/24", "192.0.2.0/25")
    )
    async with in_process_gateway({}) as gateway:
        for policy, count in (("wide", 50), ("narrow", 49)):
            await gateway.ok(f"PUT policies/{policy}", before)
            apps = {f"{policy}{number}": {"policy": policy} for number in range(count)}
            await gateway.ok("POST changes", {"apps": apps})
        await gateway.ok("PUT policies/wide", after)
        await gateway.ok("PUT policies/narrow", after)
        narrow, wide = (await gateway.ok("GET changes?rollback=true&limit=2"))["changes"]
        assert narrow["rollback"]["possible"]
        assert wide["rollback"] is None
        (detail,) = (await gateway.ok(f"GET changes/{wide['request_id']}"))["changes"]
        assert detail["rollback"]["possible"]


async def test_a_diff_outlasts_its_rollback_and_stays_with_its_tenant():
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/notes", {"tenant": "acme"})
        await gateway.ok("PUT apps/notes/rules", RULES)
        change = (await rows(gateway))[-1]
        await gateway.ok("POST rollbacks", {"generation": change["generation"]})
        line = f"GET changes/{change['request_id']}?diff=true"
        (detail,) = (await gateway.call(line, token=ACME)).body["changes"]
        (record,) = detail["diff"]
        assert (record["text"]["before"], tomllib.loads(record["text"]["after"])) == ("", RULES)
        assert (await gateway.call(line, token=issuer.token(tenants=["rival"]))).status == 404


async def test_rolling_back_a_removal_keeps_later_removals():
    async with in_process_gateway({}) as gateway:
        await set_people(gateway, ann=HASHES[0], bo=HASHES[0], cy=HASHES[0])
        await set_people(gateway, ann=HASHES[0], cy=HASHES[0])
        await set_people(gateway, ann=HASHES[1])
        removal = (await rows(gateway, "match=removed%20bo"))[-1]
        assert removal["rollback"]["effect"] == "Add bo to policy acme/notes"
        assert "earlier password of bo works again" in removal["rollback"]["warnings"][0]
        await gateway.ok("POST rollbacks", {"generation": removal["generation"]})
        (plugin,) = (await gateway.ok("GET policies/notes?tenant=acme"))["plugins"]
        assert [each["users"] for each in plugin.values()] == [{"ann": HASHES[1], "bo": HASHES[0]}]


async def test_a_staged_rollout_at_one_gateway_keeps_its_name():
    async with in_process_gateway({}) as gateway:
        await gateway.ok("PUT apps/notes", {})
        change = {"rules": {"notes": RULES}, "rollout": "staged"}
        rollout = (await gateway.ok("POST changes", change))["rollout"]
        assert (rollout["strategy"]["strategy"], rollout["waves"]) == ("staged", 3)
