// Runs oidc-provider on loopback and prints its URL. provider.py controls it through /control/NAME.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";

const [library, clientId, tokenLife] = process.argv.slice(2);
const { default: Provider } = await import(library);
const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");

const people = new Map();
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
const life = Number(tokenLife);
const provider = new Provider(`http://127.0.0.1:${server.address().port}`, {
  clients: [{
    client_id: clientId,
    token_endpoint_auth_method: "none",
    grant_types: ["urn:ietf:params:oauth:grant-type:device_code", "refresh_token"],
    response_types: [],
    redirect_uris: [],
  }],
  features: { deviceFlow: { enabled: true }, revocation: { enabled: true } },
  claims: { email: ["email"], profile: ["name", "groups"] },
  conformIdTokenClaims: false, // puts these claims into the ID token
  rotateRefreshToken: true,
  ttl: { IdToken: life, AccessToken: life },
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  cookies: { keys: [randomUUID()] },
  findAccount: (_, sub) => people.has(sub) ? { accountId: sub, claims: () => people.get(sub) } : undefined,
});

let refreshes = 0;
provider.on("grant.success", (context) => {
  if (context.oidc.params.grant_type === "refresh_token") refreshes += 1;
});
provider.on("server_error", (_, error) => console.error(error));

const controls = {
  "/control/set": (claims) => people.set(claims.sub, claims).size,
  "/control/remove": ({ sub }) => people.delete(sub),
  "/control/refreshes": () => refreshes,
};
const serve = provider.callback();
server.on("request", async (request, response) => {
  const control = controls[request.url];
  if (!control) return serve(request, response);
  response.end(JSON.stringify(control(await json(request))));
});
process.stdin.on("end", () => process.exit()).resume(); // also when the test is killed
console.log(provider.issuer);
