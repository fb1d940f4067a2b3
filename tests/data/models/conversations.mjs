// Holds conversations with a tool through the AI SDK, which takes the URLs and keys from the
// environment.
import assert from "node:assert/strict";
import dns from "node:dns";
import { anthropic } from "@ai-sdk/anthropic";
import { openai } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

// Node ignores HTTP_PROXY, so resolve every name to the gateway's address instead.
const { lookup } = dns;
dns.lookup = (_, ...rest) => lookup("127.0.0.1", ...rest);

const tools = {
  run: tool({ inputSchema: z.object({ cmd: z.string() }), execute: async () => "sunny" }),
};

for (const model of [openai("m"), anthropic("m")]) {
  for (const generate of [generateText, streamText]) {
    const messages = [];
    for (let turn = 0; turn < 3; turn++) {
      messages.push({ role: "user", content: "How is the weather?" });
      const result = await generate({ model, messages, tools, stopWhen: stepCountIs(2) });
      assert.equal(await result.text, "It is sunny");
      messages.push(...(await result.responseMessages));
    }
  }
}
