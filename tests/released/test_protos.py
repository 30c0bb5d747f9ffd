"""What was generated from a release's protos, and what its nodes say, is still understood."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from released.program import ROOT, Program, only_the_last_release

BUF = Path(sys.executable).parent / "buf"
# Fields that the release had deprecated, and its manual omits. Empty this when a version begins.
DELETED = [
    ("blob", "Header", "lfs", 4),
    ("repository", "Header", "lfs", 4),
    ("rule", "SetRuleRequest", "rule_with_quota", 60),
    ("rule", "SetRuleRequest", "rule_with_ban", 70),
]


def breaks(protos: Path, released: Program) -> str:
    """What `buf breaking` says against the release; empty: nothing breaks."""
    process = subprocess.run(
        [BUF, "breaking", "--against", released.tree, "--against-config", ROOT / "buf.yaml"],
        cwd=protos, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert process.returncode in (0, 100), process.stderr
    return process.stdout


@only_the_last_release
def test_protos_have_no_unlisted_breaking_change_since_the_last_release(released: Program) -> None:
    complaints = breaks(ROOT, released).splitlines()
    assert [re.sub(r":\d+:\d+:", ": ", one) for one in complaints] == [
        f'protos/quorepo/v1/{file}.proto: Previously present field "{number}" with name "{name}" '
        f'on message "{message}" was deleted.'
        for file, message, name, number in DELETED
    ]


@only_the_last_release
def test_breaking_proto_change_is_detected(released: Program, tmp_path: Path) -> None:
    """Made in the release's own protos: whatever stands in the present ones."""
    shutil.copytree(released.tree / "protos", tmp_path / "protos")
    shutil.copy(ROOT / "buf.yaml", tmp_path)
    for file, old, new in (
        ("v1/ref.proto", "bytes name = 1", "bytes name = 91"),
        ("v1/repository.proto", "bytes head = ", "bytes main = "),
        ("internal/v1/log.proto", " = 1;", " = 91;"),
        ("internal/v1/peer.proto", "  rpc FetchPack(", "  rpc GetPack("),
    ):
        broken = tmp_path / "protos/quorepo" / file
        text = broken.read_text()
        assert old in text
        broken.write_text(text.replace(old, new, 1))
    complaints = breaks(tmp_path, released)
    for words in (
        r'v1/ref.proto:.* field "1" with name "name" .* was deleted',
        r'v1/repository.proto:.* changed name from "head" to "main"',
        r'internal/v1/log.proto:.* field "1" .* was deleted',
        r'internal/v1/peer.proto:.* RPC "FetchPack" .* was deleted',
    ):
        assert re.search(words, complaints), complaints
