"""Calls catalogs with OpenAI's own client: `python catalog.py DOMAIN URL...`.

Each URL is a gateway, whose hosts need not have the models. Prints a line for each thing that
worked.
"""

import sys

import openai

domain, *urls = sys.argv[1:]
HELLO = [{"role": "user", "content": "hello there"}]
SOUND = ("a.wav", b"RIFF" * 100_000)


def client_of(url: str, app: str) -> openai.OpenAI:
    """Return a client of an app."""
    host = {"Host": f"{app}.{domain}"}
    return openai.OpenAI(base_url=f"{url}/v1", api_key="none", default_headers=host, max_retries=0)


def tell(what: str, good: object) -> None:
    """Print what worked, or fail."""
    assert good, what
    print(what)


for url in urls:
    models, studio, poor = (client_of(url, app) for app in ("models", "studio", "poor"))
    tell("list", {model.id for model in models.models.list()} == {"mirror", "parrot"})
    tell("retrieve", studio.models.retrieve("whisper").id == "whisper")
    made = models.chat.completions.create(model="mirror", messages=HELLO)
    tell("chat", made.choices[0].message.content == "You said: there hello")
    events = models.chat.completions.create(model="parrot", messages=HELLO, stream=True)
    words = [event.choices[0].delta.content or "" for event in events]
    tell("stream", "".join(words) == "You said: hello there")
    heard = studio.audio.transcriptions.create(model="whisper", file=SOUND)
    tell("upload", int(heard.text) > 400_000)
    for client, model, error, code in (
        (models, 3, openai.BadRequestError, "invalid_request_body"),
        (client_of(url, "private"), "parrot", openai.AuthenticationError, "unauthorized"),
        (models, "whisper", openai.NotFoundError, "model_not_found"),
        (studio, "gone", openai.InternalServerError, "no_capacity"),
        # Each call costs a few units, and needs most of the bucket at its beginning.
        (poor, "parrot", openai.RateLimitError, "rate_limited"),
    ):
        try:
            for _ in range(50 if client is poor else 1):
                client.chat.completions.create(model=model, messages=HELLO, max_tokens=9)
        except error as refused:
            tell(f"{error.__name__} {refused.status_code}", refused.code == code)
        else:
            sys.exit(f"no {error.__name__}")
