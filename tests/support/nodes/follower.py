"""Nodes of `quorepo init` on loopback, and an operator who does only what health's steps say."""

import json
import re
import shlex
import shutil
import subprocess
import sys

from support import node_logs
from support.commands import run_quorepo
from support.demo import free_base_port, kill_node
from support.git import git
from support.waiting import PATIENCE_S, eventually

PATH = "team/app"
_NAMES = "abcd"
_ROUNDS_MAX = 8
_REASON = re.compile(r"^[^:;]*(permanently lost|add it again|three voters|add a node): ")


def _is_under_way(problem):
    return problem["kind"] == "no_group" or "once it has caught up" in problem["next_step"]


class Machines:
    """A folder and ten ports for each node. A node that is `lost` cannot be reached."""

    def __init__(self, root, *, has_archive=True):
        self.root, self.lost, self.running = root, set(), {}
        self.archive = root / "archive" if has_archive else None
        self._port, self._environment = free_base_port(len(_NAMES)), {}

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        for name in list(self.running):
            self.kill(name)
        for log in self.root.glob("*.log") if failure else ():
            print(log.name, log.read_text()[-4000:], sep="\n")

    def address(self, name, offset):
        return f"127.0.0.1:{self._port + 10 * _NAMES.index(name) + offset}"

    def config(self, name):
        return self.root / name / "quorepo.toml"

    def unused(self):
        return next((name for name in _NAMES if not self.config(name).exists()), "")

    def cli(self, *arguments, at=None, check=True):
        endpoint = {"QUOREPO_ENDPOINT": self.address(at, 1)} if at else {}
        return run_quorepo(
            *arguments, environment=self._environment | endpoint, cwd=self.root, check=check,
            timeout_s=2 * PATIENCE_S,
        )  # fmt: skip

    def init(self, name, *options):
        port = self.address(name, 0).partition(":")[2]
        self.cli("init", name, "--advertise", "127.0.0.1", "--base-port", port, *options)
        self.edit(name, r"0\.0\.0\.0", "127.0.0.1")

    def edit(self, name, pattern, replacement):
        config = self.config(name)
        config.write_text(re.sub(pattern, replacement, config.read_text(), flags=re.MULTILINE))

    def add_backup(self, name):
        if self.archive:
            keys = f'url = "{self.archive.as_uri()}"\nallow_unencrypted = true\n'
            self.edit(name, r"\Z", f"\n[backup]\n{keys}")

    def prepare_founder(self, name):
        """Clients trust this node's CA and use its admin token from now on."""
        self.init(name, "--name", name, "--bootstrap")
        self.add_backup(name)
        folder = self.root / name
        self._token = (folder / "secrets/admin-token").read_text().strip()
        self._ca = folder / "tls/ca.pem"
        self._environment = {"QUOREPO_TOKEN": self._token, "QUOREPO_CA_FILE": str(self._ca)}

    def join(self, name, member, *options):
        self.init(name, "--name", name, "--join", self.address(member, 3))
        self.add_backup(name)
        token = f"{name}/secrets/join-token"
        self.cli("node", "token", "--node", name, "--file", token, *options, at=member)
        self.start(name)
        self.cli("node", "wait", name, at=member)

    def start(self, name):
        node_logs.watch(self.root, "*.log")
        with (self.root / f"{name}.log").open("ab") as log:
            command = [sys.executable, "-m", "quorepo", "serve", "--config", self.config(name)]
            self.running[name] = subprocess.Popen(command, stdout=log, stderr=log)
        eventually(self._ca.exists, what="the CA")

    def stop(self, name):
        if process := self.running.pop(name, None):
            process.terminate()
            process.wait(PATIENCE_S)

    def kill(self, name):
        process = self.running.pop(name)
        if process.poll() is None:
            kill_node(process.pid)
        process.wait()
        self.lost.add(name)

    def git(self, command, name, *arguments, folder="."):
        url = f"https://x:{self._token}@{self.address(name, 0)}/{PATH}"
        options = ("-C", str(self.root / folder), "-c", f"http.sslCAInfo={self._ca}")
        return git(*options, command, url, *arguments, check=False)

    def health(self, name):
        def ask():
            return self.cli("cluster", "health", "-o", "json", at=name, check=False).stdout

        return json.loads(eventually(ask, what=f"{name} answers"))

    def roles(self, name):
        nodes = json.loads(self.cli("node", "list", "-o", "json", at=name).stdout)["nodes"]
        return {node["name"]: node["member"] for node in nodes}


