"""Adds customers' domains to their apps, and learns by webhook when each of them is live.

The package smart_gateway_client is not published. Generate it from your gateway first:

    pip install openapi-python-client standardwebhooks
    openapi-python-client generate --url https://api.apps.example.com/api/v3/openapi.json
    pip install ./smart-gateway-client

Usage: python backend.py < customers.txt, where each line is `APP CUSTOMER DOMAIN`.
Set SMARTGW_ENDPOINT, SMARTGW_TOKEN and WEBHOOK_SECRET. See docs/guides/app-per-customer.md.
"""

import os
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

from smart_gateway_client import AuthenticatedClient, models
from smart_gateway_client.api.domains import put_domain, read_domain
from standardwebhooks import Webhook, WebhookVerificationError

MAX_BODY = 65_536

client = AuthenticatedClient(os.environ["SMARTGW_ENDPOINT"], token=os.environ["SMARTGW_TOKEN"])
webhook = Webhook(os.environ["WEBHOOK_SECRET"])


def notify(customer: str, message: str) -> None:
    """A real backend would update its database, and show the message to the customer."""
    sys.stdout.write(f"{customer}: {message}\n")
    sys.stdout.flush()


def onboard(app: str, customer: str, name: str) -> None:
    body = models.DomainWrite.from_dict({"labels": {"customer": customer}})
    while True:
        # The condition keeps this request from taking a domain that another customer has.
        response = put_domain.sync_detailed(app, name, client=client, body=body, if_none_match="*")
        if response.status_code == 412:
            response = read_domain.sync_detailed(app, name, client=client)
        if response.status_code not in (429, 503):
            break
        time.sleep(int(response.headers.get("Retry-After", 1)))
    if not isinstance(response.parsed, models.Domain):
        notify(customer, f"cannot add {name}: {response.content.decode()}")
        return
    if response.parsed.labels.to_dict().get("customer") != customer:
        notify(customer, f"cannot add {name}: another customer has it")
        return
    for record in response.parsed.records:
        if record.required:
            notify(customer, f"create {record.name} {record.type_} {record.value}")


class Events(BaseHTTPRequestHandler):
    timeout = 5

    def do_POST(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length if 0 <= length <= MAX_BODY else 0)
        try:
            data = webhook.verify(body, dict(self.headers))["data"]
        except WebhookVerificationError:
            self.send_error(401)
            return
        # An event can arrive twice, so whatever happens here must be safe to repeat.
        if (status := data.get("status")) and (customer := data["labels"].get("customer")):
            verdict = "is live" if status["live"] else f"is not live. {status['message']}"
            notify(customer, f"{data['domain']} {verdict}")
        self.send_response(204)
        self.end_headers()


if __name__ == "__main__":
    Thread(target=HTTPServer(("", 8000), Events).serve_forever).start()
    for line in sys.stdin:
        onboard(*line.split())
