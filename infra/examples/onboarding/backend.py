"""A platform's backend, which takes a customer from sign-up to deletion through the API.

Usage: python backend.py COMMAND ARGUMENT..., where each command is one of the functions below.
Set SMARTGW_ENDPOINT and SMARTGW_TOKEN. `listen` also needs WEBHOOK_SECRET and the package
standardwebhooks. See docs/customers/app-per-customer.md.
"""

import inspect
import json
import os
import re
import sys
import time
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

ATTEMPTS = 8
MAX_EVENT_BYTES = 65_536
NAME = re.compile(r"[\w-]+(\.[\w-]+)*", re.ASCII)
# An app gets a hostname only if its name is a lowercase DNS label.
APP_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
MUST_BE_NEW = {"If-None-Match": "*"}
MUST_EXIST = {"If-Match": "*"}


class Refused(Exception):
    """The API rejected a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def call(
    method: str, *path: str, body: Any = None, condition: dict[str, str] | None = None, **query: str
) -> Any:
    """Call the API, and retry if it is busy or does not answer. Raises Refused."""
    for segment in path:
        # Customers choose some of these, and a name such as ".." would lead to another resource.
        if not NAME.fullmatch(segment):
            raise Refused(400, f"{segment!r} is not a valid name")
    if "" in query.values():
        # An empty filter would select everything, such as the usage of all customers.
        raise Refused(400, "an argument is empty")
    headers = {
        "Authorization": f"Bearer {os.environ['SMARTGW_TOKEN']}",
        "Content-Type": "application/json",
        # All attempts share the key, so that a lost response never creates a second token.
        "Idempotency-Key": str(uuid.uuid4()),
        **(condition or {}),
    }
    url = f"{os.environ['SMARTGW_ENDPOINT']}/api/v3/{'/'.join(path)}?{urlencode(query)}"
    data = None if body is None else json.dumps(body).encode()
    for attempt in range(ATTEMPTS):
        try:
            with urlopen(Request(url, data, headers, method=method), timeout=45) as response:
                return json.loads(response.read() or "null")
        except HTTPError as error:
            with error:
                if error.code < 500 and "Retry-After" not in error.headers:
                    raise Refused(error.code, json.load(error)["error"]["message"]) from None
            time.sleep(int(error.headers.get("Retry-After", 2**attempt)))
        except OSError:
            time.sleep(2**attempt)
    raise Refused(503, "the API is unavailable")


def get_or_create(*path: str, body: Any) -> Any:
    """Create a resource, or return the existing one, whose settings a plain PUT would reset."""
    try:
        return call("PUT", *path, body=body, condition=MUST_BE_NEW)
    except Refused as refusal:
        if refusal.status != 412:
            raise
        return call("GET", *path)


def list_all(resource: str, field: str, **filters: str) -> list[Any]:
    items: list[Any] = []
    while True:
        page = call("GET", resource, **filters)
        items += page[field]
        if page["next_cursor"] is None:
            return items
        filters["cursor"] = page["next_cursor"]


def require_customer(customer: str) -> Any:
    """A list is just empty for an unknown tenant, and a token can be created for any name."""
    return call("GET", "tenants", customer)


def require_own(customer: str, app: Any) -> None:
    if app["tenant"] != customer:
        raise Refused(409, f"another customer has the name {app['app_id']}")


def change_domain(app: str, name: str, **fields: Any) -> None:
    """Without the condition, a misspelled name would create a domain."""
    call("PUT", "apps", app, "domains", name, body=fields, condition=MUST_EXIST)


def notify(customer: str, message: str) -> None:
    """A real backend would update its database, and show the message to the customer."""
    sys.stdout.write(f"{customer}: {message}\n")
    sys.stdout.flush()


# ---- signing up ----


def sign_up(customer: str, app: str) -> None:
    """Safe to repeat. It fails if another customer has the app's name."""
    if not APP_NAME.fullmatch(app):
        raise Refused(400, f"{app!r} must be up to 63 lowercase letters, digits and inner hyphens")
    get_or_create("tenants", customer, body={"apps": 1})
    created = get_or_create("apps", app, body={"tenant": customer})
    require_own(customer, created)
    notify(customer, f"your site will be at https://{created['served'][0]}/")


def invite_host(customer: str, app: str) -> None:
    require_own(customer, call("GET", "apps", app))
    token = call("POST", "apps", app, "join-tokens", body={"prefix": customer})
    notify(customer, f"connect the host with {token['join']}")


def create_token(customer: str) -> None:
    require_customer(customer)
    body = {"name": f"{customer}-{uuid.uuid4().hex[:8]}", "tenant": customer}
    token = call("POST", "tokens", body=body)
    notify(customer, f"your API token is {token['token']} until {token['expires']}")


# ---- domains ----


def add_domain(customer: str, app: str, name: str) -> None:
    # In a shared app, another customer may already have the domain.
    domain = get_or_create("apps", app, "domains", name, body={"labels": {"customer": customer}})
    if domain["labels"].get("customer") != customer:
        raise Refused(409, f"another customer has {name}")
    for record in domain["records"]:
        if record["required"]:
            notify(customer, f"create {record['name']} {record['type']} {record['value']}")


