// Ordinary calls through a generated client. Arguments: the API's URL and a token.
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

declare const process: { argv: string[] };
const [baseUrl, token] = process.argv.slice(2);
const api = createClient<paths>({ baseUrl, headers: { Authorization: `Bearer ${token}` } });

function check(isCorrect: unknown, result: object): void {
  if (!isCorrect) throw new Error(JSON.stringify(result));
}

const params = { path: { app_id: "typescript" } };
const app = await api.PUT("/api/v3/apps/{app_id}", { params, body: { limit: 600 } });
check(app.data && "app_id" in app.data && app.data.limit === 600, app);

await api.PATCH("/api/v3/apps/{app_id}", { params, body: { limit: 700 } });
const apps = await api.GET("/api/v3/apps");
check(apps.data?.apps.some((item) => item.limit === 700), apps);

const domain = await api.PUT("/api/v3/apps/{app_id}/domains/{domain}", {
  params: { path: { ...params.path, domain: "typescript.example.com" } },
  body: {},
});
check(domain.data?.records[0].value, domain);

const rules = await api.PUT("/api/v3/apps/{app_id}/rules", {
  params: { ...params, query: { wait: 30 } },
  body: {
    routes: [
      { name: "hello", match: [{ prefix: "/hello" }], plugins: [{ respond: { status: 200, body: "typescript" } }] },
      { name: "rest", match: [{ cookies: { beta: false } }], to: { hosts: 95, v2: 5 } },
    ],
    upstreams: { v2: { hosts: { version: "2.*" } } },
  },
});
check(rules.data && "digest" in rules.data && rules.data.digest && rules.data.acked?.length === 1, rules);
const stored = await api.GET("/api/v3/apps/{app_id}/rules", { params });
check(stored.data?.routes?.[0].name === "hello", stored);

// @ts-expect-error: the field belongs in `match`
export const misplaced: components["schemas"]["Route"] = { name: "a", prefix: "/a" };

const key = await api.POST("/api/v3/keys", { body: { apps: ["typescript"] } });
check(key.data?.key.startsWith("sgw_"), key);

const change = await api.POST("/api/v3/changes", { body: { apps: { other: { limit: 1 } }, dry_run: true } });
check(change.data?.changed.length === 1, change);

const gateways = await api.GET("/api/v3/gateways");
check(gateways.data?.gateways[0].state === "ready", gateways);

const missing = await api.DELETE("/api/v3/apps/{app_id}", { params: { path: { app_id: "missing" } } });
check(missing.error?.error.reason === "unknown_app", missing);
