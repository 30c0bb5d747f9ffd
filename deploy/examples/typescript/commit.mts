// Commits and reads a file, then merges a fork with a conflict. See docs/clients.md.
import { createClient, QuorepoError, readFile, CommitFilesRequest_Kind as Kind } from "quorepo";
import { applyPatch, Resolution_Choice as Choice } from "quorepo";

const { NODES = "", QUOREPO_TOKEN = "" } = process.env; // NODES: URLs of the HTTP ports
const client = createClient({ endpoints: NODES.split(","), token: QUOREPO_TOKEN });
const repository = "team/typescript";
await client.repository.createRepository({ path: repository });

const author = { name: "Ada", email: "ada@example.com" };
const header = { repository, branch: "main", message: "Greet", author };
const file = { kind: Kind.CREATE, path: "grüße.txt", content: Buffer.from("hello") };
await client.operation.commitFiles([{ part: { case: "header", value: { ...header, actions: [file] } } }]);

const { data } = await readFile(client, { repository, commit: "main", path: file.path });
console.log(file.path, Buffer.from(data).toString());

try {
  await client.ref.getRef({ repository, name: "refs/heads/none" });
} catch (error) {
  if (!(error instanceof QuorepoError)) throw error;
  console.log(error.reason, error.conclusion);
}

// An agent gets a fork, and a token for it.
const fork = "agents/typescript";
const { minted } = await client.repository.forkRepository({
  path: repository, newPath: fork, expiresInS: 86_400, mint: { write: true }, tokenRefs: ["main"],
});
const agent = createClient({ endpoints: NODES.split(","), token: minted!.token });
const adding = (line: string) => `--- /dev/null\n+++ b/plan.txt\n@@ -0,0 +1 @@\n+${line}\n`;
await applyPatch(agent, { repository: fork, branch: "main", message: "Plan", author, patch: adding("rest") });
await applyPatch(client, { repository, branch: "main", message: "Plan", author, patch: adding("work") });

// Merge the fork's main. Both sides have added the file, and the fork's version wins.
const from = { repository, sourceRepository: fork, source: "main" };
const { conflicts, ourCommitOid, theirCommitOid } = await client.operation.mergeCheck({ ...from, target: "main" });
const resolutions = conflicts.map(({ path }) => ({ path, choice: Choice.THEIRS }));
const resolved = resolutions.length ? { ourCommitOid, theirCommitOid, resolutions } : undefined;
const { commitOid } = await client.operation.merge({ ...from, branch: "main", author, resolved });

const plan = await readFile(client, { repository, commit: commitOid, path: "plan.txt" });
console.log(conflicts.length, "conflict:", Buffer.from(plan.data).toString().trim());
