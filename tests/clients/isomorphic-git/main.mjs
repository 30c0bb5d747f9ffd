// isomorphic-git on Node.js as a command line in git's own words. It has no SSH.
//
//   main.mjs clone [--depth N] URL DIRECTORY
//   main.mjs fetch origin
//   main.mjs push origin REFSPEC...
//
// The credential stands in the URL. NODE_PATH names the folder that has the library.
import fs from "node:fs";
import { createRequire } from "node:module";
import { parseArgs } from "node:util";

const require = createRequire(import.meta.url);
const git = require("isomorphic-git");
const http = require("isomorphic-git/http/node");

const { values, positionals } = parseArgs({ options: { depth: { type: "string" } }, allowPositionals: true });
const [command, remote, ...rest] = positionals;
const common = { fs, http, dir: "." };
const onMessage = (line) => console.error(`remote: ${line.trimEnd()}`); // why a clone or fetch failed

const commands = {
  clone: () => git.clone({ ...common, onMessage, url: remote, dir: rest[0], depth: values.depth && Number(values.depth) }),
  fetch: () => git.fetch({ ...common, onMessage, remote, tags: true }),
  async push() {
    // One call pushes one ref.
    for (const refspec of rest) {
      const [ref, remoteRef] = refspec.split(":");
      await git.push({ ...common, remote, ref: ref || "HEAD", remoteRef, delete: !ref });
    }
  },
};

try {
  await commands[command]();
} catch (error) {
  console.error(`${error.name}: ${error.message}`);
  console.error(error.data?.response ?? ""); // the body of an HTTP error
  process.exitCode = 1;
}
