"""A small random history like those on a forge, in which many commits share trees and files."""

from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE, TYPE_NAMES
from support.repositories.packing import PackWriter, commit, git_bytes, object_id, tag, tree

MAIN = "heads/main"
_FOLDERS = (b"", b"", b"d/", b"d/e/", b"d/e/g/", b"h/")
_FILE, _GITLINK = "100644", "160000"


class ForgeHistory:
    """Branches, pull requests (open, merged or squashed), reverts, renames, gitlinks and tags.

    `updates` lists each (ref, new value) in order. The bare repository `path` has all objects, and
    no refs.
    """

    def __init__(self, path, chance, object_format, steps):
        self.path = path
        self.object_format = object_format
        self.objects = {}  # id: (type, content)
        self.parents = {}  # of commits
        self.targets = {}  # of tags
        self.refs = {}
        self.updates = []
        self._chance = chance
        self._files = {}  # of commits; path: (mode, id)
        files = {folder + b"f0": self._new_file(30) for folder in _FOLDERS}
        self._commit(MAIN, files | {b"large": self._new_file(chance.choice([100, 1200]))}, [])
        actions = [self._advance] * 3 + [self._pull_request] * 2 + [self._branch, self._tag]
        for number in range(steps):
            chance.choice(actions)(number)
        for kind in (COMMIT, TREE, BLOB, TAG):
            self._tag(steps + kind, kind)
        writer = PackWriter(object_format)
        for kind, content in self.objects.values():
            writer.whole(kind, content)
        self.init(path)
        git_bytes("index-pack", "--strict", "--stdin", cwd=path, stdin=writer.finish())

    def init(self, path):
        """Creates an empty bare repository with this history's hash function."""
        hashed = f"--object-format={self.object_format.value}"
        git_bytes("init", "--quiet", "--bare", "--template=", hashed, str(path), cwd=path.parent)

    def of_type(self, *kinds):
        return [oid for oid, (kind, _) in self.objects.items() if kind in kinds]

    def peeling(self, oid):
        """Returns the tags that lead from `oid` to another type of object, and then that object."""
        return [oid, *self.peeling(self.targets[oid])] if oid in self.targets else [oid]

    def _advance(self, _number):
        self._work(MAIN, self.refs[MAIN])

    def _branch(self, number):
        """Creates or force-pushes a branch, now and then with a root commit of its own."""
        name = f"heads/b{number % 3}"
        start = self._chance.choice(list(self.parents))
        if self._chance.random() < 0.2:
            start = self._commit(name, self._changed(self._files[start]), [])
        self._work(name, start)

    def _pull_request(self, number):
        main = self.refs[MAIN]
        start = self._chance.choice([main, *self.parents[main]])
        head = self._work(f"pull/{number}/head", start)
        changes = sorted(self._files[head].items() - self._files[start].items())
        octopus = [main, head, self._chance.choice(list(self.parents))]
        if parents := self._chance.choice([[], [], [main], [main], [main], [main, head], octopus]):
            self._commit(MAIN, self._files[main] | dict(changes), list(dict.fromkeys(parents)))

    def _tag(self, number, kind=None):
        kind = kind or self._chance.choice([COMMIT, COMMIT, TREE, BLOB])
        target = self._chance.choice(self.of_type(kind))
        if kind in (TREE, BLOB) and self._chance.random() < 0.4:  # one that no commit has
            file = self._new_file(10)
            target = file[1] if kind == BLOB else self._tree({b"only/here": file})
        oid = self._add(TAG, tag(target, TYPE_NAMES[kind], b"v%d" % number))
        self.targets[oid] = target
        self._update(f"tags/v{number}", oid)

    def _work(self, ref, head):
        for _ in range(self._chance.randint(1, 3)):
            head = self._commit(ref, self._changed(self._files[head]), [head])
        return head

    def _changed(self, files):
        chance = self._chance
        files = dict(files)
        for _ in range(chance.randint(1, 3)):
            path = chance.choice(list(files))
            other = chance.choice(_FOLDERS) + b"f%d" % chance.randrange(3)
            old = chance.choice(list(self.parents)[-12:])
            match chance.randrange(18):
                case 0:  # reverts everything
                    return self._files[old]
                case 1 | 2:  # reverts or cherry-picks one file
                    files[path] = self._files[old].get(path, files[path])
                case 3:
                    files[other] = files.pop(path)
                case 4:  # the same tree at another depth
                    files |= {name[2:]: files[name] for name in files if name.startswith(b"d/e/")}
                case 5:  # a gitlink does not make its commit reachable
                    absent = chance.randbytes(len(old))
                    files[other] = (_GITLINK, chance.choice([old, old, absent]))
                case 6:
                    files[other] = self._new_file(chance.choice([0, 3, 20, 60]))
                case 7 if len(files) > 3:
                    del files[path]
                case _ if files[path][0] == _FILE:
                    lines = self.objects[files[path][1]][1].splitlines(keepends=True)
                    place = chance.randint(0, len(lines))
                    lines[place : place + chance.randrange(3)] = [self._line()]
                    files[path] = (_FILE, self._add(BLOB, b"".join(lines)))
        return files

    def _line(self):
        """Returns a line of 40 bytes, so that some files are exactly as large as a limit."""
        return b"%039x\n" % self._chance.getrandbits(156)

    def _new_file(self, lines):
        return _FILE, self._add(BLOB, b"".join(self._line() for _ in range(lines)))

    def _tree(self, files):
        entries, folders = {}, {}
        for path, (mode, oid) in files.items():
            name, _, rest = path.partition(b"/")
            if rest:
                folders.setdefault(name, {})[rest] = (mode, oid)
            else:
                entries[name] = (mode, name, oid)
        for name, inside in folders.items():
            entries[name + b"/"] = ("40000", name, self._tree(inside))
        return self._add(TREE, tree(*(entries[key] for key in sorted(entries))))

    def _commit(self, ref, files, parents):
        number = len(self.parents)
        clock_error_s = self._chance.choice([0] * 8 + [-5000, 5000])
        who = b"C <c@example.com> %d +0000" % (1_700_000_000 + 100 * number + clock_error_s)
        message = b"Change %d\n\nThis text lets git store commits as deltas.\n" % number
        oid = self._add(COMMIT, commit(self._tree(files), parents, who, who, message))
        self.parents[oid] = parents
        self._files[oid] = files
        self._update(ref, oid)
        return oid

    def _update(self, ref, oid):
        self.refs[ref] = oid
        self.updates.append((ref, oid))

    def _add(self, kind, content):
        oid = object_id(kind, content, self.object_format)
        self.objects[oid] = (kind, content)
        return oid
