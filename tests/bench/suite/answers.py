"""Compares answers of the API with git's output. Each function takes ours, and then git's.

These checks catch an answer that is empty, truncated or about something else, which would make a
row look cheap. They leave out what may differ, such as which renames a large diff finds.
"""

import io
import re
import tarfile
import zipfile

from bench.suite.packs import count_objects


def _commits_in(log):
    return [oid.decode() for oid in re.findall(rb"^commit ([0-9a-f]{40})", log, re.MULTILINE)]


def same_commits(commits, log):
    return [commit.oid for commit in commits] == _commits_in(log)


def share_a_commit(commits, log):
    """A log that follows renames treats merges and copies differently from git's."""
    return not {commit.oid for commit in commits}.isdisjoint(_commits_in(log))


def same_blame(hunks, porcelain):
    theirs = re.findall(rb"^([0-9a-f]{40}) \d+ \d+", porcelain, re.MULTILINE)
    return [hunk.commit.oid.encode() for hunk in hunks for _ in range(hunk.line_count)] == theirs


def same_numbers(numbers, output):
    return list(numbers) == [int(word) for word in output.split()]


def same_objects(entries, ls_tree):
    """Submodules count on neither side, because a list of blobs has none."""
    listed = [line.split() for line in ls_tree.splitlines()]
    theirs = sorted(oid.decode() for _, kind, oid, *_ in listed if kind == b"blob")
    return sorted(entry.oid for entry in entries if entry.mode != 0o160000) == theirs


def same_last_commits(entries, last_modified):
    theirs = dict(line.split(b"\t")[::-1] for line in last_modified.splitlines())
    files = [entry for entry in entries if entry.type == "blob"]
    return bool(entries) and all(theirs[one.path].decode() == one.last_commit.oid for one in files)


def _growth(patch):
    """Returns the added lines less the deleted ones. The two lines of a file's header cancel."""
    return patch.count(b"\n+") - patch.count(b"\n-")


def same_patches(patches, diff):
    if any(one.patch_left_out or one.change.left_out for one in patches):
        return bool(diff)  # a file is beyond api.diff_file_bytes_max, so the lines cannot add up

    ours = b"".join(one.patch for one in patches)
    return bool(ours) == bool(diff) and _growth(ours) == _growth(diff)


def same_stats(stats, shortstat):
    """The lines of very large files are not counted, and renames change the number of files."""
    counts = {sign: int(n) for n, sign in re.findall(rb"(\d+) \w+\(([+-])\)", shortstat)}
    growth = counts.get(b"+", 0) - counts.get(b"-", 0)
    return stats.additions - stats.deletions == growth or stats.files == int(shortstat.split()[0])


def same_paths(changes, raw_diff):
    ours = {path for change in changes for path in (change.old_path, change.new_path) if path}
    return ours == {path for line in raw_diff.splitlines() for path in line.split(b"\t")[1:]}


def same_tags(refs, tags):
    return [ref.name.removeprefix(b"refs/tags/") for ref in refs] == tags.splitlines()


def as_many_lines(items, output):
    return len(items) == len(output.splitlines())


def same_matches(result, grep):
    theirs = {
        (path, int(n)) for path, n in re.findall(rb"^\w{40}:(.*?):(\d+):", grep, re.MULTILINE)
    }
    ours = {(match.path, match.line_number) for match in result.matches}
    return bool(ours) and ours <= theirs if result.truncated_by else ours == theirs


def same_archive(*archives):
    def names(archive):
        if archive.startswith(b"PK\x03\x04"):
            return zipfile.ZipFile(io.BytesIO(archive)).namelist()
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            return tar.getnames()

    ours, theirs = map(names, archives)
    return ours == theirs


def same_bundle(*bundles):
    ours, theirs = (count_objects(bundle.partition(b"\n\n")[2]) for bundle in bundles)
    return ours == theirs
