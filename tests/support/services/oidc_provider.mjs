// An OpenID Connect provider for tests. Usage: node oidc_provider.mjs SETTINGS.json
//
// Its own sign-in form accepts any password, and it requires PKCE. As the specification prescribes,
// it returns the email address and the groups only from its UserInfo endpoint.
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const { issuer, port, tls, clients, accounts } = JSON.parse(readFileSync(process.argv[2], "utf8"));

const provider = new Provider(issuer, {
  clients,
  claims: { email: ["email", "email_verified"], profile: ["groups"] },
  pkce: { required: () => true },
  findAccount: (_context, id) => ({ accountId: id, claims: () => ({ sub: id, ...accounts[id] }) }),
});
const ready = () => console.log("listening");
if (tls) {
  createServer(tls, provider.callback()).listen(443, ready);
} else {
  provider.listen(port, "127.0.0.1", ready);
}
