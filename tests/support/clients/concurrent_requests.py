"""Sends a burst of concurrent requests to several gateways."""

import threading

from tests.support.gateways.gateway import Gateway, Host


def send_concurrently(
    gateways: list[Gateway], host: Host, caller: str, callers: int, requests_each: int
) -> list[int]:
    """Send requests from concurrent clients, one connection each, and return the statuses."""
    statuses: list[int] = []
    lock = threading.Lock()
    request = f"GET / HTTP/1.1\r\nHost: {host.hostname}\r\n{caller}\r\n\r\n".encode()

    def run(gateway: Gateway) -> None:
        with gateway.downstream() as client:
            for _ in range(requests_each):
                client.send(request)
                status = client.read_response().status
                with lock:
                    statuses.append(status)

    threads = [
        threading.Thread(target=run, args=(gateways[n % len(gateways)],)) for n in range(callers)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return statuses
