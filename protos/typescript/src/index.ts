// The public names of the package.
export { type CallOptions, type Client, type ClientOptions, createClient } from "./client.js";
export { type Conclusion, errorOfItem, QuorepoError } from "./errors.js";
export * from "./gen/api.js";
export type { Reason } from "./gen/tables.js";
export { newRequestId } from "./request_ids.js";
export { fromText, toText } from "./text.js";