class Follower:
    """Takes the first sentence of a step that has commands and needs no lost machine. It fills in
    the words in capitals, and answers a command's question with yes."""

    def __init__(self, machines):
        self._machines, self.printed = machines, ""

    def heal(self, at):
        """Returns once health at this node is healthy."""
        assert not all(self.follow(at) for _ in range(_ROUNDS_MAX)), "the steps do not lead on"

    def follow(self, at):
        """Does one step of health at this node; False if it is healthy."""
        actions = eventually(lambda: self._advice(at), what=f"a step at {at}")
        if actions == "healthy":
            return False
        print(f"health at {at}:", *actions, sep="\n  ")
        self._at, self._new, self._node = at, self._machines.unused(), at
        for action in actions:
            self._do(action)
        if started := re.fullmatch(r"start (\w+)", actions[-1]):
            self._machines.cli("node", "wait", started[1].replace("NAME", self._new), at=at)
        return True

    def _advice(self, at):
        health = self._machines.health(at)
        if health["verdict"] == "healthy":
            return "healthy"
        if any(_is_under_way(problem) for problem in health["problems"]):
            return None
        for problem in health["problems"]:
            for sentence in re.split(r"\. (?=[A-Z])", problem["next_step"]):
                if self._is_possible(sentence):
                    return _REASON.sub("", sentence).split("; ")
        return None

    def _is_possible(self, sentence):
        needed = re.findall(r"(?:stop|start) (?:\d of )?(\w)\b", sentence)
        if sentence.startswith("Only if") and not self._machines.lost:
            return False
        has_action = re.search(r"node (add|token)|cluster (take-over|recover)", sentence)
        return bool(has_action) and not self._machines.lost.intersection(needed)

    def _do(self, action):
        machines = self._machines
        action = action.replace("NAME", self._new).replace("FOLDER", self._new)
        if found := re.fullmatch(r"on (the new machine|\w): (.*)", action):
            self._node, action = found[1].replace("the new machine", self._new), found[2]
        if found := re.fullmatch(r"stop (\w), run (.*), then empty its data directory", action):
            self._node = found[1]
            machines.stop(self._node)
            self._run(found[2])
            shutil.rmtree(machines.root / self._node / "data")
        elif found := re.fullmatch(r"(stop|start) (\w(?:, \w)*)", action):
            for name in found[2].split(", "):
                getattr(machines, found[1])(name)
        elif found := re.fullmatch(r"set cluster\.(join = \S+) in place of any .*", action):
            machines.edit(self._node, r"^(bootstrap\w*|peers|join) = .*\n", "")
            machines.edit(self._node, r"^\[cluster\]\n", f"[cluster]\n{found[1]}\n")
        elif found := re.fullmatch(r"move (\S+) into (\S+)", action):
            shutil.move(machines.root / found[1], machines.root / found[2])
        elif action == "copy the [backup] section there":
            machines.add_backup(self._node)
        elif found := re.fullmatch(
            r"push any missing .* from DIR to (\w), as new branches", action
        ):
            saved, refspec = f"{self._node}-saved/{PATH}.git", "refs/heads/*:refs/heads/saved/*"
            assert machines.git("push", found[1], refspec, folder=saved).returncode == 0
        elif action.startswith("quorepo init"):
            machines.init(*action.split()[2:])
        elif not action.startswith("send clients to "):
            self._run(action)

    def _run(self, command):
        assert command.startswith("quorepo "), command
        filled = {"FILE": self._machines.config(self._node), "DIR": f"{self._node}-saved"}
        words = [filled.get(word, word) for word in shlex.split(command)[1:]]
        if "take-over" in words or "add" in words:
            words.append("--yes")
        elif "recover" in words:
            identity = self._machines.root / self._node / "data/node.json"
            words += ["--cluster-name", json.loads(identity.read_text())["cluster_id"]]
        done = self._machines.cli(*words, at=self._at)
        self.printed += done.stdout + done.stderr
