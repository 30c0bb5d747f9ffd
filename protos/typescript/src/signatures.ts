// Checks the requests that nodes send to a receiver (docs/mirrors.md, docs/api.md). Uses no network.
import { createHmac, timingSafeEqual } from "node:crypto";

export interface SignedRequest {
  /** As it was given to quorepo. */
  secret: string;
  /** Those of Node's `IncomingMessage` or of a fetch `Request`. */
  headers: Record<string, string | string[] | undefined> | { get(name: string): string | null };
  /** As it arrived: JSON that was parsed and written again has other bytes. */
  body: string | Uint8Array;
  /** How far the request's time may be from this machine's. Default: 300,000. */
  toleranceMs?: number;
}

/** Whether a webhook with this secret has sent the body and its `webhook-id`, a short time ago. */
export function isSignedWebhook(request: SignedRequest): boolean {
  // X-Hub-Signature-256 covers no time, so a recorded request would pass for ever.
  const { secret } = request;
  const key = secret?.startsWith("whsec_") ? Buffer.from(secret.slice("whsec_".length), "base64") : secret;
  const time = header(request, "webhook-timestamp");
  const mac = hmac(key).update(`${header(request, "webhook-id")}.${time}.`).update(request.body);
  const expected = `v1,${mac.digest("base64")}`;
  // Standard Webhooks allows several signatures.
  const signed = header(request, "webhook-signature").split(" ").some((given) => same(given, expected));
  return signed && isRecent(request, Number(time));
}

/** Whether a callback with this secret has sent the body, a short time ago. */
export function isSignedCallback(request: SignedRequest): boolean {
  const expected = `sha256=${hmac(request.secret).update(request.body).digest("hex")}`;
  if (!same(header(request, "quorepo-signature"), expected)) return false;
  return isRecent(request, JSON.parse(Buffer.from(request.body).toString()).time);
}

function hmac(key?: string | Uint8Array) {
  // Anybody can sign with the empty key that an unset variable gives.
  if (!key?.length) throw new TypeError("the secret is missing");
  return createHmac("sha256", key);
}

function header({ headers }: SignedRequest, name: string): string {
  if (typeof headers.get === "function") return headers.get(name) ?? "";
  return String(Object.entries(headers).find(([key]) => key.toLowerCase() === name)?.[1] ?? "");
}

/** Takes constant time. The length of a signature is no secret. */
function same(given: string, expected: string): boolean {
  const [a, b] = [Buffer.from(given), Buffer.from(expected)];
  return a.length === b.length && timingSafeEqual(a, b);
}

function isRecent({ toleranceMs = 300_000 }: SignedRequest, timeS: number): boolean {
  return Math.abs(Date.now() - timeS * 1000) <= toleranceMs;
}
