"""A blob is a pointer here exactly if git-lfs takes it for one."""

import subprocess

from support.git_lfs import NEW, with_git_lfs

from quorepo.storage.lfs_pointer import Pointer, parse_pointer

VERSION = "version https://git-lfs.github.com/spec/v1\n"
HEX = "ab" * 32
OID = f"oid sha256:{HEX}\n"
PLAIN = f"{VERSION}{OID}size 12\n"


def extension(key: str) -> str:
    return f"{key} sha256:{'cd' * 32}\n"


POINTERS = [
    PLAIN,
    PLAIN.rstrip(),
    PLAIN.replace("\n", "\r\n"),
    PLAIN.replace("\n", "\n\n"),
    PLAIN.replace("size 12", "size +012"),
    PLAIN.ljust(1023),
    f" \u3000{PLAIN}\xa0",
    f"version http://git-media.io/v/2\n{OID}size 12",
    PLAIN.replace("git-lfs", "hawser"),
    f"{extension('ext-1-b.c')}{VERSION}{extension('ext-0-a')}{OID}size 12\n",
]
OTHERS = [
    f"{PLAIN}more 1\n",
    f"{PLAIN}{extension('ext-0-a')}",
    f"\x1c{PLAIN}",
    f"\ufeff{PLAIN}",
    f"{VERSION}{OID}",
    f"{VERSION}size 12\n{OID}",
    f"{VERSION}{OID} \nsize 12\n",
    f"{VERSION}{extension('ext-0-a')}{extension('ext-0-b')}{OID}size 12\n",
    f"{VERSION}{extension('ext-10-a')}{OID}size 12\n",
    f"{VERSION}ext-0-a md5:12\n{OID}size 12\n",
    PLAIN.replace("v1", "v2"),
    PLAIN.replace(HEX, HEX.upper()),
    PLAIN.replace(HEX, HEX[1:]),
    *(PLAIN.replace("size 12", f"size {size}") for size in ("-1", "1_2", " 12", "１２", 1 << 63)),
]


def test_pointers_are_read_and_other_blobs_are_not():
    assert {parse_pointer(text.encode()) for text in POINTERS} == {Pointer(bytes.fromhex(HEX), 12)}
    assert [text for text in (*OTHERS, "", PLAIN.ljust(1024)) if parse_pointer(text.encode())] == []


def test_pointer_detection_matches_git_lfs(tmp_path):
    def is_pointer(text: str) -> bool:
        command = ["git", "lfs", "pointer", "--check", "--stdin"]
        options = {"cwd": tmp_path, "env": with_git_lfs(NEW), "capture_output": True}
        return subprocess.run(command, input=text.encode(), check=False, **options).returncode == 0

    assert [text for text in (*POINTERS, *OTHERS) if is_pointer(text)] == POINTERS
