"""No OpenPGP signature counts that gpg refuses, and no key or signature is ever decompressed."""

import itertools
import random
import shutil
import subprocess
import tempfile
import time
import zlib
from pathlib import Path

import pysequoia
import pytest
from pysequoia.packet import PacketPile

from quorepo.storage.git.signatures import signature_formats

DAY_S = 86400
NOW_S = int(time.time())
# What happens to a key: days ago, gpg's command, and the answers to its questions. Each starts from
# the new key, as on another machine, so a history is the union of some of them.
# After a `|`, the command runs again on the next day.
REVOKE = "revkey\ny\n{}\n\ny\nsave"
EVENTS = {
    "extended": (100, "--quick-set-expire KEY 2y", ""),
    "never expires": (110, "--quick-set-expire KEY 0", ""),
    "expired": (150, "--quick-set-expire KEY 10d", ""),
    "subkey extended": (100, "--quick-set-expire KEY 2y *", ""),
    "subkey expired": (150, "--quick-set-expire KEY 10d *", ""),
    "renamed": (50, "--quick-add-uid KEY other", ""),
    "renamed early": (280, "--edit-key KEY", "adduid\nearly\n\n\nuid 2\nprimary\nsave"),
    "expired as primary": (150, "--edit-key KEY", "uid 1\nprimary\nsave|expire\n10d\nsave"),
    "replaced": (
        40,
        "--edit-key KEY",
        "adduid\nlater\n\n\nuid 1\ndeluid\ny\nsave|expire\n2y\nsave",
    ),
    "may not sign": (140, "--edit-key KEY", "change-usage\nS\nQ\nsave"),
    "subkey may not sign": (140, "--edit-key KEY", "key 1\nchange-usage\nS\nA\nQ\nsave"),
    "compromised": (120, "--edit-key KEY", REVOKE.format(1)),
    "superseded": (120, "--edit-key KEY", REVOKE.format(2)),
    "retired by a fast clock": (-9, "--edit-key KEY", REVOKE.format(3)),
    "subkey superseded": (120, "--edit-key KEY", "key 1\n" + REVOKE.format(2)),
    "subkey retired by a fast clock": (-9, "--edit-key KEY", "key 1\n" + REVOKE.format(3)),
}
HARMLESS = {"extended", "never expires", "subkey extended", "renamed", "renamed early"}


class History:
    """A key with a signing subkey, its signatures, and its export after each event."""

    def __init__(self, home):
        self.home = Path(home)
        self.gpg(300, "--quick-generate-key ada ed25519 sign 0")
        self.key = pysequoia.Cert.from_bytes(self.gpg(0, "--export")).fingerprint
        self.gpg(300, f"--quick-add-key {self.key} ed25519 sign 0")
        self.new, ring = self.gpg(0, "--export"), self.home / "pubring.kbx"
        self.ids = [one.key_id for one in PacketPile.from_bytes(self.new) if one.key_id]
        self.signatures = {
            (signer, days): self.gpg(days, f"-u {signer}! --detach-sign", "x")
            for signer, days in itertools.product(self.ids, (200, 1))
        }
        self.exports, unchanged = {}, ring.read_bytes()
        for name, (days, command, answers) in EVENTS.items():
            arguments = f"--command-fd=0 {command.replace('KEY', self.key)}"
            for day, part in enumerate(answers.split("|")):
                self.gpg(days - day, arguments, part + "\n")
            self.exports[name] = self.gpg(0, "--export")
            assert self.exports[name] != self.new, name
            ring.write_bytes(unchanged)

    def gpg(self, days_ago, command, text=""):
        options = f"--homedir {self.home} --batch --no-tty --passphrase= --trust-model=always"
        argv = f"gpg {options} --faked-system-time={NOW_S - days_ago * DAY_S}! {command}".split()
        return subprocess.run(argv, input=text.encode(), capture_output=True).stdout

    def forms(self):
        """Yields each signature, also with the other key's id as its unsigned hint."""
        for (signer, days), signature in self.signatures.items():
            for hint in self.ids:
                hints = (b"\x09\x10" + bytes.fromhex(one) for one in (signer, hint))
                yield (self.ids.index(signer), days, hint == signer), signature.replace(*hints)

    def good_for_gpg(self, certificate, signature):
        for name, content in (("ring.gpg", certificate), ("signature", signature)):
            (self.home / name).write_bytes(content)
        ring = f"--no-default-keyring --keyring {self.home}/ring.gpg"
        return b"GOODSIG" in self.gpg(
            0, f"{ring} --status-fd=1 --verify {self.home}/signature -", "x"
        )

    def compare(self, events):
        certificate = self.exports[events[0]]
        # gpg also gets what `merge_certificates` drops.
        union = pysequoia.Cert.from_bytes(certificate)
        for name in events[1:]:
            certificate = signature_formats.merge_certificates(certificate, self.exports[name])
            union = union.merge(pysequoia.Cert.from_bytes(self.exports[name]))
        wrong, verdicts = [], []
        for form, signature in self.forms():
            armored = pysequoia.armor(signature, pysequoia.ArmorKind.Signature).encode()
            verdicts.append(
                is_good := signature_formats.verify_signature(b"x", armored, [certificate])
            )
            if is_good and not self.good_for_gpg(bytes(union), signature):
                wrong.append((events, "laxer", form))
            if not is_good and form[2] and HARMLESS.issuperset(events):
                wrong.append((events, "refused", form))
        if any(verdicts) == bool(signature_formats.validity_of(certificate)[1]):
            wrong.append((events, "the key's listing disagrees"))
        return wrong


