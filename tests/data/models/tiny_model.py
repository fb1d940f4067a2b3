"""Writes a tiny Llama model with random weights: `python tiny_model.py FILE [WIDTH]`.

llama-server loads the model in a moment and generates random words until it reaches the output cap.
A wider model is slower. This script needs `gguf`.
A file named `embed.gguf` gets an embedding model.
"""

import string
import sys

import gguf
import numpy as np

CONTEXT = 8_192
SPECIAL = ["<unk>", "<s>", "</s>"]
BYTES = [f"<0x{value:02X}>" for value in range(256)]
WORDS = ["\u2581", *string.ascii_letters, *(f"\u2581{letter}" for letter in string.ascii_lowercase)]


def write(path: str, width: int = 64) -> None:
    tokens = SPECIAL + BYTES + WORDS
    types = [gguf.TokenType.UNKNOWN, gguf.TokenType.CONTROL, gguf.TokenType.CONTROL]
    types += [gguf.TokenType.BYTE] * len(BYTES) + [gguf.TokenType.NORMAL] * len(WORDS)
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(width)
    writer.add_feed_forward_length(width)
    writer.add_block_count(1)
    writer.add_head_count(1)
    writer.add_head_count_kv(1)
    writer.add_layer_norm_rms_eps(1e-5)
    if path.endswith("embed.gguf"):
        writer.add_pooling_type(gguf.PoolingType.MEAN)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(tokens)
    writer.add_token_scores([0.0] * len(tokens))
    writer.add_token_types(types)
    writer.add_chat_template("{% for m in messages %}{{ m.role }} {{ m.content }} {% endfor %}")

    generator = np.random.default_rng(0)

    def random(rows: int) -> np.ndarray:
        return generator.normal(scale=1.28 / width, size=(rows, width)).astype(np.float32)

    # The first dimension is large for every token and counts against all tokens but words, so that
    # the model never stops early or generates invalid UTF-8.
    embeddings = random(len(tokens))
    embeddings[:, 0] = 1
    output = random(len(tokens))
    output[: -len(WORDS), 0] = -10
    writer.add_tensor("token_embd.weight", embeddings)
    writer.add_tensor("output.weight", output)
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        writer.add_tensor(f"{name}.weight", np.ones(width, dtype=np.float32))
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        writer.add_tensor(f"blk.0.{name}.weight", random(width))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    write(sys.argv[1], *map(int, sys.argv[2:]))
