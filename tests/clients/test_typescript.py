"""The TypeScript package, packed from this checkout and installed as docs/typescript.md says."""

import os
import re
import shutil
import subprocess

from support.demo import Demo
from support.other_clients import ROOT, installed

LOST_ANSWER = r"""
import assert from "node:assert";
import http from "node:http";
import { createClient } from "quorepo";
const { NODES, QUOREPO_TOKEN: token } = process.env, node = NODES.split(",")[1];
let lost = 0;
const lossy = http.createServer((asked, answer) => {
  if (asked.method === "GET") return answer.end();
  asked.pipe(http.request(node + asked.url, { method: "POST", headers: asked.headers }, (got) => {
    lost += got.resume().statusCode === 200;
    answer.destroy();
  }));
}).unref();
await new Promise((done) => lossy.listen(0, "127.0.0.1", done));
const proxy = `http://127.0.0.1:${lossy.address().port}`;
const client = createClient({ endpoints: [proxy, node], token });
const path = "team/once", name = "refs/heads/\ufffdxff";
await client.repository.createRepository({ path, defaultBranch: name });
assert.equal(lost, 1);
assert.equal((await client.ref.getDefaultBranch({ repository: path })).name, name);
await assert.rejects(client.repository.createRepository({ path }), { reason: "ALREADY_EXISTS" });
const { repository } = createClient({ endpoints: [proxy], token, timeoutMs: 300 });
await assert.rejects(repository.createRepository({ path: "a/b" }), { reason: "OUTCOME_UNKNOWN" });
assert.throws(() => createClient({ endpoints: ["http://git.invalid"], token }), /unencrypted/);
"""


def test_the_page_runs_past_a_killed_node_and_a_lost_answer_is_applied_once(tmp_path):
    modules = installed("typescript/node_modules")
    source, project = tmp_path / "source", tmp_path / "project"
    built = shutil.ignore_patterns("node_modules", "*.tgz")
    for folder in ("protos", "docs"):
        shutil.copytree(ROOT / folder, source / folder, ignore=built)
    (source / "protos/typescript/node_modules").symlink_to(modules)
    page = (ROOT / "docs/typescript.md").read_text(encoding="utf-8")
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```$", page, re.DOTALL | re.MULTILINE))
    project.mkdir()
    (project / "package.json").write_text('{"type": "module"}')
    (project / "page.ts").write_text(blocks["ts"], encoding="utf-8")
    (project / "lost.js").write_text(LOST_ANSWER)

    def run(script, **variables):
        done = subprocess.run(
            ["bash", "-ec", script], cwd=project, env={**os.environ, **variables},
            capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run(blocks["sh"], SOURCE=str(source))
    types = f"--skipLibCheck --typeRoots {modules}/@types"
    run(f"{modules}/.bin/tsc --strict --module nodenext {types} page.ts")
    with Demo(tmp_path / "demo") as demo:
        demo.kill("n1")
        nodes = ",".join(node.http for node in demo.nodes.values())
        said = run("node page.js; node lost.js", NODES=nodes, QUOREPO_TOKEN=demo.token)
    assert said == "grüße.txt hello\nNOT_FOUND rejected\n"
