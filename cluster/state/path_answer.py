"""The JSON record of the requested path and the progress that a push, an import or a separate fork
stores with its result (`Transaction.answer`), for retries.

Apply keeps it with the result without reading it. The edge reads it to answer a retry, and a
restore to find unfinished imports.
"""

import dataclasses
import json

# Every answer of a staged repository contains these bytes, so a query can skip most other results.
STAGED_MARK = b'"filled": '


@dataclasses.dataclass(frozen=True, slots=True)
class PathAnswer:
    """What a push, import or fork stores with its result for retries: the requested path, and its
    progress.
    """

    path: str
    has_more: bool = False  # of a push: it has more refs than this transaction
    source: tuple[int, int] | None = None  # of a separate fork: its source's incarnation, counter
    is_staged: bool = False  # the repository is filled under a temporary path
    has_lfs: bool = False  # if staged: it needs LFS files before it gets its path
    is_filled: bool = False  # if staged: this transaction sets the last refs

    @property
    def is_fork(self) -> bool:
        """Whether the request creates a separate fork, which shares no packs with its source, as
        opposed to being a push or an import.
        """
        return self.source is not None

    def encode(self) -> bytes:
        """Serializes the request's path and progress as JSON, to be stored with its result.

        The order of the keys and the spacing must stay: this release and older ones search and
        compare the bytes.
        """
        fields: dict[str, object] = {"path": self.path}
        if self.has_more:
            fields["more"] = True
        if self.source is not None:
            fields["source"] = self.source
        if self.is_staged:
            fields["lfs"] = self.has_lfs
            fields["filled"] = self.is_filled
        return json.dumps(fields).encode("ascii")

    @classmethod
    def decode(cls, answer: bytes) -> PathAnswer | None:
        """Parses the path and progress that a push, import or fork stored with its result.

        Returns None if it is empty, or of another kind of request.
        """
        fields = json.loads(answer or b"{}")
        if "path" not in fields:
            return None

        source = fields.get("source")
        return cls(
            path=fields["path"],
            has_more=fields.get("more", False),
            source=None if source is None else (source[0], source[1]),
            is_staged="filled" in fields,
            has_lfs=fields.get("lfs", False),
            is_filled=fields.get("filled", False),
        )
