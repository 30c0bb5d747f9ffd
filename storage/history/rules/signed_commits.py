"""Signs the server's commits, and finds the commits that a rule for signatures refuses.

A signed commit can travel to any ref of any repository. So the server writes into the committer's
name where the change came from, and each rule checks that for itself:

    quorepo                       a clean merge of its parents, or a copy of verified commits
    quorepo for CALLER...         these callers of the API supplied content
    quorepo from unverified ID    a copy of a commit that the server could not verify
"""

import base64
import re
from collections.abc import Mapping, Sequence

from msgspec import Struct

from quorepo.storage.errors import Unavailable
from quorepo.storage.git.signatures.commit_signatures import split_commit, with_signature
from quorepo.storage.git.signatures.signature_formats import (
    is_openpgp,
    sign,
    signer_of,
    unsupported_form,
    verify_signature,
    why_key_is_invalid,
)
from quorepo.storage.history.rules.rule_jobs import NewPack, new_commits, open_with_new
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.workers.jobs import Job, JobContext

Keyring = Mapping[str, Sequence[bytes]]  # the known keys by id, with their OpenPGP certificates

_COMMITTER = re.compile(rb"^committer .*$", re.MULTILINE)
_CALLERS = re.compile(rb"^committer quorepo for ([\w%:.~/ -]+) <", re.MULTILINE)
_UNVERIFIED = re.compile(rb"^committer quorepo from unverified (\w{12}) <", re.MULTILINE)


class Signer(Struct):
    """Signs the commits that the server creates for one request, with the server's key."""

    private_key: bytes  # empty: this node has none
    email: str
    now_s: int
    caller: str
    keyring: Keyring  # for the commits that the request copies

    def __repr__(self) -> str:
        return "Signer(...)"  # keeps the key out of logs

    def signed(
        self, objects: PackSet, commit: bytes, copied: Sequence[bytes], is_derived: bool
    ) -> bytes:
        """Returns the commit with the server as its committer, and with a signature.

        `copied`: the commits whose changes it repeats. `is_derived`: the caller added no content.
        Raises Unavailable, with `signing_key` in its metadata.
        """
        if not self.private_key:
            raise Unavailable(
                "a rule requires the server to sign, but this node has no key",
                unchanged=True,
                next_step="ask an operator to set git.signing_key_file on every node",
                signing_key="missing",
            )
        hash_bytes = objects.object_format.hash_bytes
        name = self._name(objects, copied, is_derived)
        line = f"committer {name} <{self.email}> {self.now_s} +0000".encode()
        payload = _COMMITTER.sub(lambda _: line, split_commit(commit, hash_bytes)[0], count=1)
        try:
            return with_signature(payload, sign(self.private_key, payload), hash_bytes)
        except ValueError as error:
            raise Unavailable(
                f"the key in git.signing_key_file cannot sign ({error})",
                unchanged=True,
                next_step="ask an operator whether it has expired",
                signing_key="unusable",
            ) from None

    def _name(self, objects: PackSet, copied: Sequence[bytes], is_derived: bool) -> str:
        callers = set() if is_derived else {self.caller}
        for oid in copied:
            if signature_problem(objects, oid, self.keyring):
                return f"quorepo from unverified {oid.hex()[:12]}"
            callers |= _callers(objects.get(oid)[1])
        return f"quorepo for {' '.join(sorted(callers))}" if callers else "quorepo"


class ListSigners(Job[tuple[set[str], set[str]]]):
    """The job that lists who signed the commits that `tips` reach and `accepted` do not.

    It returns the ids of the signing keys, and the callers on whose behalf the commits claim to be
    signed by the server.
    """

    name = "rules"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    mainline: int = 0  # this parent of each tip is accepted too; the first is 1
    commits_max: int = 0  # see `new_commits`

    def run(self, context: JobContext) -> tuple[set[str], set[str]]:
        """Returns the ids of the keys that signed the pushed commits, and the users on whose behalf
        those commits claim that the server signed them.
        """
        reader = open_with_new(context.repository, self.packs)
        tips, accepted = reader.roots(self.tips).commits, [*self.accepted]
        for tip in tips if self.mainline else ():
            accepted += reader.get(tip).parents[self.mainline - 1 : self.mainline]
        keys, callers = set(), set()
        for oid in new_commits(reader, tips, accepted, self.commits_max).new:
            payload, signature = split_commit(reader.objects.get(oid)[1], len(oid))
            keys.add(signer_of(signature))
            callers |= _callers(payload)
        return keys - {""}, callers


class FindUnsigned(Job[list[str]]):
    """The job that finds, for each tip, a new commit that a signature rule refuses.

    A commit is new if the `accepted` tips do not reach it. Each result is a message that names the
    commit and the reason, or is empty if all the tip's new commits pass.
    """

    name = "rules"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    keyring: Keyring
    pushers: set[str]  # the callers whom the rule names

    def run(self, context: JobContext) -> list[str]:
        """Returns, for each pushed tip, why a signature rule refuses one of its new commits; empty
        if all pass.
        """
        reader = open_with_new(context.repository, self.packs)
        found: dict[bytes, str] = {}
        for oid in reversed(new_commits(reader, self.tips, self.accepted).new):
            inherited = next(filter(None, map(found.get, reader.get(oid).parents)), "")
            found[oid] = inherited or self._refusal(reader.objects, oid)
        peeled = (reader.roots([tip]).commits for tip in self.tips)
        return [found.get(commits[0], "") if commits else "" for commits in peeled]

    def _refusal(self, objects: PackSet, oid: bytes) -> str:
        problem = signature_problem(objects, oid, self.keyring)
        if not problem and (others := _callers(objects.get(oid)[1]) - self.pushers):
            problem = f"the server signed it for {min(others)[:200]!r}, who is no named pusher"
        return problem and f"commit {oid.hex()[:12]} ({problem})"


def signature_problem(objects: PackSet, oid: bytes, keyring: Keyring) -> str:
    """Returns why a commit does not count as verified; empty if it does."""
    payload, signature = split_commit(objects.get(oid)[1], len(oid))
    if not signature:
        return "it has no signature"
    if not (key := signer_of(signature)):
        return "its signature is damaged, or neither SSH nor OpenPGP"
    if key in keyring and verify_signature(payload, signature, keyring[key]):
        if source := _UNVERIFIED.search(payload.partition(b"\n\n")[0]):
            return f"it copies {source[1].decode()}, which had no good signature of a known key"
        return ""
    if problem := unsupported_form(signature):
        return problem
    if key not in keyring:
        if not is_openpgp(signature):  # as `ssh-keygen -l` shows it
            key = "SHA256:" + base64.b64encode(bytes.fromhex(key)).decode().rstrip("=")
        return f"its key {key} is unknown or expired, or its user is disabled"
    if is_openpgp(signature) and (problem := why_key_is_invalid(key, keyring[key])):
        return problem
    return "its signature is bad, or its key is too weak or was not valid at the signature's date"


def is_by_server(commit: bytes) -> bool:
    """Returns whether a commit names the server as its committer."""
    return b"\ncommitter quorepo " in commit.partition(b"\n\n")[0]


def _callers(commit: bytes) -> set[str]:
    """Returns the callers that a commit's header names. Ignores whose key has signed, because a
    user can register the server's public key."""
    return set(b" ".join(_CALLERS.findall(commit.partition(b"\n\n")[0])).decode().split())
