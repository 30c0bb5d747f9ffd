"""Finds the shell blocks of the manual, and pastes them into an interactive shell."""

import re
import subprocess
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]
_SHELLS = {"bash": ["--norc", "--noediting"], "zsh": ["-f", "+o", "promptsp"]}
_PART = re.compile(
    r"^#+ (?P<heading>.*)"
    r"|^ *```(?P<language>\w*)\n(?P<fenced>(?s:.*?))^ *```"
    r"|(?<=\n\n)(?P<indented>(?: {4}(?! *```).*\n)+)",
    re.MULTILINE,
)
_PROMPTED = re.compile(r"^(\w*[#$]) ((?:.*(?:\\|&&|\|)\n)*.*\n)", re.MULTILINE)


def shell_blocks(page):
    """Yields (heading, commands) for each block of a page, without prompts and output.

    A block with the prompts of several machines yields the commands of each machine.
    """
    heading = ""
    for part in _PART.finditer((ROOT / page).read_text(encoding="utf-8")):
        text = textwrap.dedent(part["fenced"] or part["indented"] or "")
        if part["heading"]:
            heading = part["heading"]
        elif text.startswith("Usage: "):
            yield heading, "".join(re.findall(r"Examples?:\n((?: {4}.*\n)+)", text))
        elif part["language"] == "console" or text.startswith("$ "):
            steps = _PROMPTED.findall(text)
            for machine in dict(steps):
                yield heading, "".join(command for prompt, command in steps if prompt == machine)
        elif part["language"] in (None, "", "sh", "bash", "shell", "zsh", "text"):
            yield heading, text


def block_with(page, words):
    """Returns the only block of a page that contains `words`."""
    [block] = [text for _, text in shell_blocks(page) if words in text]
    return block


def paste(block, folder, environment, shell="bash"):
    """Runs a block as a terminal does, and checks that the shell survives with its options.

    Unlike a script, an interactive shell continues after every error, even after `${UNSET:?}`.
    The result has the exit code of the block's last command.
    """
    done = subprocess.run(
        [shell, *_SHELLS[shell], "-i"],
        input=f'{block}\ncode=$?; echo "shell options: $-"; exit $code\n',
        cwd=folder,
        env={**environment, "HOME": str(folder), "HISTFILE": "", "PS1": "", "PS2": ""},
        capture_output=True,
        text=True,
        errors="replace",
        start_new_session=True,  # an interactive shell would take over pytest's terminal
        check=False,
    )
    done.stdout, survived, rest = done.stdout.rpartition("shell options: ")
    assert survived, f"the block closes the terminal: {done.stderr}"
    options = rest.splitlines()[0]  # a background job may print more
    assert not set(options) & set("euC"), "the block changes the options of the user's shell"
    return done
