"""Computes the new contents of files from the edits in an agent's MCP tool call."""

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Literal

from mcp.server.mcpserver.exceptions import ToolError
from pydantic import AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field


class Change(BaseModel):
    """Edits a file (old_text, new_text), writes it (text) or deletes it. Paths may repeat."""

    model_config = ConfigDict(extra="forbid")

    path: str
    old_text: str | None = Field(
        default=None,
        description="Must occur exactly once in the file.",
        validation_alias=AliasChoices("old_text", "old_string", "old_str", "oldText"),
    )
    new_text: str | None = Field(
        default=None,
        description="Replaces old_text.",
        validation_alias=AliasChoices("new_text", "new_string", "new_str", "newText"),
    )
    text: str | None = Field(
        default=None,
        description="Replaces the whole file, or creates it.",
        validation_alias=AliasChoices("text", "content"),
    )
    delete: bool | None = Field(default=None, description="Deletes the file or folder.")


class Choice(Change):
    """A conflict's resolution: old_text with new_text, or text, or delete, or side."""

    side: Literal["", "ours", "theirs"] | None = Field(
        default=None,
        description="Takes the whole file of the branch (ours) or of the source (theirs), and "
        "drops all changes of the other side to it.",
    )


def _fields(texts: Mapping[str, str | None]) -> set[str]:
    """Returns the fields that a map sets if it is valid as a single Change; otherwise none."""
    try:
        return Change.model_validate(texts).model_fields_set
    except ValueError:
        return set()


def _listed(value: object) -> object:
    """Accepts also a map from each path to its text, or to None for a deletion."""
    if not isinstance(value, dict):
        return value
    if not all(isinstance(text, str | None) for text in value.values()):
        raise ValueError("this is not a map from paths to texts; send a list of changes")
    if (fields := _fields(value)) - {"path", "text"} or len(fields) > 1:
        raise ValueError("a map's keys are file names; send a list even for one change: [{...}]")
    return [{"path": path, "text": text, "delete": text is None} for path, text in value.items()]


def _listed_choices(value: object) -> object:
    """Like `_listed`, but rejects a file text such as "ours", which was probably meant as a
    side.
    """
    for text in value.values() if isinstance(value, dict) else ():
        if str(text).lower().lstrip("-") in ("ours", "theirs", "delete"):
            raise ValueError(
                f"{text!r} would become the file's text; send a list, in which each entry has "
                'path and one of side ("ours" or "theirs"), delete (true) and text'
            )
    return _listed(value)


Changes = Annotated[list[Change], BeforeValidator(_listed)]
Choices = Annotated[list[Choice], BeforeValidator(_listed_choices)]


def new_contents(
    changes: Sequence[Change], read: Callable[[str], bytes]
) -> dict[str, bytes | None]:
    """Applies an agent's file edits, and returns each path's new content; None for a deletion.

    Raises ToolError.
    """
    contents: dict[str, bytes | None] = {}
    for change in changes:
        path, old, new = change.path.removeprefix("./"), change.old_text, change.new_text
        # Some models fill each field that they do not use with an empty value.
        is_one_kind = sum(map(bool, (old or new, change.text, change.delete))) <= 1
        if path in contents and (not old or contents[path] is None):
            raise ToolError(f"two changes of {path!r} contradict each other")
        if is_one_kind and old and new is not None:
            before = contents.get(path)
            contents[path] = _replaced(path, read(path) if before is None else before, old, new)
        elif is_one_kind and change.delete:
            contents[path] = None
        elif not (old or new or change.delete) and change.text is not None:
            contents[path] = change.text.encode()
        else:
            raise ToolError(f"{path!r} needs one of: old_text with new_text, text, or delete")
    return contents


def _replaced(path: str, content: bytes, old_text: str, new_text: str) -> bytes:
    old, new = old_text.encode(), new_text.encode()
    if not new.isascii() and old.isascii() and not _is_utf8(content):
        raise ToolError(
            f"{path!r} is not UTF-8, so new_text would mix two encodings; use only ASCII, such as "
            "the escapes of the file's format, or convert the file in a clone"
        )
    if b"\r" not in old + new and content.count(b"\r\n") == content.count(b"\n") > 0:
        old, new = old.replace(b"\n", b"\r\n"), new.replace(b"\n", b"\r\n")
    at = content.find(old)
    if at < 0:
        raise ToolError(
            f"{path!r} does not have the old_text that begins with {old_text[:80]!r}; "
            "read the lines again, and copy them with their whitespace"
        )
    if (again := content.find(old, at + 1)) >= 0:
        first, second = (content.count(b"\n", 0, place) + 1 for place in (at, again))
        where = "twice" if first == second else f"and at line {second}"
        raise ToolError(f"{path!r} has old_text at line {first} {where}; add the text around it")
    if b"\r" not in old + new and content[at : content.find(b"\n", at) + 1].endswith(b"\r\n"):
        new = new.replace(b"\n", b"\r\n")  # in a file with mixed line ends
    return content[:at] + new + content[at + len(old) :]


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True
