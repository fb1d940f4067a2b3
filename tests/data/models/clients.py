"""Calls the demo's model with OpenAI's and Anthropic's own clients, with nothing set but address
and key: `python clients.py URL HOSTNAME KEY`. Prints a line for each thing that worked.
"""

import sys

import anthropic
import openai

url, hostname, key = sys.argv[1:]
there = {"default_headers": {"Host": hostname}, "max_retries": 0}
ours = openai.OpenAI(base_url=f"{url}/v1", api_key=key, **there)
theirs = anthropic.Anthropic(base_url=url, api_key=key, **there)
HELLO = [{"role": "user", "content": "hello there"}]
PICTURE = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "Zm9v" * 100}}
TOOL = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}


def tell(what: str, good: object) -> None:
    """Print what worked, or fail."""
    assert good, what
    print(what)


chat = ours.chat.completions
made = chat.create(model="m", messages=HELLO)
tell("chat", made.choices[0].message.content == "You said: hello there")
made = chat.create(model="m", messages=HELLO, tools=[TOOL])
tell("tools", made.choices[0].message.tool_calls[0].function.name == "weather")
# A client that reads the first choice of every event must not fail.
words = [
    each.choices[0].delta.content or ""
    for each in chat.create(model="m", messages=HELLO, stream=True)
]
tell("stream", "".join(words) == "You said: hello there")
usage = {"include_usage": True}
*_, last = chat.create(model="m", messages=HELLO, stream=True, stream_options=usage)
tell("stream with usage", last.usage.completion_tokens == 4)
seen = [{"role": "user", "content": [{"type": "text", "text": "what is it"}, PICTURE]}]
tell("picture", chat.create(model="m", messages=seen, max_completion_tokens=5).usage)
tell("embeddings", len(ours.embeddings.create(model="m", input=["a", "b"]).data) == 2)
tell("responses", ours.responses.create(model="m", input="hi").output_text == "You said: hi")
*_, last = ours.responses.create(model="m", input="hi", stream=True)
tell("responses stream", last.response.usage.total_tokens == 4)
tell("models", ours.models.list().data[0].id)

made = theirs.messages.create(model="m", max_tokens=9, messages=HELLO)
tell("messages", made.content[0].text == "You said: hello there")
with theirs.messages.stream(model="m", max_tokens=9, messages=HELLO) as stream:
    tell("messages stream", stream.get_final_text() == "You said: hello there")
tell("count", theirs.messages.count_tokens(model="m", messages=HELLO).input_tokens)

raw = chat.with_raw_response.create(model="m", messages=HELLO)
tell("token headers", 0 < int(raw.headers["x-ratelimit-remaining-tokens"]) < 250_000)
for create in (chat.create, theirs.messages.create):
    try:
        create(model="m", messages=HELLO, max_tokens=-7)
    except (openai.BadRequestError, anthropic.BadRequestError) as invalid:
        message = invalid.body.get("error", invalid.body)["message"]
        tell(message, "`max_tokens`" in message and "-7" in message and message in str(invalid))
    else:
        sys.exit("a negative max_tokens was accepted")

for error, call in (
    (openai.BadRequestError, lambda: chat.create(model="m", messages=HELLO, max_tokens=0)),
    (openai.NotFoundError, lambda: ours.audio.speech.create(model="m", input="x", voice="y")),
    (openai.AuthenticationError, lambda: ours.with_options(api_key="sgw_x").models.list()),
    (anthropic.AuthenticationError, lambda: theirs.with_options(api_key="x").models.list()),
    # The app's limit of requests, not one of its budgets.
    (openai.RateLimitError, lambda: [ours.models.list() for _ in range(40)]),
):
    try:
        call()
    except error as refused:
        print(f"{error.__module__.partition('.')[0]} {error.__name__}: {refused.status_code}")
    else:
        sys.exit(f"no {error.__name__}")
