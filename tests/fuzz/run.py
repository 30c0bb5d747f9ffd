"""Runs the targets under atheris, and keeps one input for each place that raises unexpectedly."""

import argparse
import collections
import hashlib
import os
import sys
import tempfile
import time
import traceback
from pathlib import Path

import atheris

ROOT = Path(__file__).parents[2]
# The code whose coverage guides the mutations. Instrumenting all would take a minute.
GUIDING = (
    "storage/git/*/*.py",
    "storage/verify/*.py",
    "storage/packs/*.py",
    "storage/operations/patch*.py",
    "storage/history/text/commit_fields.py",
    "storage/history/text/commit_text.py",
    "storage/history/rules/signed_commits.py",
    "storage/lfs_pointer.py",
    "rpc/edge/grpc/services/common/read_messages.py",
    "rpc/common/public_keys.py",
)
EVERYTHING = ("storage/**/*.py", "rpc/**/*.py", "cluster/**/*.py", "quorepo/*/**/*_pb2*.py")


def _modules(patterns: tuple[str, ...]) -> set[str]:
    files = (file.relative_to(ROOT) for pattern in patterns for file in ROOT.glob(pattern))
    names = (".".join(file.with_suffix("").parts) for file in files)
    return {"quorepo." + name.removeprefix("quorepo.") for name in names}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="for the corpus and the findings")
    parser.add_argument("--seconds", type=float, default=1200)
    parser.add_argument("--only", nargs="+", metavar="TARGET", help="default: all")
    parser.add_argument("--replay", nargs="+", type=Path, metavar="FILE", help="run only these")
    return parser.parse_args()


class Run:
    """An input is a target's name, a newline, and the bytes for that target."""

    def __init__(self, targets: dict, refusals: tuple, findings: Path) -> None:
        self._targets = {name.encode(): target for name, (target, _) in targets.items()}
        self._refusals, self._findings = refusals, findings
        self.executions: collections.Counter[str] = collections.Counter()
        self.found: set[str] = set()

    def mutate(self, data: bytes, size_max: int, _seed: int) -> bytes:
        name, _, content = data.partition(b"\n")
        if name not in self._targets:
            name = next(iter(self._targets))
        return name + b"\n" + atheris.Mutate(content, size_max - len(name) - 1)

    def execute(self, data: bytes) -> None:
        name, _, content = data.partition(b"\n")
        if name not in self._targets:
            return
        self.executions[name.decode()] += 1
        try:
            self._targets[name](content)
        except KeyboardInterrupt, SystemExit:
            raise
        except BaseException as error:  # a panic in Rust is no Exception
            if type(error) not in self._refusals:
                self._keep(name.decode(), data, error)

    def _keep(self, target: str, data: bytes, error: BaseException) -> None:
        frames = traceback.extract_tb((error.__cause__ or error).__traceback__)
        ours = [one for one in frames if "site-packages" not in one.filename]
        last = [one for one in ours if one.filename.startswith(str(ROOT))][-1]
        name = f"{target}-{type(error).__name__}-{Path(last.filename).stem}-{last.lineno}"
        if name not in self.found:
            self.found.add(name)
            (self._findings / name).write_bytes(data)
            print(f"finding: {self._findings / name}", flush=True)
            traceback.print_exception(error)


def main() -> None:
    given = _arguments()
    others = _modules(EVERYTHING) - _modules(() if given.replay else GUIDING)
    with atheris.instrument_imports(include=["quorepo", "email"], exclude=sorted(others)):
        from fuzz.targets import REFUSALS, all_targets
    scratch = tempfile.TemporaryDirectory(dir=given.folder)
    targets = all_targets(Path(scratch.name).resolve())
    targets = {name: targets[name] for name in given.only or targets}
    corpus, findings = given.folder / "corpus", given.folder / "findings"
    for folder in (corpus, findings):
        folder.mkdir(exist_ok=True)
    run, start_s = Run(targets, REFUSALS, findings), time.process_time()
    deadline = time.monotonic() + given.seconds

    def finish() -> None:
        cpu_s = time.process_time() - start_s
        print(f"{run.executions.total()} inputs in {cpu_s:.0f} s of CPU: {dict(run.executions)}")
        print(f"{len(run.found)} findings", flush=True)
        scratch.cleanup()
        os._exit(bool(run.found))  # libFuzzer's loop never returns

    def execute(data: bytes) -> None:
        try:
            run.execute(data)
        except KeyboardInterrupt:
            finish()
        if time.monotonic() > deadline:
            finish()

    if given.replay:
        for file in given.replay:
            run.execute(file.read_bytes())
        finish()
    for name, (_, seeds) in targets.items():
        for seed in seeds:
            (corpus / hashlib.sha1(seed).hexdigest()).write_bytes(name.encode() + b"\n" + seed)
    # Its limits count wall time, so they must be long enough for a busy machine.
    options = ["-timeout=300", "-report_slow_units=300", "-max_len=8192", "-len_control=0"]
    options += ["-handle_int=0", "-verbosity=0", f"-artifact_prefix={findings}/"]
    atheris.Setup([sys.argv[0], str(corpus), *options], execute, custom_mutator=run.mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
