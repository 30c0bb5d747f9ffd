"""A platform that signs tokens for an edge under test."""

import json
import time

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from quorepo.v1 import access_pb2
from support.access import unique

KEYS = {
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
}


def pem(key):
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(serialization.Encoding.PEM, form).decode()


class Platform:
    """An issuer whose tokens stay below `team/`."""

    def __init__(self, api, team, algorithm="EdDSA", name="", **settings):
        self.name, self.team = name or unique("forge"), team
        self.key, self.algorithm = KEYS[algorithm](), algorithm
        issuer = {"name": self.name, "public_keys": [pem(self.key)], "below": [team], **settings}
        request = access_pb2.AddIssuerRequest(issuer=issuer, replace=bool(name))
        self.audience = api.call(api.access.AddIssuer, request).issuer.audience

    def claims(self, **given):
        """Times count from now; None leaves a claim out."""
        claims = {"iss": self.name, "sub": "admin", "aud": self.audience, "iat": 0, "exp": 600}
        claims |= {"repositories": [f"{self.team}/app"], **given}
        return {
            key: int(time.time()) + value if key in ("iat", "exp", "nbf") else value
            for key, value in claims.items()
            if value is not None
        }

    def token(self, **given):
        payload = json.dumps(self.claims(**given)).encode()
        return jwt.api_jws.encode(payload, jwt.Key.load(self.key, self.algorithm))
