// The public names of the package.
export { type CallOptions, type Client, type ClientOptions, createClient } from "./client.js";
export { type Conclusion, errorOfItem, QuorepoError } from "./errors.js";
export { applyPatch, type FileToRead, type PatchToApply, readFile, type WholeFile } from "./files.js";
export * from "./gen/api.js";
export type { Reason } from "./gen/tables.js";
export { waitForImport } from "./imports.js";
export { newRequestId } from "./request_ids.js";
export { isSignedCallback, isSignedWebhook, type SignedRequest } from "./signatures.js";
export { fromText, toText } from "./text.js";
