"""Calls models with OpenAI's client until it is killed: `python load.py URL HOSTNAME KEY MODEL...`.

The client never retries. Each call is printed as a line of JSON.
"""

import itertools
import json
import sys
import threading
import time
from typing import Any

from openai import OpenAI

OUTPUT_TOKENS = 100
CLIENTS_PER_MODE = 2
PAUSE = 0.05
MODES = ("plain", "stream", "stream with usage")


def call(client: OpenAI, model: str, mode: str) -> dict[str, Any]:
    result: dict[str, Any] = {"model": model, "mode": mode, "id": None, "usage": None}
    options: dict[str, Any] = {"stream": mode != "plain"}
    if mode == "stream with usage":
        options["stream_options"] = {"include_usage": True}
    finish_reason = None
    try:
        response = client.chat.completions.with_raw_response.create(
            model=model,
            messages=[{"role": "user", "content": "Hello"}],
            max_tokens=OUTPUT_TOKENS,
            **options,
        )
        result["id"] = response.headers["x-request-id"]
        for part in [response.parse()] if mode == "plain" else response.parse():
            for choice in part.choices:
                finish_reason = choice.finish_reason or finish_reason
            if part.usage:
                result["usage"] = [part.usage.prompt_tokens, part.usage.completion_tokens]
        complete = finish_reason and (mode == "stream" or result["usage"])
        result["error"] = None if complete else "the response is incomplete"
    except Exception as error:
        result["error"] = repr(error)
    return result


def main(url: str, hostname: str, key: str, *models: str) -> None:
    client = OpenAI(base_url=url, api_key=key, default_headers={"Host": hostname}, max_retries=0)
    output = threading.Lock()

    def run(model: str, mode: str) -> None:
        while True:
            line = json.dumps(call(client, model, mode))
            with output:
                print(line, flush=True)
            time.sleep(PAUSE)

    for model, mode in itertools.product(models, MODES * CLIENTS_PER_MODE):
        threading.Thread(target=run, args=(model, mode)).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
