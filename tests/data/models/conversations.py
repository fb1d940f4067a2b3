"""Holds conversations with a tool through the official SDKs: `python conversations.py`.

The SDKs take the URL and the key from the environment. They also validate every reply, which shows
that the stand-in follows their types.
"""

import anthropic
import openai

QUESTION = {"role": "user", "content": "How is the weather?"}
SCHEMA = {"type": "object", "properties": {"cmd": {"type": "string"}, "model": {"type": "string"}}}
ANSWER = "It is sunny"
TURNS = range(3)
gpt = openai.OpenAI(_strict_response_validation=True)
claude = anthropic.Anthropic(_strict_response_validation=True)


def respond(streamed, **call):
    call |= {"model": "m", "tools": [{"type": "function", "name": "run", "parameters": SCHEMA}]}
    if not streamed:
        return gpt.responses.create(**call)
    with gpt.responses.stream(**call) as events:
        return events.get_final_response()


def result_of(response):
    call_id = response.output[-1].call_id
    return {"type": "function_call_output", "call_id": call_id, "output": "sunny"}


def send(streamed, messages):
    call = {"model": "m", "max_tokens": 8_000, "tools": [{"name": "run", "input_schema": SCHEMA}]}
    if not streamed:
        return claude.messages.create(messages=messages, **call)
    with claude.messages.stream(messages=messages, **call) as events:
        return events.get_final_message()


for streamed in (False, True):
    previous = None
    for _ in TURNS:
        reply = respond(streamed, input=[QUESTION], previous_response_id=previous)
        reply = respond(streamed, input=[result_of(reply)], previous_response_id=reply.id)
        assert reply.output_text == ANSWER
        previous = reply.id

    history = []
    for _ in TURNS:
        history.append(QUESTION)
        reply = respond(streamed, input=history)
        history += [*reply.output, result_of(reply)]
        reply = respond(streamed, input=history)
        assert reply.output_text == ANSWER
        history += reply.output
    assert gpt.responses.input_tokens.count(model="m", input=history).input_tokens

    history = []
    for _ in TURNS:
        history.append(QUESTION)
        (use,) = send(streamed, history).content
        result = {"type": "tool_result", "tool_use_id": use.id, "content": "sunny"}
        history += [{"role": "assistant", "content": [use]}, {"role": "user", "content": [result]}]
        (text,) = send(streamed, history).content
        assert text.text == ANSWER
        history.append({"role": "assistant", "content": text.text})

history = []
chat = {"model": "m", "tools": [{"type": "function", "function": {"name": "run"}}]}
for _ in TURNS:
    history.append(QUESTION)
    message = gpt.chat.completions.create(messages=history, **chat).choices[0].message
    result = {"role": "tool", "tool_call_id": message.tool_calls[0].id, "content": "sunny"}
    history += [message, result]
    history.append(gpt.chat.completions.create(messages=history, **chat).choices[0].message)
    assert history[-1].content == ANSWER
