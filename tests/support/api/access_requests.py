"""A good request for each change of users, grants and issuers on a demo; see `once.py`."""

import os
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from support.access import unique
from support.api.api_calls import call_at
from support.demo import Demo


def _made(demo: Demo, path: str, method: str) -> dict[str, Any]:
    """Makes a change that another change needs; gives its request's fields and its `answer`."""
    fields = FIELDS[method](demo, path)
    return {**fields, "answer": call_at(demo, "n1", method, **fields)}


def _user(demo: Demo, path: str) -> dict[str, Any]:
    return {"user": _made(demo, path, "UserService/AddUser")["user"]}


def _credential(demo: Demo, path: str, method: str) -> dict[str, Any]:
    made = _made(demo, path, method)
    return {"user": made["user"], "id": made["answer"].id}


def _issuer(demo: Demo, path: str) -> dict[str, Any]:
    return {"issuer_name": _made(demo, path, "AccessService/AddIssuer")["issuer"]["name"]}


def _binding(demo: Demo, path: str) -> dict[str, Any]:
    """The issuer comes with its key, so nobody asks its URL."""
    name, key = unique("issuer"), _key(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    issuer = {"name": name, "url": f"{demo.nodes['n1'].http}/{name}", "public_keys": [key]}
    call_at(demo, "n1", "AccessService/AddIssuer", issuer=issuer)
    binding = {"conditions": [{"claim": "sub", "values": ["job"]}], "repositories": [path]}
    return {"issuer_name": name, "binding": {"name": "ci", **binding}}


def _webhook(demo: Demo, path: str) -> dict[str, Any]:
    made = _made(demo, path, "WebhookService/AddWebhook")
    return {"path": made["path"], "webhook": made["answer"].id}


def _token() -> dict[str, Any]:
    """A call can be repeated only if its caller made the token."""
    return {"token": {"sha256": os.urandom(32)}}


def _key(encoding: Encoding, form: PublicFormat) -> str:
    return ed25519.Ed25519PrivateKey.generate().public_key().public_bytes(encoding, form).decode()


# By method: prepares the cluster, which has a repository at a path, and gives the request's fields.
FIELDS: dict[str, Callable[[Demo, str], dict[str, Any]]] = {
    "UserService/AddUser": lambda *_: {"user": unique("user"), **_token()},
    "UserService/DisableUser": _user,
    "UserService/RemoveUser": _user,
    "UserService/CreateToken": lambda demo, path: _user(demo, path) | _token(),
    "UserService/RevokeToken": lambda demo, path: _credential(demo, path, "UserService/AddUser"),
    "UserService/AddKey": lambda demo, path: {
        **_user(demo, path),
        "public_key": _key(Encoding.OpenSSH, PublicFormat.OpenSSH),
    },
    "UserService/RemoveKey": lambda demo, path: _credential(demo, path, "UserService/AddKey"),
    "UserService/SetGroupMember": lambda demo, path: _user(demo, path) | {"group": "@team"},
    "AccessService/SetGrant": lambda _, path: {
        "subject": "@team",
        "role": "ROLE_READ",
        "path": path,
    },
    "AccessService/RevokeGrant": lambda demo, path: {
        "subject": _made(demo, path, "AccessService/SetGrant")["subject"],
        "path": path,
    },
    "AccessService/RevokeGrantsBelow": lambda demo, path: {
        "subject": _made(demo, path, "AccessService/SetGrant")["subject"],
        "path": path,
    },
    "RuleService/SetRule": lambda _, path: {
        "rule": {"path": path, "ref_pattern": "kept", "no_delete": True}
    },
    "RuleService/RemoveRule": lambda demo, path: {
        "ref_pattern": _made(demo, path, "RuleService/SetRule")["rule"]["ref_pattern"],
        "path": path,
    },
    "CallbackService/SetCallback": lambda demo, path: {
        # No repository lies below this path, so the callback is never asked.
        "callback": {"path": f"{path}/", "url": demo.nodes["n1"].http.replace("http:", "https:")},
        "secret": unique("a-long-secret"),
    },
    "CallbackService/RemoveCallback": lambda demo, path: {
        "path": _made(demo, path, "CallbackService/SetCallback")["callback"]["path"]
    },
    "WebhookService/AddWebhook": lambda demo, path: {
        "path": f"{path}/",  # no repository lies below it, so nothing is sent
        "url": demo.nodes["n1"].http.replace("http:", "https:"),
        "secret": unique("a-long-secret"),
    },
    "WebhookService/RemoveWebhook": _webhook,
    "MirrorService/AddMirror": lambda demo, path: {
        "mirror": {
            "path": path,
            "url": f"{demo.nodes['n1'].http.replace('http:', 'https:')}/{unique('copy')}",
            "direction": "DIRECTION_PUSH",
        }
    },
    **{
        f"MirrorService/{method}": lambda demo, path: {
            "path": path,
            "url": _made(demo, path, "MirrorService/AddMirror")["mirror"]["url"],
        }
        for method in ("RemoveMirror", "ResumeMirror", "SyncMirrors")
    },
    "AccessService/AddIssuer": lambda _, path: {
        "issuer": {
            "name": unique("issuer"),
            "public_keys": [_key(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)],
            "below": [f"{path}/"],
        }
    },
    "AccessService/SetBinding": _binding,
    "AccessService/RemoveBinding": lambda demo, path: {
        "issuer_name": _made(demo, path, "AccessService/SetBinding")["issuer_name"],
        "binding_name": "ci",
    },
    "AccessService/RevokeIssued": _issuer,
    "AccessService/RemoveIssuer": _issuer,
    "AccessService/RotateSigningKey": lambda *_: {},
}
