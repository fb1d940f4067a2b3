"""Runs the FastAPI example on the SDK's page."""

from dataclasses import replace

from tests.support.guides.reader import MARKS, Operator, follow

pytestmark = MARKS


def test_a_fastapi_app_joins_with_a_token(operator: Operator) -> None:
    operator.install()
    address = operator["shop-1"].address
    with follow("apps/sdk.md") as page:
        operator.run(page.next("smartgw invite host"))
        operator.save("shop-1", "join-token", f"{operator.token}\n")
        operator.save("shop-1", "shop.py", page.file("shop.py").replace("10.0.0.5", address))
        server = page.next("uvicorn")
        operator.start(replace(server, line=server.line.replace("10.0.0.5", address)))
    operator.wait_until_served({"shop.apps.example.com": '{"hello":"world"}'})
