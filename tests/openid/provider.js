// An OpenID provider for tests. It accepts every name with any password.
// Usage: node provider.js HOST PORT CERTIFICATE KEY
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const [host, port, certificate, key] = process.argv.slice(2);
const provider = new Provider(`https://${host}:${port}`, {
  clients: [
    {
      client_id: "krake",
      application_type: "native",
      token_endpoint_auth_method: "none",
      redirect_uris: ["http://127.0.0.1/callback", "http://127.0.0.1/ui/login"],
      grant_types: [
        "authorization_code",
        "refresh_token",
        "urn:ietf:params:oauth:grant-type:device_code",
      ],
    },
  ],
  features: { deviceFlow: { enabled: true } },
  claims: { openid: ["sub", "groups"] },
  conformIdTokenClaims: false,
  // The tokens of ben are always about to end, so that his commands renew them.
  ttl: { IdToken: (context) => (context.oidc.account?.accountId === "ben" ? 20 : 3600) },
  findAccount: (_context, sub) => ({
    accountId: sub,
    claims: () => ({ sub, groups: [`team-${sub[0]}`] }),
  }),
});
provider.on("grant.success", (context) => {
  if (context.oidc.params?.grant_type === "refresh_token") console.log("renewed");
});
const tls = { cert: readFileSync(certificate), key: readFileSync(key) };
createServer(tls, provider.callback()).listen(Number(port), host);
