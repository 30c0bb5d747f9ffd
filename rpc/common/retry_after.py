"""Parses another server's Retry-After header (RFC 9110, section 10.2.3)."""

import email.utils
import time
from collections.abc import Mapping

_WAIT_S_MAX = 3600.0


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Returns the seconds of `Retry-After`, at most an hour; 0 if it is missing or invalid."""
    text = headers.get("Retry-After", "").strip()
    if text.isascii() and text.isdigit():
        return min(float(text), _WAIT_S_MAX)
    try:
        date = email.utils.parsedate_tz(text)
        left_s = email.utils.mktime_tz(date) - time.time() if date else 0.0
    except ValueError, OverflowError:
        return 0.0
    return min(max(left_s, 0.0), _WAIT_S_MAX)
