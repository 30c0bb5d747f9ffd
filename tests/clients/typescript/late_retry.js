// A refused write is not repeated just before its deadline. Needs no node.
import assert from "node:assert/strict";
import { QuorepoError } from "quorepo";
import { Attempts } from "./node_modules/quorepo/dist/attempts.js";

let now = 0;
performance.now = () => now;
const attempts = new Attempts(3, true, 30_000, 60_000);
attempts.changes = true;
const error = new QuorepoError("no leader", "UNAVAILABLE", "rejected");
attempts.failed(error, false);
now = 29_970;
assert.throws(() => attempts.failed(error, false), { reason: "UNAVAILABLE" });
