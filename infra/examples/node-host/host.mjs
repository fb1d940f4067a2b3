// A direct host in Node.js, without packages. Usage: node host.mjs http://ADDRESS:PORT
// See docs/apps/announce-a-host.md.
import crypto from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import net from "node:net";
import os from "node:os";
import readline from "node:readline";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";

function app(request, response) {
  response.end("hello from Node.js\n");
}

const listen = new URL(process.argv[2]);
const address = `http://${listen.hostname}:${listen.port || 80}`;
const encode = (bytes) => bytes.toString("base64url");
const decode = (value) => Buffer.from(value, "base64url");
const keyText = (raw) => `ed25519:${encode(raw)}`;
const keyBytes = (key) => decode(key.replace("ed25519:", ""));
const sign = (jwk, data) => encode(crypto.sign(null, data, { key: jwk, format: "jwk" }));

// ---- The join token and the keys ----

const token = fs.readFileSync("join-token", "utf8").trim().replace("smartgw-join:", "");
const [tokenId, secret, packedPins, details] = token.split(".");
const [format, cluster, urls, apps, prefix] = JSON.parse(decode(details));
if (format !== 1) throw new Error("unknown join token format");

function newState() {
  const newKey = () => crypto.generateKeyPairSync("ed25519").privateKey.export({ format: "jwk" });
  const raw = decode(packedPins);
  const pins = [];
  for (let at = 0; at < raw.length; at += 32) pins.push(keyText(raw.subarray(at, at + 32)));
  const host = prefix + os.hostname().split(".")[0];
  return { host, hostKey: newKey(), natsKey: newKey(), pins, gateways: urls };
}

const state = fs.existsSync("host.json") ? JSON.parse(fs.readFileSync("host.json")) : newState();
const { host, hostKey, natsKey } = state;
const key = `ed25519:${hostKey.x}`;
let remoteKeys = [];

function saveState() {
  fs.writeFileSync("host.json.new", JSON.stringify(state), { mode: 0o600, flush: true });
  fs.renameSync("host.json.new", "host.json");
}

function publicNKey(jwk) {
  const body = [0xa0, ...decode(jwk.x)];
  let crc = 0;
  for (const byte of body) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) crc = ((crc << 1) ^ (crc & 0x8000 ? 0x1021 : 0)) & 0xffff;
  }
  const bits = [...body, crc & 0xff, crc >> 8].map((byte) => byte.toString(2).padStart(8, "0"));
  const groups = bits.join("").match(/.{5}/g);
  return groups.map((group) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"[parseInt(group, 2)]).join("");
}

// ---- Signed messages ----

const boot = Date.now();
const description = { address, apps, key, weight: 100, region: "", version: "" };
let sequence = 0;

function signedMessage(context, subject, fields) {
  const json = JSON.stringify({ host, boot, time: Date.now(), ...fields });
  return `smartgw1 ${sign(hostKey, Buffer.from(`${context}\0${subject}\n${json}`))}\n${json}`;
}

// ---- Check in with a gateway ----

async function checkIn(gateway, extraFields) {
  const url = new URL(gateway.includes("://") ? gateway : `https://${gateway}`);
  const port = Number(url.port || 443);
  const socket = tls.connect({
    host: url.hostname.replace(/^\[|\]$/g, ""),
    port,
    minVersion: "TLSv1.3",
    ALPNProtocols: ["smartgw-host/1"],
    rejectUnauthorized: false, // The pin is checked instead.
  });
  socket.setTimeout(5000, () => socket.destroy(new Error("timed out")));
  const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
  agent.createConnection = () => socket;

  async function call(method, body) {
    const options = { agent, method, host: url.hostname, port, path: "/.well-known/smartgw/tunnel" };
    const [response] = await once(http.request(options).end(body), "response");
    const answer = await text(response);
    if (response.statusCode !== 200) throw new Error(`${response.statusCode} ${answer}`);
    return JSON.parse(answer);
  }

  try {
    await once(socket, "secureConnect");
    const { x } = socket.getPeerX509Certificate().publicKey.export({ format: "jwk" });
    if (!state.pins.includes(`ed25519:${x}`)) throw new Error("the gateway's key is not pinned");
    const greeting = await call("GET");
    const message = signedMessage("smartgw/tunnel/v1", `smartgw.${cluster}.host.${host}.tunnel`, {
      ...description,
      ...extraFields,
      sequence: 1,
      address: `https://${url.hostname}:${port}`,
      cluster: greeting.cluster,
      nonce: greeting.nonce,
      token: `${tokenId}.${secret}`,
    });
    return await call("PUT", message);
  } finally {
    socket.destroy();
  }
}

// ---- Connect to NATS ----

let nats = null;
let renewAt = 0;

async function connectToNats({ servers, roots, jwt, lifetime }) {
  const url = new URL(servers[crypto.randomInt(servers.length)]);
  const server = url.hostname.replace(/^\[|\]$/g, "");
  const plain = net.connect(Number(url.port), server);
  const signal = AbortSignal.timeout(5000);
  const linesOf = (stream) =>
    readline.createInterface(stream).on("error", (error) => console.error(`NATS: ${error.message}`));
  let nonce, socket;
  try {
    const [info] = await once(linesOf(plain), "line", { signal });
    nonce = JSON.parse(info.replace("INFO ", "")).nonce;
    socket = tls.connect({ socket: plain, host: server, ca: roots });
    await once(socket, "secureConnect", { signal });
  } catch (error) {
    plain.destroy();
    throw new Error(`cannot connect to NATS at ${url.host}: ${error.cause ?? error}`);
  }
  linesOf(socket).on("line", (line) => {
    if (line === "PING" && socket.writable) socket.write("PONG\r\n");
    if (line.startsWith("-ERR")) console.error(`NATS: ${line}`);
  });
  const sig = sign(natsKey, Buffer.from(nonce));
  socket.write(`CONNECT ${JSON.stringify({ jwt, sig, verbose: false })}\r\n`);

  nats?.end();
  nats = socket;
  renewAt = Date.now() + (lifetime * 1000) / 2;
  publish("announce", description);
}