def add_www(customer: str, app: str, name: str) -> None:
    add_domain(customer, app, f"www.{name}")
    change_domain(app, f"www.{name}", redirect_to=name)


def check_domain(customer: str, app: str, name: str) -> None:
    call("POST", "apps", app, "domains", name, "check")
    report_status(customer, call("GET", "apps", app, "domains", name, wait="15"))


def report_status(customer: str, domain: Any) -> None:
    status = domain["status"]
    verdict = "is live" if status["live"] else f"is not live. {status['message']}"
    notify(customer, f"{domain['domain']} {verdict}")


def subscribe(url: str) -> None:
    webhook = call("POST", "webhooks", body={"url": url, "events": ["domain"]})
    notify("platform", f"the webhook's secret is {webhook['secret']}")


class Events(BaseHTTPRequestHandler):
    timeout = 5

    def do_POST(self) -> None:
        from standardwebhooks import Webhook, WebhookVerificationError

        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length if 0 <= length <= MAX_EVENT_BYTES else 0)
        try:
            data = Webhook(os.environ["WEBHOOK_SECRET"]).verify(body, dict(self.headers))["data"]
        except WebhookVerificationError:
            self.send_error(401)
            return
        # An event can arrive twice, so whatever happens here must be safe to repeat.
        if data.get("status") and (customer := data["labels"].get("customer")):
            report_status(customer, data)
        self.send_response(204)
        self.end_headers()


def listen() -> None:
    HTTPServer(("", 8000), Events).serve_forever()


# ---- support and billing ----


def show(customer: str) -> None:
    if require_customer(customer)["suspended"]:
        notify(customer, "the account is suspended or deleted")  # `delete` leaves it suspended
    for app in list_all("apps", "apps", tenant=customer):
        notify(customer, f"app {app['app_id']} is {app['status']['state']}")
    for domain in list_all("domains", "domains", tenant=customer):
        report_status(customer, domain)


def bill(customer: str, first_day: str, last_day: str) -> None:
    period = {"from": first_day, "to": last_day}
    rows = call("GET", "usage", tenant=customer, group_by="hostname", **period)["usage"]
    if not rows:
        require_customer(customer)  # only now, because a deleted customer gets a last invoice
        notify(customer, f"no usage from {first_day} to {last_day}")
    for row in rows:
        size = row["bytes_received"] + row["bytes_sent"]
        notify(customer, f"{row['hostname']} had {row['calls']} requests and {size} bytes")


def outages(customer: str, hostname: str) -> None:
    history = call("GET", "outages", tenant=customer, hostname=hostname, limit="1000")
    summary = history["summary"]
    if summary["availability"] is None:
        raise Refused(404, f"{customer} has had no running site at {hostname}")
    for outage in history["outages"]:
        period = f"from {outage['start']} to {outage['end'] or 'now'}"
        notify(customer, f"{outage['state']} {period}: {outage['message']}")
    figures = (
        f"{summary['availability']:.4%} available, {summary['failed_requests']} failed requests"
    )
    notify(customer, f"{figures} since {summary['since']}")
    if not history["coverage"]["complete"]:
        notify(customer, "a part of the history is unavailable, so ask again later")


# ---- stopping ----


def pause(app: str, name: str) -> None:
    change_domain(app, name, mapped=False)


def resume(app: str, name: str) -> None:
    change_domain(app, name, mapped=True)


def suspend(customer: str) -> None:
    call("PATCH", "tenants", customer, body={"suspended": True})


def reinstate(customer: str) -> None:
    call("PATCH", "tenants", customer, body={"suspended": False})


def delete(customer: str) -> None:
    suspend(customer)  # so that the end of its hosts is no outage
    for token in list_all("join-tokens", "tokens", tenant=customer):
        call("DELETE", "join-tokens", token["token_id"])
    for app in list_all("apps", "apps", tenant=customer):
        call("DELETE", "apps", app["app_id"], force="true")  # with its domains
    call("DELETE", "tenants", customer)


COMMANDS: dict[str, Any] = {
    function.__name__.replace("_", "-"): function
    for function in (
        *(sign_up, invite_host, create_token),
        *(add_domain, add_www, check_domain, subscribe, listen),
        *(show, bill, outages),
        *(pause, resume, suspend, reinstate, delete),
    )
}


def main(command: str = "", *arguments: str) -> None:
    if command not in COMMANDS:
        sys.exit(f"usage: backend.py {'|'.join(COMMANDS)} ARGUMENT...")
    parameters = inspect.signature(COMMANDS[command]).parameters
    if len(arguments) != len(parameters):
        sys.exit(f"usage: backend.py {command} {' '.join(parameters).upper()}")
    needed = ("WEBHOOK_SECRET",) if command == "listen" else ("SMARTGW_ENDPOINT", "SMARTGW_TOKEN")
    if missing := [name for name in needed if not os.environ.get(name)]:
        sys.exit(f"error: set {' and '.join(missing)}")
    try:
        COMMANDS[command](*arguments)
    except Refused as refusal:
        sys.exit(f"error: {refusal}")


if __name__ == "__main__":
    main(*sys.argv[1:])
