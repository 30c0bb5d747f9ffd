// A move that waits for its caller is not repeated. Needs no node.
import assert from "node:assert/strict";
import { QuorepoError } from "quorepo";
import { Attempts } from "./node_modules/quorepo/dist/attempts.js";

const attempts = new Attempts(1, true, Infinity, 60_000);
attempts.changes = true;
const error = new QuorepoError("a step was refused", "MOVE_UNFINISHED", "unknown");
assert.throws(() => attempts.failed(error, false), { reason: "MOVE_UNFINISHED" });
