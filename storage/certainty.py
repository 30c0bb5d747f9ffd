"""Decides whether a failed request was certainly not applied. Client, edge and core all use it.

Each of them retries a request under one request id, and a refusal applies only to the attempt that
it answers (cluster/DESIGN.md, invariant 8). The client imports this module, so it must import
nothing else of the project.

It also owns the words for that conclusion. Nodes of every release send them in an error's text.
"""

NOTHING_CHANGED = "nothing was changed"


def with_conclusion(cause: str) -> str:
    """Appends the words "nothing was changed" to a plain-text message. An error takes
    `unchanged=True` instead.
    """
    return f"{cause}; {NOTHING_CHANGED}"


def without_conclusion(quoted: str) -> str:
    """Removes the words "nothing was changed" from an error message that another error quotes.

    Those words are about one step or attempt, and may be false for the request that quotes it.
    """
    return quoted.replace(f"; {NOTHING_CHANGED}", "")


class Certainty[Cause]:
    """Tracks whether any attempt of a retried request may have been applied.

    Once an attempt's outcome is unknown, that uncertainty never goes away.
    """

    def __init__(self) -> None:
        self._unknown_cause: Cause | None = None

    def note_unknown(self, cause: Cause) -> None:
        """Records an attempt that may have been applied, or may be applied later."""
        self._unknown_cause = cause

    def is_certain(self, *, knows_request: bool = False) -> bool:
        """Returns whether a failure proves that the request was not applied, by this attempt or by
        an earlier one.

        Args:
            knows_request: the failure was found after the request id was looked up, so it also
                speaks for the earlier attempts.
        """
        return self._unknown_cause is None or knows_request

    @property
    def unknown_cause(self) -> Cause:
        """The error of a retried request's last attempt whose outcome is unknown. Needs
        `is_certain` to be false.
        """
        assert self._unknown_cause is not None, "no attempt had an unknown outcome"
        return self._unknown_cause
