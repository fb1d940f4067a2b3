// The routes of tests/support/workload/app.py for Express. Usage: node express_workload.js PORT
// release.json has the response body, and says how the release is broken and whether it is cold.
const { Readable } = require('node:stream');
const { setTimeout: sleep } = require('node:timers/promises');
const express = require('express');
const { WebSocketServer } = require('ws');
const { name, fault, coldSeconds } = require('./release.json');

if (fault === 'crash') process.exit(1);

const app = express();
app.set('trust proxy', 'loopback');

let warmUp;
app.use(async (request, response, next) => {
  const isPage = request.path !== '/healthz';
  if (fault === 'hang' || (fault === 'page_hang' && isPage)) return;
  if (fault === 'errors' || (fault === 'page_errors' && isPage)) {
    response.sendStatus(500);
  } else if (fault === 'wrong_hosts' && request.hostname.endsWith('.example.com')) {
    response.sendStatus(400);
  } else {
    if (isPage) await (warmUp ??= sleep(coldSeconds * 1000));
    next();
  }
});

app.all(['/', '/healthz', '/workload/reply'], (request, response) => {
  let received = 0;
  request.on('data', (piece) => { received += piece.length; });
  request.on('end', async () => {
    await sleep(Number(request.query.seconds ?? 0) * 1000);
    response.set('X-Received', String(received)).send(name);
  });
});

app.all('/workload/events', (request, response) => {
  response.type('text/event-stream').flushHeaders();
  const timer = setInterval(() => response.write('data: word\n\n'), 250);
  response.on('close', () => clearInterval(timer));
});

app.all('/workload/download', (request, response) => {
  Readable.from(Array(1024).fill(Buffer.alloc(64 * 1024))).pipe(response);
});

setTimeout(() => {
  const server = app.listen(process.argv[2], '127.0.0.1');
  new WebSocketServer({ server, path: '/workload/websocket' }).on('connection', (socket) => {
    socket.on('message', (message) => socket.send(message.toString()));
    socket.on('error', () => socket.terminate());
  });
}, coldSeconds * 1000);
