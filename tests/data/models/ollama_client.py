"""Calls the model `chat` with the `ollama` package, and prints the tokens that each call used."""

import json

import ollama
import pytest

MESSAGES = [{"role": "user", "content": "hi"}]


def main() -> None:
    assert [model.model for model in ollama.list().models] == ["chat", "embed"]
    assert "completion" in ollama.show("chat").capabilities
    replies = [
        ollama.chat("chat", MESSAGES, options={"num_predict": 5}),
        list(ollama.chat("chat:latest", MESSAGES, stream=True))[-1],
        ollama.generate("chat", "hi", options={"num_predict": -1}),
        list(ollama.generate("chat", "hi", stream=True))[-1],
        ollama.embed("embed", ["a b", "c"]),
        ollama.generate("chat", keep_alive=0),
    ]
    assert [reply.eval_count for reply in replies] == [5, 20, 20, 20, None, None]
    assert replies[-1].done_reason == "load"
    assert ollama.embeddings("embed", "a").embedding
    with pytest.raises(ollama.ResponseError, match=r"^Permission denied"):
        ollama.chat("other", MESSAGES)
    for manage in (ollama.delete, ollama.pull, ollama.push, ollama.create):
        with pytest.raises(ollama.ResponseError, match="the app supports"):
            manage("chat")
    tokens = [(reply.prompt_eval_count or 0) + (reply.eval_count or 0) for reply in replies]
    print(json.dumps(tokens))


if __name__ == "__main__":
    main()
