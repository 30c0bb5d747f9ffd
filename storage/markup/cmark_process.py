"""Runs cmark-gfm, GitHub's parser of Markdown, in a process of its own for each document.

No signal handler can interrupt its C code, it aborts when memory runs out, and its binding frees no
document. This file is also that process's program. It imports nothing of ours, to start quickly.
"""

import resource
import signal
import subprocess
import sys

_MEMORY_BYTES_MAX = 256 * 1024 * 1024
_EXIT_TOO_LARGE = 3
_EXIT_NO_PARSER = 4


def unsafe_html(text: str, cpu_s: float, length_max: int) -> str | None:
    """Converts Markdown to unsanitised HTML; returns None if the parser is missing, crashes or
    exceeds a limit.
    """
    command = [sys.executable, "-P", __file__, str(cpu_s), str(length_max)]
    ended = subprocess.run(command, input=text.encode(), capture_output=True, check=False)
    if ended.returncode < 0 or ended.returncode in (_EXIT_TOO_LARGE, _EXIT_NO_PARSER):
        return None
    if ended.returncode:
        cause = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise RuntimeError(f"the Markdown parser failed: {cause}")
    return ended.stdout.decode()


def _main(cpu_s: float, length_max: int) -> int:
    try:
        from cmarkgfm.cmark import Options, github_flavored_markdown_to_html
    except ImportError:  # optional where it has no wheel; `quorepo doctor` reports that
        return _EXIT_NO_PARSER

    inherited, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if inherited == resource.RLIM_INFINITY or inherited > _MEMORY_BYTES_MAX:
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, hard))
    # Without a handler the signal kills, so this process also ends if its worker is gone.
    signal.setitimer(signal.ITIMER_PROF, cpu_s)
    options = Options.CMARK_OPT_UNSAFE | Options.CMARK_OPT_FOOTNOTES
    try:
        rendered = github_flavored_markdown_to_html(sys.stdin.buffer.read().decode(), options)
        if len(rendered) > length_max:
            return _EXIT_TOO_LARGE
        sys.stdout.buffer.write(rendered.encode())
    except MemoryError:
        return _EXIT_TOO_LARGE
    return 0


if __name__ == "__main__":
    sys.exit(_main(float(sys.argv[1]), int(sys.argv[2])))
