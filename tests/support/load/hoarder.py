"""An owner who also piles up data that does not compress, and who reads every refusal."""

import collections
import http.client
import itertools
import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

from quorepo import Client, errors
from support.git import WorkTree
from support.lfs_http import Lfs, named
from support.load.owner import Cluster, Owner
from support.waiting import eventually

_BRANCH = "refs/heads/hoard"
_FILE_BYTES = 512 * 1024  # the API marks a much larger file, where git shows its diff
_LOST = re.compile(r"not found|damaged|corrupt|not our ref|missing|error: 40\d|error: 500", re.I)


class WrongAnswer(Exception):
    """A node called acknowledged data absent or damaged. `eventually` does not repeat that."""


class Hoarder(Owner):
    """Each step of hoarding adds about `step_bytes`, and no later step drops them."""

    def __init__(self, cluster: Cluster, name: str, seed: int, folder: Path, step_bytes: int):
        self.hoarded_bytes = 0
        self.refusals: collections.Counter[str] = collections.Counter()
        self._step_bytes = step_bytes
        self._lfs_files: dict[str, list[dict]] = {}  # by repository id
        self._paths = (f"{name}/h{number}" for number in itertools.count())
        super().__init__(cluster, name, seed, folder)

    def _do_something(self) -> None:
        steps = {self._hoard: 10, self._fork_and_purge: 1, super()._do_something: 6}
        if self.owned:
            steps |= {self._check_one: 2, self._delete_and_undelete: 1, self._fork_one: 1}
        (step,) = self._chance.choices(list(steps), weights=list(steps.values()))
        step()

    def _begin(self, kind: str, path: str) -> str:
        self.last = f"{kind} {path}"
        self.done[kind] += 1
        return path

    def _any_path(self) -> str:
        return self._chance.choice(sorted(self.owned))

    def _hoard(self) -> None:
        path = self._begin("hoard", next(self._paths))
        self._create(path)
        self._fill(path)
        if self._chance.random() < 0.2:
            self._optimize(path)
            self.done["optimize"] += 1
        self.hoarded_bytes += self._step_bytes

    def _fill(self, path: str) -> None:
        """Two pushes, or a push and an LFS file."""
        work = WorkTree(self._folder / f"{self.name}-hoard")
        work.git("config", "core.compression", "0")
        for number in range(2):
            content = self._chance.randbytes(self._step_bytes // 2)
            if number and self._chance.random() < 0.3:
                self._upload(path, content)
                continue
            starts = range(0, len(content), _FILE_BYTES)
            files = {f"part{number}.{at}": content[at : at + _FILE_BYTES] for at in starts}
            oid = work.commit(self.last, files)
            self._until(lambda: self._git(path, "push", "NODE", f"HEAD:{_BRANCH}", cwd=work.path))
            self.owned[path].refs[_BRANCH] = oid
        shutil.rmtree(work.path)

    def _fork_one(self) -> None:
        self._fork(self._begin("fork", self._any_path()), next(self._paths))

    def _fork(self, path: str, new_path: str) -> None:
        super()._fork(path, new_path)
        files = self._lfs_files.get(self.owned[path].repository_id, [])
        self._lfs_files[self.owned[new_path].repository_id] = list(files)

    def _delete_and_undelete(self) -> None:
        """The second may bring another repository back, which has long been deleted."""
        self._delete(self._begin("undelete", self._any_path()))
        self._undelete(next(self._paths))

    def _fork_and_purge(self) -> None:
        """Gives an expiry files to delete, next to those that it must leave to the fork."""
        path = self._begin("purge", next(self._paths))
        self._create(path)
        self._push(path)
        self._fork(path, next(self._paths))
        self._fill(path)
        self._delete(path)
        repository_id = self.deleted.pop().repository_id
        self._decided(lambda c, r: c.repositories.purge(repository_id, request_id=r))

    def _check_one(self) -> None:
        self.check_content(self._begin("check", self._any_path()))

    def check_content(self, path: str) -> None:
        """Clones, runs fsck, and downloads the LFS files, from any nodes."""
        self._clone(path)
        for file in self._lfs_files.get(self.owned[path].repository_id, []):
            self._download(path, file)

    def undelete_all(self, client: Client) -> None:
        """After `finish`."""
        while self.deleted:
            back, path = self.deleted.pop(), next(self._paths)
            client.repositories.undelete(back.repository_id, path)
            self.owned[path] = back

    # ---- LFS

    def _upload(self, path: str, content: bytes) -> None:
        self._until(lambda: self._transfer(path, "upload", named(content), content))
        self._lfs_files.setdefault(self.owned[path].repository_id, []).append(named(content))
        self.done["upload"] += 1

    def _download(self, path: str, file: dict) -> None:
        if named(self._until(lambda: self._transfer(path, "download", file))) != file:
            raise WrongAnswer(f"{path} gave other bytes for {file}")
        self.done["download"] += 1

    def _transfer(self, path: str, operation: str, file: dict, body: bytes | None = None) -> bytes:
        node = self._chance.choice(list(self._cluster.nodes))
        address = urlsplit(self._cluster.url(node, path)).netloc.rpartition("@")[2]
        lfs = Lfs(address, path, self._cluster.token)
        try:
            answer = lfs.batch(operation, file)
            if answer.status == 200:
                (told,) = json.loads(answer.body)["objects"]
                if "error" in told:
                    self._refused(f"error: {told['error']['code']} {told['error']['message']}")
                if body and "actions" not in told:
                    return b""  # an earlier attempt has succeeded
                answer = lfs.follow(told["actions"][operation], body)
        except http.client.HTTPException as error:
            self._refused(repr(error))
        if answer.status != 200:
            self._refused(f"error: {answer.status} {answer.body.decode()}")
        return answer.body

    # ---- refusals

    def _until[T](self, attempt: Callable[[], T]) -> T:
        return eventually(lambda: [attempt()], what=self.last)[0]

    def _decided[T](self, call: Callable[[Client, str | None], T]) -> T:
        decided = super()._decided

        def attempt() -> T:
            try:
                return decided(call)
            except (errors.StorageFull, errors.Unavailable) as error:
                self._refused(str(error))

        return self._until(attempt)

    def _git(self, path: str, *arguments: str, cwd: Path | None = None) -> None:
        try:
            super()._git(path, *arguments, cwd=cwd)
        except AssertionError as error:
            self._refused(str(error).partition("\n")[2])

    def _refused(self, words: str) -> NoReturn:
        """An AssertionError makes the caller try again."""
        if _LOST.search(words):
            raise WrongAnswer(words)
        self.refusals[re.sub(r"http\S+|\S*\d\S*", "_", " ".join(words.split()))[:200]] += 1
        raise AssertionError(words)
