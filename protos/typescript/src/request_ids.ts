// Request ids, which make the repeat of a write harmless (docs/api.md).
import { createHash, randomBytes } from "node:crypto";

const TIME_AND_VERSION_BYTES = 9;
const bytesOf = (id: string) => Buffer.from(id.replaceAll("-", ""), "hex");
const textOf = (id: Uint8Array) =>
  Buffer.from(id).toString("hex").replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");

/** A UUID of version 7. Its time lets a node see that a repeat comes too late. */
export function newRequestId(): string {
  const id = randomBytes(16);
  id.writeUIntBE(Date.now(), 0, 6);
  id[6] = 0x70 | (id[6] & 0x0f);
  id[8] = 0x80 | (id[8] & 0x3f);
  return textOf(id);
}

/**
 * Gives `id` to a request that has an empty one, and returns the request's id. The later ids of a
 * batch follow from its first, so a caller who repeats the batch with that id repeats all of it.
 */
export function giveIds(header: any, id: string): string {
  const first = header.requests?.[0] ?? header;
  if (first.requestId === undefined) return "";
  if (typeof first.requestId !== "string") {
    if (!first.requestId.length) first.requestId = bytesOf(id);
    return textOf(first.requestId);
  }
  first.requestId ||= id;
  const base = bytesOf(first.requestId);
  header.requests?.forEach((request: any, number: number) => {
    const derived = createHash("sha256").update(base).update(`${number}`).digest().subarray(0, 16);
    base.copy(derived, 0, 0, TIME_AND_VERSION_BYTES);
    request.requestId ||= textOf(derived);
  });
  return first.requestId;
}
