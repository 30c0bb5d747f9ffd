"""Chooses the commits, files and words that the rows ask about. One history gives one choice."""

import collections
import random
import re

_SEED = 1700
_TEXT_BYTES_MAX = 300_000
_RELEASE_COMMITS = 300


class Samples:
    """Each list has more than two items, so that its first can warm up a server."""

    def __init__(self, git):
        self._random = random.Random(_SEED)
        self.line = line = git.lines("rev-list", "--first-parent", "main")  # the newest first

        entries = (entry.split("\t") for entry in git.lines("ls-tree", "-rl", "main"))
        sizes = {path: int(about.split()[3]) for about, path in entries if about.startswith("100")}
        texts = [name.removeprefix("main:") for name in git.lines("grep", "-Il", "", "main")]
        texts = [path for path in texts if 0 < sizes.get(path, 0) < _TEXT_BYTES_MAX]
        changes = collections.Counter(git.lines("log", "-1000", "--format=", "--name-only", "main"))
        self.busy_files = sorted(texts, key=lambda path: -changes[path])[:6]
        self.files = self._some([path for path in texts if path not in self.busy_files], 9)
        folders = collections.Counter(path.rpartition("/")[0] for path in sizes)
        self.folders = [folder for folder, _ in folders.most_common(6)]  # the largest first

        recent = git.lines("rev-list", "--no-merges", "--min-parents=1", "-2000", "main")
        self.commits = self._some(recent, 31)
        self.old_commits = line[5 :: max(1, len(line) // 40)]
        step = min(_RELEASE_COMMITS, len(line) // 8)
        self.releases = [(line[n * step + step], line[n * step]) for n in range(4)]  # base, head
        self.ten_commits = [(line[n * 11 + 10], line[n * 11]) for n in range(7)]

        text = git("grep", "-Ih", "", "main", "--", *self.files, *self.busy_files)
        words = collections.Counter(re.findall(r"[A-Za-z]{8,}", text.decode(errors="replace")))
        self.rare_words = self._some(sorted(word for word, n in words.items() if n == 1), 16)
        self.authors = self._some(sorted(set(git.lines("log", "-1000", "--format=%ae", "main"))), 4)

    def _some(self, values, count):
        return self._random.sample(values, min(count, len(values)))
