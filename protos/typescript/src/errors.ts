// The error of a call, read from the details that a node sends (docs/api-errors.md).
import { create, type DescMessage, fromBinary, type MessageShape } from "@bufbuild/protobuf";
import { anyPack, durationMs } from "@bufbuild/protobuf/wkt";
import { Code, ConnectError } from "@connectrpc/connect";
import { type BatchError, BatchErrorSchema } from "./gen/api.js";
import { ErrorInfoSchema, RetryInfoSchema } from "./gen/details_pb.js";
import type { Reason } from "./gen/tables.js";
import { fromWire, wire } from "./text.js";

/** "rejected": nothing was changed. "applied": an earlier call made the change. */
export type Conclusion = "rejected" | "applied" | "unknown";
type Details = { type: string; value: Uint8Array }[];

/** A call failed. */
export class QuorepoError extends Error {
  override name = "QuorepoError";
  /** Of a write: a retry with this id is harmless. */
  requestId = "";
  /** `next_step` says what to try. */
  metadata: Record<string, string> = {};
  /** The node wants to be asked again after this time. */
  retryDelayMs = 0;
  #details: Details;

  constructor(
    message: string,
    readonly reason: Reason,
    readonly conclusion: Conclusion,
    options: { cause?: unknown; details?: Details } = {},
  ) {
    super(message, options);
    this.#details = options.details ?? [];
  }

  /** The detail of this type, such as `ReferenceMismatchSchema`, if the node sent one. */
  detail<T extends DescMessage>(schema: T): MessageShape<T> | undefined {
    const found = this.#details.find((detail) => detail.type === schema.typeName);
    const type = wire.getMessage(schema.typeName) ?? schema;
    return found && fromWire(type, fromBinary(type, found.value));
  }
}

/** What a node said; undefined: these details are not a node's. */
function told(message: string, details: Details, cause?: unknown): QuorepoError | undefined {
  const found = details.find((detail) => detail.type === ErrorInfoSchema.typeName);
  if (!found) return undefined;
  const { reason, metadata } = fromBinary(ErrorInfoSchema, found.value);
  const conclusion = (metadata.conclusion ?? "unknown") as Conclusion;
  const error = new QuorepoError(message, reason as Reason, conclusion, { cause, details });
  const delay = error.detail(RetryInfoSchema)?.retryDelay;
  return Object.assign(error, { metadata, retryDelayMs: delay ? durationMs(delay) : 0 });
}

const UNTRUSTED = "the certificate is not signed by a trusted CA; check the option tls.ca";
const CONNECT_FAILURES = new Map([
  ["ENOTFOUND", "unknown host"],
  ["EAI_AGAIN", "the host name could not be resolved"],
  ["ECONNREFUSED", "connection refused"],
  ["ERR_TLS_CERT_ALTNAME_INVALID", "the certificate is for other host names"],
  ["DEPTH_ZERO_SELF_SIGNED_CERT", UNTRUSTED],
  ["SELF_SIGNED_CERT_IN_CHAIN", UNTRUSTED],
  ["UNABLE_TO_GET_ISSUER_CERT_LOCALLY", UNTRUSTED],
  ["UNABLE_TO_VERIFY_LEAF_SIGNATURE", UNTRUSTED],
]);

/** Says why Node.js could not connect; undefined for any other error. */
function connectFailure(error: unknown): string | undefined {
  // A name with several addresses fails with an error for each, and without a message of its own.
  if (error instanceof AggregateError) {
    return error.errors.map((one) => connectFailure(one) ?? one.message).join("; ");
  }
  if (!(error instanceof Error)) return undefined;

  const known = CONNECT_FAILURES.get((error as NodeJS.ErrnoException).code ?? "");
  return known ? `${error.message}: ${known}` : connectFailure(error.cause);
}

/** The error of one attempt. `mayHaveActed`: it is a write, and the node may have got it. */
export function errorOfAttempt(raised: unknown, url: string, mayHaveActed: boolean): QuorepoError {
  const cause = ConnectError.from(raised);
  const error = told(cause.rawMessage, cause.details.filter((detail) => "type" in detail), cause);
  if (error) return error;
  if (cause.code === Code.Unimplemented) {
    const message = `${url} does not serve this call: set api.over_http, or upgrade the node`;
    return new QuorepoError(message, "NODE_TOO_OLD", "rejected", { cause });
  }
  const message = `${url} gave no answer (${connectFailure(raised) ?? cause.rawMessage})`;
  return new QuorepoError(message, "TRANSPORT", mayHaveActed ? "unknown" : "rejected", { cause });
}

/** The error of one item of a batch. */
export function errorOfItem({ message, details }: BatchError): QuorepoError {
  const named = details.map(({ typeUrl, value }) => ({ type: typeUrl.split("/").pop()!, value }));
  return told(message, named) ?? new QuorepoError(message, "OUTCOME_UNKNOWN", "unknown");
}

/** The inverse of `errorOfItem`, for an outcome that is not known. */
export function unknownItem({ message, reason, conclusion, metadata }: QuorepoError): BatchError {
  const info = { reason, domain: "quorepo", metadata: { ...metadata, conclusion } };
  const details = [anyPack(ErrorInfoSchema, create(ErrorInfoSchema, info))];
  return create(BatchErrorSchema, { code: Code.Unknown, message, details });
}
