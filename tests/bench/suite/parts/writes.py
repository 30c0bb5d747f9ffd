"""Writes of the API, beside git's plumbing. Each side writes into its own fork of the history."""

import itertools

from bench.suite.costs import Side
from bench.suite.rows import API
from quorepo.types import FileAction, Signature

_FORK = "fork"
_OLD_BRANCHES = 5
_REBASED = 20


def run(site, recorder):
    _forks(site, recorder)

    site.node.client.repositories.fork("app", _FORK)
    writes = _Writes(site, recorder)
    writes.merges()
    writes.merge_checks()
    writes.patches()
    writes.rebases()
    writes.commits()
    site.node.drop(_FORK)


def _forks(site, recorder):
    repositories, names = site.node.client.repositories, [f"fork{n}" for n in range(6)]

    def side(git):
        return Side(git.name, lambda name: git.shared_clone(f"{git.name} {name}"))

    def has_same_refs(fork, clone):
        return clone("ls-remote", site.node.url(fork.path)) == clone("ls-remote", ".")

    ours = site.node.side(lambda name: repositories.fork("app", name))
    if recorder.compare(
        f"{API}fork", names, ours, side(site.git), has_same_refs, side(site.old_git)
    ):
        for name in names:
            site.node.drop(name)


class _Writes:
    def __init__(self, site, recorder):
        self._site, self._recorder, self._samples = site, recorder, site.samples
        self._operations = site.node.client.operations
        self._author, self._numbers = Signature("a", "a@example.com"), itertools.count()
        self._gits = site.git.shared_clone("new.git"), site.old_git.shared_clone("old.git")
        # Inputs are made in a third fork, because git does not write an object that it has.
        self._scratch = site.git.shared_clone("scratch.git")

    def _row(self, name, inputs, ours, theirs, agrees=None):
        """Without `agrees`, both sides return a commit, and their trees must be equal."""

        def side(git):
            return Side(git.name, lambda one: theirs(git, one))

        def have_same_tree(commit, revision):
            tree = self._site.node.client.commits.get(_FORK, commit).tree_oid
            return tree == self._gits[0].line("rev-parse", f"{revision}^{{tree}}")

        new, old = map(side, self._gits)
        ours = self._site.node.side(ours)
        self._recorder.compare(API + name, inputs, ours, new, agrees or have_same_tree, old)

    def _new_ref(self):
        return f"refs/trials/{next(self._numbers)}"

    def _commit(self, git, tree, *parents):
        options = [word for parent in parents for word in ("-p", parent)]
        commit = git.line("commit-tree", "-m", "trial", tree, *options)
        git("update-ref", self._new_ref(), commit)
        return commit

    def _share(self):
        """Gives all forks the commits that were made in the scratch repository."""
        for url in (self._site.node.url(_FORK), *(git.folder for git in self._gits)):
            self._scratch("push", "-q", url, "refs/trials/*:refs/inputs/*")

    def merges(self):
        """Repeats the history's newest merges that have no conflicts."""
        git = self._scratch

        def is_clean(sides):
            bases = git.lines("merge-base", *sides, statuses=(0, 1))
            return bases and bases[0] not in sides and len(_merge_tree(git, sides)) == 1

        def merge(sides):
            options = {"author": self._author, "to_ref": self._new_ref()}
            return self._operations.merge(_FORK, *sides, **options).commit_oid

        def merge_with_git(git, sides):
            return self._commit(git, _merge_tree(git, sides)[0], *sides)

        merges = git.lines("log", "--merges", "--max-parents=2", "--format=%P", "-80", "main")
        clean = itertools.islice(filter(is_clean, map(str.split, merges)), 13)
        self._row("merge", clean, merge, merge_with_git)

    def merge_checks(self):
        """Merges old branches into today's main, which means many renames and conflicts."""
        git, line = self._scratch, self._samples.line
        newest = "--sort=-committerdate", f"--count={_OLD_BRANCHES}", "--format=%(objectname)"
        branches = git.lines("for-each-ref", "--no-merged=main", *newest, "refs/heads")

        # A history with too few gets branches that each revert ten commits.
        step = min(300, len(line) // 8)
        for number in range(len(branches), _OLD_BRANCHES):
            base = line[(number + 1) * step]
            branches.append(self._commit(git, f"{base}~10^{{tree}}", base))
        self._share()

        self._row(
            "merge check of old branches", [("main", tip) for tip in branches],
            lambda sides: self._operations.merge_check(_FORK, *sides),
            _merge_tree,
            lambda check, lines: check.clean == (len(lines) == 1),
        )  # fmt: skip

    def patches(self):
        commits = self._samples.commits[:13]
        patches = {oid: self._scratch("diff", "--binary", f"{oid}^", oid) for oid in commits}

        def apply(oid):
            options = {"message": "trial", "author": self._author, "to_ref": self._new_ref()}
            return self._operations.apply_patch(
                _FORK, f"{oid}^", patches[oid], **options
            ).commit_oid

        def apply_with_git(git, oid):
            git("read-tree", f"{oid}^")
            git("apply", "--cached", stdin=patches[oid])
            return self._commit(git, git.line("write-tree"), f"{oid}^")

        self._row("apply a patch", filter(patches.get, commits), apply, apply_with_git)

    def rebases(self):
        """Rebases runs of commits onto a sibling of their base that adds a file."""
        name = f"rebase {_REBASED} commits"
        if not self._recorder.wants(API + name):
            return

        line = self._samples.line[:4000]
        plain = set(self._scratch.lines("rev-list", "--first-parent", "--no-merges", "main"))
        runs = [
            run
            for run in itertools.batched(line, _REBASED + 1, strict=False)
            if len(run) > _REBASED
        ]
        runs = [run for run in runs if plain.issuperset(run[:-1])][:5]
        onto = {run[0]: self._import(self._scratch, run[-1], {"trial.txt": b"x\n"}) for run in runs}
        onto = {tip: self._scratch.line("rev-parse", ref) for tip, ref in onto.items()}
        self._share()
        for git, tip in itertools.product(self._gits, onto):
            git("branch", f"rebased-{tip}", tip)

        # A git without `replay` needs work trees. No attribute may make their files look modified.
        work_trees = {}
        for git in self._gits:
            if not git.has_command("replay"):
                (git.folder / "info/attributes").write_text("* -text -filter\n")
                for tip in onto:
                    work_trees[git, tip] = git.at(git.folder / tip)
                    git("worktree", "add", "-q", "--detach", git.folder / tip, tip)

        def rebase(tip):
            options = {"committer": self._author, "to_ref": self._new_ref()}
            return self._operations.rebase(_FORK, tip, onto[tip], **options).oid

        def rebase_with_git(git, tip):
            if work_tree := work_trees.get((git, tip)):
                work_tree("rebase", "-q", onto[tip])
            else:
                git("replay", "--onto", onto[tip], f"{onto[tip]}^..rebased-{tip}")
            return f"rebased-{tip}"

        self._row(name, onto, rebase, rebase_with_git)

    def commits(self):
        samples = self._samples
        text = self._scratch("show", f"main:{samples.busy_files[0]}")[:4000]

        def new_files(count):
            paths = (f"{samples.folders[1]}/new/{n % 20}/{n}.txt".lstrip("/") for n in range(count))
            return {path: b"%d\n%s" % (next(self._numbers), text) for path in paths}

        def commit(files):
            actions = [FileAction("write", path, content) for path, content in files.items()]
            options = {"message": "x", "author": self._author, "to_ref": self._new_ref()}
            return self._operations.commit_files(
                _FORK, samples.line[0], actions, **options
            ).commit_oid

        def commit_with_git(git, files):
            return self._import(git, samples.line[0], files)

        self._row("commit 1 file", [new_files(1) for _ in range(11)], commit, commit_with_git)
        self._row("commit 500 files", [new_files(500) for _ in range(4)], commit, commit_with_git)

    def _import(self, git, parent, files):
        """Commits files with `git fast-import`, and returns the new ref."""
        ref = self._new_ref()
        head = f"commit {ref}\ncommitter a <a@example.com> 1 +0000\ndata 1\nx\nfrom {parent}\n"
        changes = b"".join(
            b"M 100644 inline %s\ndata %d\n%s\n" % (path.encode(), len(content), content)
            for path, content in files.items()
        )
        git(
            "-c",
            "fastimport.unpackLimit=0",
            "fast-import",
            "--quiet",
            stdin=head.encode() + changes,
        )
        return ref


def _merge_tree(git, sides):
    """Returns the merged tree's id, and more lines if there are conflicts."""
    return git.lines("merge-tree", "--write-tree", *sides, statuses=(0, 1))
