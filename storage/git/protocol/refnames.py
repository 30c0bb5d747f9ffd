"""Validates ref names: it accepts exactly those of `git check-ref-format`, below `refs/`.

Knows nothing of repositories: the state machine finds conflicts of `a` with `a/b`.
Source: git's refs.c, check_refname_component() and check_refname_format().
"""

import re

# Control characters, DEL and the characters with a meaning in revisions, refspecs and patterns.
_FORBIDDEN = re.compile(rb"[\x00-\x20\x7f~^:?*\[\\]")
_FILE_NAME_BYTES_MAX = 255
# A clone stores a ref as a file, which it locks first.
_PART_BYTES_MAX = _FILE_NAME_BYTES_MAX - len(".lock")


def check_ref_name(name: bytes) -> str | None:
    """Returns why `name` is not a valid ref name, in lowercase words, or None if it is valid.

    As git's receive-pack does, the part after `refs/` is checked and must itself have two levels:
    `refs/heads/main` is fine, `refs/main` is not.
    """
    if not name.startswith(b"refs/"):
        return "ref name does not start with 'refs/'"
    if name.count(b"/") < 2:
        return "ref name has less than two levels below 'refs/'"
    if (found := _FORBIDDEN.search(name)) is not None:
        return f"ref name has forbidden character {found.group().decode('latin-1')!r}"
    if b".." in name:
        return "ref name has '..'"
    if b"@{" in name:
        return "ref name has '@{'"
    if name.endswith(b"."):
        return "ref name ends with '.'"
    for component in name[5:].split(b"/"):
        if not component:
            return "ref name has an empty component"
        if component.startswith(b"."):
            return "ref name has a component that starts with '.'"
        if component.endswith(b".lock"):
            return "ref name has a component that ends with '.lock'"
    return None


def check_clonable_name(name: bytes) -> str | None:
    """Returns why a ref with this valid name would break the clones that fetch it, or None.

    Only for new refs, and only in the edge: apply accepts these names, and repositories have them.
    """
    if name in (b"refs/heads/HEAD", b"refs/tags/HEAD"):
        return "git allows no branch or tag named 'HEAD', which stands for the default branch"
    if name.startswith(b"refs/heads/HEAD/"):
        return "git allows no branch below 'HEAD/' in a clone, which has origin/HEAD"

    if len(name) > _PART_BYTES_MAX:
        parts = (name + b".lock").split(b"/")
        if max(map(len, parts)) > _FILE_NAME_BYTES_MAX:
            return (
                f"git allows no ref name with over {_PART_BYTES_MAX} bytes after its last slash, "
                f"or over {_FILE_NAME_BYTES_MAX} between two slashes"
            )
    return None


def check_new_name(name: bytes) -> str | None:
    """Returns why the API refuses to create a ref with this otherwise valid name, or None.

    Beyond `check_clonable_name`, it refuses some branches and tags that a push may bring.

    Source: git's refs.c, check_branch_ref() and check_tag_ref().
    """
    for kind, prefix in (("branch", b"refs/heads/"), ("tag", b"refs/tags/")):
        if name.startswith(prefix + b"-"):
            return f"git allows no {kind} name that starts with '-'"
        if name.startswith(prefix) and max(map(len, name.split(b"/"))) > _PART_BYTES_MAX:
            return (
                f"git allows no {kind} name with over {_PART_BYTES_MAX} bytes between two slashes"
            )
    return check_clonable_name(name)
