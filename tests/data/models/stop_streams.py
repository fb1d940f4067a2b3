"""Stops streams at random points: `python stop_streams.py URL HOSTNAME KEY COUNT`.

The calls use OpenAI's and Anthropic's clients, one at a time. Each is printed as a line of JSON.
"""

import json
import random
import sys
from itertools import cycle, islice
from typing import Any

from anthropic import Anthropic
from openai import OpenAI

MAX_TOKENS = 4_000
TEXT_OF = {
    "chat": lambda event: event.choices and event.choices[0].delta.content,
    "completions": lambda event: event.choices and event.choices[0].text,
    "responses": lambda event: event.type == "response.output_text.delta" and event.delta,
    "messages": lambda event: event.type == "content_block_delta" and event.delta.text,
}


def start(openai: OpenAI, anthropic: Anthropic, api: str, prompt: str) -> Any:
    options = {"model": "qwen", "stream": True}
    messages = [{"role": "user", "content": prompt}]
    if api == "chat":
        return openai.chat.completions.create(messages=messages, **options)
    if api == "completions":
        return openai.completions.create(prompt=prompt, max_tokens=MAX_TOKENS, **options)
    if api == "responses":
        return openai.responses.create(input=prompt, **options)
    return anthropic.messages.create(messages=messages, max_tokens=MAX_TOKENS, **options)


def main(url: str, hostname: str, key: str, count: str) -> None:
    options = {"api_key": key, "default_headers": {"Host": hostname}, "max_retries": 0}
    openai = OpenAI(base_url=f"{url}/v1", **options)
    anthropic = Anthropic(base_url=url, **options)
    generator = random.Random(0)
    for api in islice(cycle(TEXT_OF), int(count)):
        prompt = "Tell me a story. " * generator.randint(1, 4)
        with start(openai, anthropic, api, prompt) as stream:
            tokens = list(islice(filter(TEXT_OF[api], stream), generator.randint(1, 200)))
        print(json.dumps({"id": stream.response.headers["x-request-id"], "received": len(tokens)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
