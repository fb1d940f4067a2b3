// Client for the API of the gateway that serves the dashboard.
const TOKEN = "smartgw-token";
const IDLE_TIMEOUT_MS = 15_000; // events arrive every 5 s, so a longer silence means the stream is broken

export class ApiError extends Error {}
export class SignedOut extends Error {}

async function callApi(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  // If there is no token, an authenticating proxy may add one.
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(`api/v3/${path}`, { ...options, headers });
  if (response.status === 401) {
    sessionStorage.removeItem(TOKEN);
    throw new SignedOut(token ? "You have been signed out. Sessions expire after 12 hours." : "You are not signed in.");
  }
  if (!response.ok) throw new ApiError((await response.json()).error.message);
  return response;
}

// Calls `onEvent` for each update to these paths until the stream ends or fails.
export async function listen(paths, onEvent, controller) {
  let idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
  try {
    const response = await callApi(`live?paths=${encodeURIComponent(paths)}`, { signal: controller.signal });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; ; ) {
      const { done, value } = await reader.read();
      if (done) return;
      const events = (text + value).split("\n\n");
      text = events.pop();
      if (!events.length) continue;
      clearTimeout(idleTimer);
      idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
      for (const event of events) onEvent(JSON.parse(event.slice("data: ".length)));
    }
  } finally {
    clearTimeout(idleTimer);
  }
}

// Sends a write request. With an `etag`, the write fails if the resource has changed since it was read.
export function change(method, path, body, etag) {
  const headers = { "Content-Type": "application/json", ...(etag && { "If-Match": `"${etag}"` }) };
  return callApi(path, { method, headers, body: body && JSON.stringify(body) });
}

export const isSignedIn = () => sessionStorage.getItem(TOKEN) !== null;

// Exchanges the code from a sign-in link for a token, which is stored for this tab only.
export async function signIn(code) {
  const response = await fetch("dashboard/token", {
    method: "POST",
    headers: { Authorization: `Bearer ${code}` },
  });
  const body = await response.json();
  if (!response.ok) throw new SignedOut(`You are not signed in: ${body.error.message}.`);
  sessionStorage.setItem(TOKEN, body.token);
}
