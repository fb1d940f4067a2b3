// Speaks to the API of the gateway that serves the page.
const TOKEN = "smartgw-token";
const QUIET = 15_000; // without an event, which comes every 5 s, the stream is broken

export class Refused extends Error {}
export class SignedOut extends Error {}

async function ask(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  // Without a token, a proxy in front may add one.
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(`api/v3/${path}`, { ...options, headers });
  if (response.status === 401) {
    sessionStorage.removeItem(TOKEN);
    throw new SignedOut(token ? "You are signed out, as after 12 hours." : "You are not signed in.");
  }
  if (!response.ok) throw new Refused((await response.json()).error.message);
  return response;
}

// Calls `take` with each event of the stream for these paths, until that ends or breaks.
export async function listen(paths, take, own) {
  let quiet = setTimeout(() => own.abort(), QUIET);
  try {
    const response = await ask(`live?paths=${encodeURIComponent(paths)}`, { signal: own.signal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; ; ) {
      const { done, value } = await reader.read();
      if (done) return;
      const events = (text + value).split("\n\n");
      text = events.pop();
      if (!events.length) continue;
      clearTimeout(quiet);
      quiet = setTimeout(() => own.abort(), QUIET);
      for (const event of events) take(JSON.parse(event.slice("data: ".length)));
    }
  } finally {
    clearTimeout(quiet);
  }
}

// Makes a change. With an `etag`, only if nobody else has made one meanwhile.
export function change(method, path, body, etag) {
  const headers = { "Content-Type": "application/json", ...(etag && { "If-Match": `"${etag}"` }) };
  return ask(path, { method, headers, body: body && JSON.stringify(body) });
}

export const isSignedIn = () => sessionStorage.getItem(TOKEN) !== null;

// Exchanges the code of a link for a token. This tab keeps it to itself.
export async function signIn(code) {
  const response = await fetch("dashboard/token", {
    method: "POST",
    headers: { Authorization: `Bearer ${code}` },
  });
  const body = await response.json();
  if (!response.ok) throw new SignedOut(`You are not signed in: ${body.error.message}.`);
  sessionStorage.setItem(TOKEN, body.token);
}
