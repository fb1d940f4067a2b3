"""`smartgw webhooks`: manages the endpoints that receive events."""

import argparse
from typing import TYPE_CHECKING, Final

from smartgw.client.client import action, connect
from smartgw.client.names import check_tenants
from smartgw.client.output import print_secret
from smartgw.client.parser import Command, argument
from smartgw.client.resource import Resource

if TYPE_CHECKING:
    from smartgw.client.api_types import WebhookResource

EXAMPLES = """\
A new webhook receives the current state of domains, budgets and problems, and then their changes.

examples:
  smartgw webhooks create https://ops.example.com/hooks --event problem
  smartgw webhooks create https://acme.example.com/hooks --tenant acme --event domain.live
  smartgw webhooks list
"""


def _dropped(webhook: WebhookResource) -> int | None:
    delivery = webhook.get("delivery")
    return None if delivery is None else delivery["dropped"]


def _status(webhook: WebhookResource) -> str:
    if (delivery := webhook.get("delivery")) is None:
        return "unknown"
    if delivery["error"]:
        return f"failing: {delivery['error']}"
    return "ok" if delivery["last_success_at"] else "nothing delivered yet"


WEBHOOKS: Final[Resource[WebhookResource]] = Resource(
    noun="webhook",
    path="/api/v3/webhooks",
    key="webhooks",
    columns={
        "ID": "id",
        "URL": "url",
        "TENANT": "tenant",
        "DROPPED": _dropped,
        "STATUS": _status,
    },
    optional=("TENANT", "DROPPED"),
    create_hint="smartgw webhooks create URL",
)


def _create(args: argparse.Namespace) -> int:
    body = {"url": args.url, "events": args.event or [], "tenant": args.tenant}
    api = connect(args)
    check_tenants(api, args.tenant)
    webhook = api.post("/api/v3/webhooks", body)
    summary = f"Created webhook {webhook['id']}. Its signing secret is shown only once."
    return print_secret(args, webhook, webhook["secret"], [summary])


COMMAND = Command(
    epilog=EXAMPLES,
    actions={
        "list": WEBHOOKS.list_action(),
        "show": WEBHOOKS.show_action("show a webhook and its deliveries", WEBHOOKS.details),
        "create": action(
            "add a webhook, and print its signing secret",
            argument("url", metavar="URL", help="where to send the events"),
            argument(
                "--event",
                action="append",
                metavar="TYPE",
                help="send only this event type or group; can be repeated (default: all)",
            ),
            argument("--tenant", metavar="ID", help="send only this tenant's events"),
            run=_create,
        ),
        "delete": WEBHOOKS.delete_action("delete a webhook and its undelivered events"),
    },
)