function publish(type, fields) {
  if (!nats?.writable) return;
  const subject = `smartgw.${cluster}.host.${host}.${type}`;
  sequence += 1;
  const message = signedMessage(`smartgw/bus/${type}/v1`, subject, { ...fields, sequence });
  nats.write(`PUB ${subject} ${Buffer.byteLength(message)}\r\n${message}\r\n`);
}

// ---- The identity challenge ----

const signers = new WeakMap(); // the key that authenticated each connection
const signedNonces = new Set();
const isTrusted = (signer) => state.pins.includes(signer) || remoteKeys.includes(signer);

function signedData(context, fields) {
  const parts = [Buffer.from(`${context}\0`)];
  for (const field of fields.map((value) => Buffer.from(value))) {
    const length = Buffer.alloc(4);
    length.writeUInt32BE(field.length);
    parts.push(length, field);
  }
  return Buffer.concat(parts);
}

async function answerChallenge(request) {
  const refuse = (status, error) => [status, { error }];
  if (request.url !== "/.well-known/smartgw/challenge") return refuse(400, "wrong target");
  if (request.method !== "POST") return refuse(405, "use POST");
  if (!(Number(request.headers["content-length"]) <= 4096)) return refuse(400, "wrong length");
  const names = Object.keys(request.headers).map((name) => name.replace(/[-_]/g, ""));
  if (names.includes("via") || names.includes("forwarded")) return refuse(403, "relayed");

  const challenge = JSON.parse(await text(request));
  const { nonce, gateway, signer } = challenge;
  const expected = Object.entries({ host, cluster, key, address });
  if (expected.some(([name, value]) => challenge[name] !== value)) return refuse(403, "wrong host");

  const issued = Buffer.alloc(8);
  issued.writeBigUInt64BE(BigInt(challenge.issued));
  const fields = [decode(nonce), gateway, cluster, host, address, keyBytes(key), issued];
  const placements = request.headers["x-smartgw-placements"] ?? "";
  const gatewayFields = [...fields, placements, ...challenge.cluster_keys.map(keyBytes)];
  const gatewayData = signedData("smartgw/gateway-challenge/v1", gatewayFields);
  const signerKey = { format: "jwk", key: { kty: "OKP", crv: "Ed25519", x: encode(keyBytes(signer)) } };
  if (!isTrusted(signer) || !crypto.verify(null, gatewayData, signerKey, decode(challenge.signature))) {
    return refuse(403, "not signed by a trusted gateway");
  }
  if (Math.abs(Date.now() - challenge.issued) > 30_000) return refuse(403, "check the clocks");
  const nonceId = encode(decode(nonce));
  if (signedNonces.has(nonceId)) return refuse(409, "replayed");
  signedNonces.add(nonceId);
  setTimeout(() => signedNonces.delete(nonceId), 60_000);

  if (state.pins.includes(signer) && challenge.cluster_keys.includes(signer)) {
    update({ pins: challenge.cluster_keys });
  }
  signers.set(request.socket, signer);
  return [200, { host, signature: sign(hostKey, signedData("smartgw/challenge/v1", fields)) }];
}

const server = http.createServer({ keepAliveTimeout: 90_000 }, async (request, response) => {
  if (request.url.startsWith("/.well-known/smartgw/challenge")) {
    const [status, body] = await answerChallenge(request).catch(() => [400, { error: "malformed" }]);
    response.statusCode = status;
    response.setHeader("Content-Type", "application/json");
    response.end(JSON.stringify(body));
  } else if (isTrusted(signers.get(request.socket))) {
    app(request, response);
  } else {
    response.writeHead(403, { Connection: "close" }).end();
  }
});

// ---- Run until stopped ----

function update(changes) {
  const before = JSON.stringify(state);
  Object.assign(state, changes);
  if (JSON.stringify(state) !== before) saveState();
}

async function leave() {
  publish("leave", {});
  nats?.end();
  await sleep(1000); // Let requests that are on their way finish.
  process.exit();
}

saveState();
await once(server.listen(Number(listen.port || 80), listen.hostname), "listening");
process.on("SIGINT", leave).on("SIGTERM", leave);
setInterval(() => publish("heartbeat", description), 3000);

for (let failures = 0; ; await sleep(5000)) {
  const gateway = state.gateways[failures % state.gateways.length];
  const needsNats = !nats?.writable || Date.now() > renewAt;
  try {
    const answer = await checkIn(gateway, needsNats ? { nats_user: publicNKey(natsKey) } : {});
    if (answer.keys.length > 0) update({ pins: answer.keys });
    if (answer.gateways.length > 0) update({ gateways: answer.gateways });
    remoteKeys = answer.remote_keys;
    if (needsNats) {
      await connectToNats(answer.nats);
      console.log(`Announced ${answer.app_url} ${answer.app_refusal}`);
    }
  } catch (error) {
    console.error(`${gateway}: ${error.message}`);
    failures += 1;
  }
}
