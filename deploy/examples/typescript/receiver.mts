// Receives webhooks, and checks their signatures. See docs/clients.md.
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { isSignedWebhook } from "quorepo";

const { HOOK_SECRET: secret = "", PORT = "8080" } = process.env;
export const receiver = createServer(async (request, response) => {
  const body = await buffer(request).catch(() => ""); // the sender may hang up
  if (!isSignedWebhook({ secret, headers: request.headers, body })) return response.writeHead(401).end();
  console.log(request.headers["x-github-event"], JSON.parse(body.toString()).repository?.full_name);
  response.end();
}).listen(Number(PORT), "127.0.0.1"); // behind a proxy that has TLS and limits the body's size
