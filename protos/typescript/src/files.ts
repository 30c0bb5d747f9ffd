// A patch and a whole file, for callers who do not want to handle a stream.
import { createHash } from "node:crypto";
import type { MessageInitShape } from "@bufbuild/protobuf";
import type { CallOptions, Client } from "./client.js";
import { QuorepoError } from "./errors.js";
import * as api from "./gen/api.js";
import type { CommitHeader } from "./new_fields.js";

const CHUNK_BYTES = 256 * 1024;
const INLINE_BYTES_MAX = 1024 * 1024;

export type PatchToApply = CommitHeader & {
  /** With `author` and `message`, the output of `git diff`. With `committer` alone, that of `git format-patch`. */
  patch: string | Uint8Array;
  /** Revisions in place of the branch's commit. */
  parents?: string[];
};

export interface FileToRead {
  repository: string;
  /** A revision. */
  commit: string;
  path: string;
  /** If the file is a pointer of Git LFS, `data` is the file that it points to. */
  lfs?: boolean;
  consistency?: MessageInitShape<typeof api.ConsistencySchema>;
}

export interface WholeFile {
  /** Of a symbolic link: its target. */
  data: Uint8Array;
  /** Of the blob, as an action's `expectedOid` takes it. */
  oid: string;
  mode: number;
  revision?: api.Revision;
}

/** Commits all of a patch, or nothing. */
export async function applyPatch(
  client: Client,
  { patch, parents, ...header }: PatchToApply,
  options?: CallOptions,
): Promise<api.CommitFilesResponse> {
  const bytes = typeof patch === "string" ? Buffer.from(patch) : patch;
  if (!(bytes instanceof Uint8Array)) throw invalid("patch must be a string or a Uint8Array");
  // A node refuses a revision to build on beside parents.
  if (parents !== undefined && header.toRef !== undefined) header.branch = "";
  function* messages(): Iterable<MessageInitShape<typeof api.CommitFilesRequestSchema>> {
    yield { part: { case: "header", value: header } };
    if (parents !== undefined) yield { part: { case: "parents", value: { revisions: parents } } };
    yield { part: { case: "patch", value: bytes.subarray(0, CHUNK_BYTES) } };
    for (let at = CHUNK_BYTES; at < bytes.length; at += CHUNK_BYTES) {
      yield { part: { case: "chunk", value: bytes.subarray(at, at + CHUNK_BYTES) } };
    }
    yield { part: { case: "sha256", value: createHash("sha256").update(bytes).digest() } };
  }
  return client.operation.commitFiles(messages, options);
}

/** A file of any size, in memory. A small file takes one request. */
export async function readFile(
  client: Client,
  { lfs, ...request }: FileToRead,
  options: CallOptions = {},
): Promise<WholeFile> {
  const start = performance.now();
  const asked = { ...request, dataBytesMax: lfs ? 0 : INLINE_BYTES_MAX };
  const { entry, data, revision } = await client.commit.getTreeEntry(asked, options);
  const { repository, path, consistency } = request;
  if (entry?.type !== api.ObjectType.BLOB) throw invalid(`'${path}' is a folder or a submodule`);
  const { oid, mode } = entry;
  if (data) return { data: Buffer.from(data), oid, mode, revision };

  const timeoutMs = options.timeoutMs && Math.max(1, start + options.timeoutMs - performance.now());
  const [chunks, digest] = [[] as Uint8Array[], createHash("sha256")];
  let told: Uint8Array | undefined;
  for await (const { part } of client.blob.readBlob({ repository, oid, lfs, consistency }, { ...options, timeoutMs })) {
    if (part.case === "trailer") told = part.value.sha256;
    if (part.case !== "chunk") continue;
    chunks.push(part.value);
    digest.update(part.value);
  }
  if (!told || !digest.digest().equals(told)) {
    throw new QuorepoError(`'${path}' arrived damaged or incomplete`, "UNAVAILABLE", "rejected");
  }
  return { data: Buffer.concat(chunks), oid, mode, revision };
}

function invalid(message: string): QuorepoError {
  return new QuorepoError(message, "INVALID_ARGUMENT", "rejected");
}