@pytest.fixture(scope="module")
def history():
    if not shutil.which("gpg-agent"):
        pytest.skip("needs gpg and gpg-agent")
    with tempfile.TemporaryDirectory() as home:  # short, for the agent's socket
        try:
            yield History(home)
        finally:
            subprocess.run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"], check=True)


def test_signature_refused_by_gpg_is_refused(history):
    stories = [(name, "extended") for name in EVENTS]
    stories += [("expired", "renamed"), ("may not sign", "renamed early")]
    assert [wrong for events in stories for wrong in history.compare(events)] == []


@pytest.mark.slow
def test_signature_refused_by_gpg_is_refused_after_many_key_changes(history):
    draw = random.Random(1)
    stories = [*itertools.combinations(EVENTS, 1), *itertools.combinations(EVENTS, 2)]
    stories += [tuple(draw.sample(list(EVENTS), draw.randint(3, 5))) for _ in range(100)]
    assert [wrong for events in stories for wrong in history.compare(events)] == []


def test_forged_subkey_binding_does_not_extend_the_expiry(history):
    *_, binding = PacketPile.from_bytes(history.exports["subkey extended"])
    forged = history.exports["subkey expired"] + bytes(binding)[:-8] + bytes(8)
    signature = history.signatures[history.ids[1], 200]
    armored = pysequoia.armor(signature, pysequoia.ArmorKind.Signature).encode()
    assert not signature_formats.verify_signature(
        b"x", armored, [signature_formats.merge_certificates(history.new, forged)]
    )


def test_expired_key_is_valid_again_after_an_update_that_extends_it_with_a_new_user_id(history):
    old, new = history.exports["expired as primary"], history.exports["replaced"]
    assert "expired" in signature_formats.validity_of(old)[1]
    extended = signature_formats.merge_certificates(old, new)
    assert signature_formats.validity_of(extended) == signature_formats.validity_of(new)
    assert signature_formats.merge_certificates(extended, old) == extended
    for signature in history.signatures.values():
        armored = pysequoia.armor(signature, pysequoia.ArmorKind.Signature).encode()
        assert signature_formats.verify_signature(b"x", armored, [extended])
    assert history.compare(("expired as primary", "replaced")) == []
    # Only the key itself can extend it.
    binding = list(PacketPile.from_bytes(new))[2].body
    forged = new.replace(binding, binding[:-8] + bytes(8))
    stored = signature_formats.merge_certificates(old, history.exports["renamed early"])
    assert (
        "expired"
        in signature_formats.validity_of(signature_formats.merge_certificates(stored, forged))[1]
    )


@pytest.mark.parametrize("suite", ["Cv25519", "Cv448", "P384"])
def test_sequoia_generated_keys_sign_and_verify(suite):
    key = pysequoia.Tsk.generate("ada", cipher_suite=getattr(pysequoia.CipherSuite, suite))
    signature = signature_formats.sign(str(key).encode(), b"x")
    assert signature_formats.verify_signature(b"x", signature, [bytes(key.extract_certificate())])


@pytest.mark.parametrize("header", [b"\xc8\xff", b"\xa2", b"\xa3"], ids=["new", "old", "open"])
def test_compressed_openpgp_packet_in_a_key_or_signature_is_refused_before_parsing(
    header, monkeypatch
):
    key = pysequoia.Tsk.generate("ada")
    body = b"\2" + zlib.compress(b"\xcb\x06b" + bytes(5))
    packet = header + len(body).to_bytes(4) * (header != b"\xa3") + body
    certificate = bytes(key.extract_certificate())
    signature = bytes(pysequoia.Sig.from_bytes(signature_formats.sign(str(key).encode(), b"x")))
    monkeypatch.setattr(pysequoia, "Cert", None)
    monkeypatch.setattr(pysequoia, "packet", None)
    for data in (packet, certificate + packet):
        with pytest.raises(ValueError, match="compressed"):
            signature_formats.read_certificate(
                pysequoia.armor(data, pysequoia.ArmorKind.PublicKey).encode()
            )
    for data in (packet, signature + packet):
        assert not signature_formats.signer_of(
            pysequoia.armor(data, pysequoia.ArmorKind.Signature).encode()
        )


def test_a_key_with_a_signature_of_an_unknown_type_still_signs():
    key = pysequoia.Tsk.generate("ada")
    certificate = bytes(key.extract_certificate())
    last = list(PacketPile.from_bytes(certificate))[-1]
    unknown = bytearray(bytes(last))
    unknown[1 - len(last.body)] = 0x53  # after the version
    armored = pysequoia.armor(certificate + bytes(unknown), pysequoia.ArmorKind.PublicKey)
    content = signature_formats.read_certificate(armored.encode()).content
    assert signature_formats.validity_of(content) == signature_formats.validity_of(certificate)
    signature = signature_formats.sign(str(key).encode(), b"x")
    assert signature_formats.verify_signature(b"x", signature, [content])
