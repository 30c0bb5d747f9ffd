// What must compile, and what must not. Nothing here is run.
import { create, type MessageInitShape } from "@bufbuild/protobuf";
import * as quorepo from "quorepo";

declare const client: quorepo.Client;
declare const merge: MessageInitShape<typeof quorepo.MergeRequestSchema>;
declare const parts: MessageInitShape<typeof quorepo.CommitFilesRequestSchema>[];
declare const fetched: Request;

client.operation.merge(merge);
client.operation.commitFiles(parts);
client.repository.forkRepository(create(quorepo.ForkRepositoryRequestSchema));
client.repository.forkRepository({ path: "a", forkTarget: { path: "b", separate: true } });
client.rule.setRule({ ruleWithSignatures: { maxRepositories: 1n } });
client.access.mintToken({ limited: { path: "a", refs: ["main"] } });
client.operation.merge({ destination: { ref: "refs/heads/a" }, foreign: { repository: "b" } });

client.access.mintToken({ path: "a", refs: ["main"] });
client.operation.commitFiles([{ part: { case: "header", value: { toRef: "refs/heads/a" } } }]);
client.diff.diff({ sourceRepository: "b" });
quorepo.isSignedCallback({ secret: "", headers: fetched.headers, body: "" });
// @ts-expect-error: a rebase takes no resolutions
client.operation.rebase({ resolved: {} });
// @ts-expect-error: the option of another call
client.ref.getRef({ sourceRepository: "b" });
