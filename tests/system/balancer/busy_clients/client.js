// Commits, reads and watches until the file `stop` exists. See ../test_running_clients.py.
import { randomBytes } from "node:crypto";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient, CommitFilesRequest_Kind as Kind } from "quorepo";

const repository = process.argv[2];
const endpoints = ["https://git.example.com:7420"];
const client = createClient({ endpoints, token: process.env.QUOREPO_TOKEN, timeoutMs: 60_000 });

async function watch() {
  for (let cursor; ; ) {
    try {
      for await (const message of client.event.watch({ repository, cursor, fromBeginning: !cursor })) {
        cursor = message.cursor;
        for (const change of message.kind.value.refChanges ?? []) console.log("saw", change.newOid);
      }
    } catch (error) {
      if (error.reason !== "UNAVAILABLE") throw error;
    }
  }
}

void watch();
const author = { name: "Ada", email: "ada@example.com" };
while (!existsSync("stop")) {
  const actions = [{ kind: Kind.WRITE, path: "file", content: randomBytes(8) }];
  const value = { repository, branch: "main", message: "m", author, actions };
  console.log("wrote", (await client.operation.commitFiles([{ part: { case: "header", value } }])).commitOid);
  console.log("read", (await client.ref.getRef({ repository, name: "refs/heads/main" })).ref.oid);
  await sleep(500);
}
console.log("done");
