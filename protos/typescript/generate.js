// Writes src/gen from the protos of this checkout. `npm pack` runs it.
//
// The types come from descriptors in which every `is_text` field is a string. The calls use the
// unchanged descriptors (`wire`), and src/text.ts converts between the two.
import { execFileSync } from "node:child_process";
import * as fs from "node:fs";
import { tmpdir } from "node:os";
import { createFileRegistry, fromBinary, getOption, toBinary } from "@bufbuild/protobuf";
import { FieldDescriptorProto_Type, FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

// The two standard details that nodes send. No proto of the API imports them.
const DETAILS = `syntax = "proto3";
package google.rpc;
import "google/protobuf/duration.proto";
message ErrorInfo { string reason = 1; string domain = 2; map<string, string> metadata = 3; }
message RetryInfo { google.protobuf.Duration retry_delay = 1; }`;
const PLUGIN = { local: "protoc-gen-es", out: "src/gen", opt: "target=ts,import_extension=js" };
const buf = (...words) => execFileSync("buf", words, { maxBuffer: 1 << 26 });

for (const folder of ["src/gen", "dist"]) fs.rmSync(folder, { recursive: true, force: true });
const work = fs.mkdtempSync(`${tmpdir()}/quorepo-`);
process.on("exit", () => fs.rmSync(work, { recursive: true }));
fs.cpSync("../quorepo/v1", `${work}/quorepo/v1`, { recursive: true });
fs.writeFileSync(`${work}/details.proto`, DETAILS);

const build = (...flags) => buf("build", work, "--as-file-descriptor-set", "-o", "-", ...flags);
const wire = build("--exclude-source-info");
const set = fromBinary(FileDescriptorSetSchema, build());
const registry = createFileRegistry(set);
const isText = registry.getExtension("quorepo.v1.is_text");
for (const field of [...registry].flatMap((type) => type.fields ?? [])) {
  if (getOption(field, isText)) field.proto.type = FieldDescriptorProto_Type.STRING;
}
fs.writeFileSync(`${work}/text.binpb`, toBinary(FileDescriptorSetSchema, set));
const template = JSON.stringify({ version: "v2", plugins: [PLUGIN] });
buf("generate", `${work}/text.binpb`, "--exclude-path", "google", "--template", template);

const files = [...registry.files].filter((file) => file.proto.package === "quorepo.v1");
const services = files.flatMap((file) => file.services.map((service) => service.name));
const key = (name) => name[0].toLowerCase() + name.slice(1).replace(/Service$/, "");
const rows = fs.readFileSync("../../docs/api-errors.md", "utf8").matchAll(/^\| `([A-Z_]+)` \|/gm);
const reasons = [...[...rows].map((row) => row[1]), "TRANSPORT", "NODE_TOO_OLD"];
fs.writeFileSync("src/gen/api.ts", files.map((f) => `export * from "./${f.name}_pb.js";\n`).join(""));
fs.writeFileSync(
  "src/gen/tables.ts",
  `import * as api from "./api.js";
export const services = { ${services.map((name) => `${key(name)}: api.${name}`).join(", ")} };
export type Reason = ${reasons.map((reason) => `"${reason}"`).join(" | ")};
export const wire: string = "${wire.toString("base64")}";
`,
);
