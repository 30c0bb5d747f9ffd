"""Reads of the API, beside a git process for each call. No request repeats."""

import itertools

from bench.suite import answers
from bench.suite.costs import Cost, Side
from bench.suite.rows import API

_PAGE = 50
_FSCK_COMMITS_MAX = 5000  # of first parents; beyond them, the row would take minutes
_ENTRIES_SAMPLED = 20
_COUNT_OBJECTS = "rev-list", "--count", "--objects", "--all"


def run(site, recorder):
    reads = _Reads(site, recorder)
    reads.logs()
    reads.counts_and_refs()
    reads.files()
    reads.diffs()
    reads.searches_and_archives()


def _page(listing, size=_PAGE):
    return list(itertools.islice(listing, size))


class _Reads:
    def __init__(self, site, recorder):
        self._site, self._recorder = site, recorder
        self._samples, self._client = site.samples, site.node.client

    def _row(self, name, inputs, ours, arguments, agrees):
        """Measures a row. `arguments` gives git's for an input."""
        statuses = (0, 1) if name.startswith("search") else (0,)  # grep found nothing

        def theirs(git, one):
            return git(*arguments(one), statuses=statuses)

        self._compare(name, inputs, ours, theirs, agrees)

    def _compare(self, name, inputs, ours, theirs, agrees, old_git=None):
        def side(git):
            return Side(git.name, lambda one: theirs(git, one), needs_warm_up=False)

        site = self._site
        sides = site.node.side(ours), side(site.git)
        self._recorder.compare(API + name, inputs, *sides, agrees, old_git or side(site.old_git))

    def logs(self):
        samples, commits = self._samples, self._client.commits

        def row(name, inputs, options, arguments, agrees=answers.same_commits):
            """The log of `main`, with the client's `options` and git's `arguments` for an input."""
            self._row(
                name, inputs,
                lambda one: _page(commits.list("app", "main", page_size=_PAGE, **options(one))),
                lambda one: ("log", "--format=raw", f"-{_PAGE}", "main", *arguments(one)),
                agrees,
            )  # fmt: skip

        row("log of a file", samples.files, lambda p: {"paths": [p]}, lambda p: ("--", p))
        row(
            "log of a file, following renames", samples.files,
            lambda path: {"paths": [path], "follow": True}, lambda path: ("--follow", "--", path),
            answers.share_a_commit,
        )  # fmt: skip
        row(
            "log of a folder", samples.folders,
            lambda path: {"paths": [path] if path else []},
            lambda path: ("--", path) if path else (),
        )  # fmt: skip
        row(
            "log by message", samples.rare_words[:4],
            lambda word: {"message": word}, lambda word: [f"--grep={word}"],
        )  # fmt: skip
        row(
            "log by author", samples.authors,
            lambda email: {"author": email}, lambda email: ("-F", f"--author={email}"),
        )  # fmt: skip
        self._row(
            "log of 1,000 commits", samples.old_commits[:5],
            lambda oid: _page(commits.list("app", oid, page_size=1000), 1000),
            lambda oid: ("log", "--format=raw", "-1000", oid),
            answers.same_commits,
        )  # fmt: skip
        self._row(
            "log in topological order", samples.old_commits[5:10],
            lambda oid: _page(commits.list("app", oid, order="topological", page_size=_PAGE)),
            lambda oid: ("log", "--format=raw", f"-{_PAGE}", "--topo-order", oid),
            answers.same_commits,
        )  # fmt: skip
        self._row(
            "last commit of a file", samples.files,
            lambda path: filter(None, [commits.last_for_path("app", path, "main~1")]),
            lambda path: ("log", "-1", "main~1", "--", path),
            answers.same_commits,
        )  # fmt: skip

    def counts_and_refs(self):
        samples, commits, refs = self._samples, self._client.commits, self._client.refs

        def ahead_and_behind(oid):
            counts = commits.count_diverging("app", "main", oid)
            return counts.left, counts.right

        self._row(
            "count of commits", samples.old_commits[:7],
            lambda oid: [commits.count("app", oid)],
            lambda oid: ("rev-list", "--count", "--use-bitmap-index", oid),
            answers.same_numbers,
        )  # fmt: skip
        self._row(
            "count of a file's commits", samples.busy_files,
            lambda path: [commits.count("app", "main", paths=[path])],
            lambda path: ("rev-list", "--count", "main", "--", path),
            answers.same_numbers,
        )  # fmt: skip
        self._row(
            "ahead and behind", samples.old_commits[1:],
            ahead_and_behind,
            lambda oid: ("rev-list", "--count", "--left-right", f"main...{oid}"),
            answers.same_numbers,
        )  # fmt: skip
        self._row(
            "tags that contain a commit", samples.commits[:9],
            lambda oid: list(refs.containing("app", oid, "refs/tags/")),
            lambda oid: ("tag", "--contains", oid),
            answers.same_tags,
        )  # fmt: skip
        self._row(
            "refs by date", range(3),
            lambda _: _page(refs.list("app", "refs/", order="date", page_size=_PAGE)),
            lambda _: ("for-each-ref", "--sort=creatordate", f"--count={_PAGE}"),
            answers.as_many_lines,
        )  # fmt: skip

    def files(self):
        samples, commits = self._samples, self._client.commits

        def last_modified(git, folder):
            paths = ("--max-depth=1", "main", "--", folder) if folder else ("main",)
            return git("last-modified", *paths)

        for kind, paths in (("busy", samples.busy_files), ("any", samples.files)):
            self._row(
                f"blame, {kind} files", paths,
                lambda path: list(commits.blame("app", path, "main")),
                lambda path: ("blame", "--porcelain", "main", "--", path),
                answers.same_blame,
            )  # fmt: skip
        self._compare(
            "folder with last commits", samples.folders,
            lambda folder: list(commits.tree("app", "main", folder, with_last_commit=True)),
            last_modified,
            answers.same_last_commits,
            old_git=_LogForEachEntry(self._site.old_git),
        )  # fmt: skip
        self._row(
            "all files of a commit", samples.old_commits[:5],
            lambda oid: list(commits.tree("app", oid, recursive=True)),
            lambda oid: ("ls-tree", "-r", oid),
            answers.same_objects,
        )  # fmt: skip
        self._row(
            "all blobs with sizes", samples.old_commits[5:10],
            lambda oid: list(self._client.blobs.list("app", oid)),
            lambda oid: ("ls-tree", "-rl", oid),
            answers.same_objects,
        )  # fmt: skip

    def diffs(self):
        samples, diffs = self._samples, self._client.diffs

        def compare(ends):
            commits = list(self._client.commits.list("app", ends[1], exclusions=ends[:1]))
            return commits, list(diffs.patches("app", *ends, from_merge_base=True))

        def compare_with_git(git, ends):
            return git("log", "--format=raw", "..".join(ends)), git("diff", "...".join(ends))

        def same_comparison(ours, theirs):
            (commits, patches), (log, diff) = ours, theirs
            return answers.same_commits(commits, log) and answers.same_patches(patches, diff)

        commits = [(f"{oid}^", oid) for oid in samples.commits]
        for what, ranges in (("commit", commits), ("release", samples.releases)):
            self._row(
                f"diff of a {what}", ranges,
                lambda ends: list(diffs.patches("app", *ends)),
                lambda ends: ("diff", *ends),
                answers.same_patches,
            )  # fmt: skip

        # Each row moves the ends, so that it finds no answer of the row before.
        self._row(
            "diffstat of a release", [(f"{base}^", head) for base, head in samples.releases[:3]],
            lambda ends: diffs.stats("app", *ends),
            lambda ends: ("diff", "--shortstat", *ends),
            answers.same_stats,
        )  # fmt: skip
        self._row(
            "changed paths of a release",
            [(f"{base}^^", f"{head}^") for base, head in samples.releases[:3]],
            lambda ends: list(diffs.changes("app", *ends)),
            lambda ends: ("diff", "--raw", *ends),
            answers.same_paths,
        )  # fmt: skip
        self._compare(
            "compare 10 commits", samples.ten_commits, compare, compare_with_git, same_comparison
        )

    def searches_and_archives(self):
        words, repositories = self._samples.rare_words, self._client.repositories
        unread = itertools.cycle(self._samples.old_commits)

        def search(what, patterns, flag, **options):
            self._row(
                f"search for {what}", [(pattern, next(unread)) for pattern in patterns],
                lambda query: self._client.commits.search("app", *query, **options),
                lambda query: ("-c", "grep.threads=1", "grep", "-In", flag, *query),
                answers.same_matches,
            )  # fmt: skip

        def archive(kind):
            self._row(
                f"archive, {kind}", [next(unread) for _ in range(3)],
                lambda oid: b"".join(repositories.archive("app", oid, kind=kind)),
                lambda oid: ("archive", f"--format={kind}", oid),
                answers.same_archive,
            )  # fmt: skip

        search("text", words[4:8], "-F")
        search("text in any case", words[8:12], "-Fi", ignore_case=True)
        expressions = [rf"{word}\w*[(;]" for word in words[12:]]
        search("a regular expression", expressions, "-P", regular_expression=True)
        for kind in ("tar", "tar.gz", "zip"):
            archive(kind)
        self._row(
            "bundle", ["--all"],
            lambda _: b"".join(repositories.bundle("app")),
            lambda refs: ("bundle", "create", "-q", "-", refs),
            answers.same_bundle,
        )  # fmt: skip
        if len(self._samples.line) < _FSCK_COMMITS_MAX:
            self._row(
                "fsck", ["app"],
                repositories.fsck,
                lambda _: ("fsck", "--no-dangling"),
                lambda report, _: report.objects == int(self._site.git.line(*_COUNT_OBJECTS)),
            )  # fmt: skip


class _LogForEachEntry:
    """The side of a git that lacks `last-modified`, and so runs `log -1` for each entry. Large
    folders would take minutes, so it measures a sample of the entries, and scales their cost."""

    needs_warm_up = False

    def __init__(self, git):
        self.name, self._git = git.name, git

    def measure(self, folders):
        side = Side(self.name, lambda path: self._git("log", "-1", "main", "--", path))
        total_ms = 0
        for folder in folders:
            entries = self._git.lines("ls-tree", "--name-only", "main", f"./{folder}/")
            sample = entries[:: max(1, len(entries) // _ENTRIES_SAMPLED)]
            total_ms += side.measure(sample).ms * len(entries)
        return Cost(total_ms / len(folders), [])
