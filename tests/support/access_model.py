"""A small model of access, and random operations that change both it and an edge."""

import hashlib

from quorepo.v1 import import_pb2, ref_pb2, repository_pb2, user_pb2
from support import access, raw_http
from support.edge import TOKEN
from support.pages import Browser

ROLES = ["none", "read", "write", "admin"]
NONE, READ, WRITE, ADMIN = range(4)
ROOT, ANONYMOUS, ANYONE = "admin", "", "@anyone"
STEPS = ["group", "create", *["push", "fork", "rename", "undelete"] * 2]
STEPS += ["grant"] * 3 + ["restrict", "delete"] * 4


def folders_of(path):
    return [path[: end + 1] for end, character in enumerate(path) if character == "/"]


class CreatorsRole(int):
    """Marks the role that a user got by creating a repository."""


class Model:
    def __init__(self, users):
        self.names = {user: {user, ANYONE} for user in (*users, ANONYMOUS)}  # whose grants count
        self.folders = {}  # by folder: the roles by name
        self.own = {}  # the same by the path of each repository
        self.moved = {}  # the present paths by former path; `PATH:ID` for a deleted repository

    def roles(self, path, own=()):
        """The role of each name on a repository at this path that has these own grants."""
        layers = [self.folders.get(folder, {}) for folder in folders_of(path)]
        own = {
            name: role
            for name, role in dict(own).items()
            if not isinstance(role, CreatorsRole) or self.role(name, path) >= WRITE
        }
        return {name: role for layer in (*layers, own) for name, role in layer.items()}

    def role(self, user, path, own=()):
        roles = self.roles(path, own)
        return ADMIN if user == ROOT else max(roles.get(name, NONE) for name in self.names[user])

    def has(self, user, role, path):
        return path in self.own and self.role(user, path, self.own[path]) >= role

    def may_create(self, user, path):
        if path in self.own or self.role(user, path) < WRITE:
            return False
        if path not in self.moved:
            return True
        folders = [*folders_of(path), *folders_of(self.moved[path])]
        is_above = any(self.role(user, f"{folder}any") == ADMIN for folder in folders)
        return is_above or self.has(user, ADMIN, self.moved[path])

    def follow(self, path, other):
        """Lets the former paths of the repository at `path` lead to `other`."""
        self.moved |= {old: other for old, now in self.moved.items() if now == path}

    def fetched_at(self, path):
        """The path of the repository that git gets at this one."""
        return path if path in self.own else self.moved.get(path, path)

    def exclusions(self, source, own, target):
        """The grants of `none` that a copy gets, unless the target's own folders say otherwise."""
        entered = set(folders_of(target)) - set(folders_of(source))
        chosen = {name for folder in entered for name in self.folders.get(folder, {})}
        return {
            name: NONE
            for name, role in self.roles(source, own).items()
            if role == NONE and name not in chosen and self.roles(target).get(name)
        }

    def add(self, user, path, kept=()):
        own = self.own[path] = {name: NONE for name in kept if name != user}
        if self.role(user, path, own) < ADMIN:
            own[user] = CreatorsRole(ADMIN)


class World:
    """Each step does one thing to the edge and to the model, and compares whether it worked."""

    def __init__(self, api, chance):
        self.api, self.choice, self.team = api, chance.choice, access.unique("team")
        below = chance.sample(["a/", "a/b/", "a2/", "c/"], 2)
        self.folders = [f"{self.team}/{name}" for name in ("", *below)]
        self.paths = [folder + name for folder in self.folders for name in ("a", "x")]
        made = [access.add_user(api) for _ in range(chance.randint(2, 3))]
        self.users = [one.user for one in made]
        self.groups = [f"@{self.team}-{number}" for number in range(chance.randint(1, 2))]
        self.tokens = {ROOT: TOKEN, ANONYMOUS: ""} | {one.user: one.token for one in made}
        self.browsers = {user: Browser(api.under_test.address) for user in (*self.users, ANONYMOUS)}
        self.deleted = []  # the id, the path and the own grants
        self.left = {}  # the own grants of the repository that left a path last
        self.model = Model(self.users)
        for user in self.users:
            self.browsers[user].sign_in(self.tokens[user])
            self.group(user, "", "")
        for name in (self.users[0], *self.groups):
            self._set(name, self.folders[0], chance.choice([READ, WRITE, WRITE, ADMIN]))
        for path in self.paths[::3]:
            self.push(ROOT, "", path)

    def step(self):
        """Does a random operation, and returns the path whose access it may have changed."""
        step = self.choice(STEPS)
        # Mostly a source that exists, and often the target where a repository was deleted.
        path = self.choice([*self.model.own] * 8 + self.paths)
        targets = self.paths + [was for _, was, _ in self.deleted[-1:]] * 5
        other = self.choice([each for each in targets if each != path])
        if not getattr(self, step)(self.choice(self.users), path, other):
            getattr(self, step)(ROOT, path, other)
        return path if step in ("grant", "restrict", "group", "delete") else other

    def works(self, expected, user, function, *arguments):
        told = access.outcome(function, *arguments, self.tokens[user])
        refusals = {"NOT_FOUND", "PERMISSION_DENIED", "ALREADY_EXISTS"}
        assert told in ({"OK"} if expected else refusals), (user, arguments, vars(self.model))
        return expected

    def _public(self, path, own=()):
        return self.model.role(ANONYMOUS, path, own)

    def _set(self, name, path, role):
        """Grants the role, or revokes the grant that is there."""
        model = self.model
        grants = model.own[path] if path in model.own else model.folders.setdefault(path, {})
        if grants.pop(name, None) is None:
            access.grant(self.api, name, ROLES[role], path)
            grants[name] = role
        else:
            access.revoke(self.api, name, path)

    def grant(self, user, _path, _other):
        path = self.choice([*self.folders, *self.folders, *self.model.own])
        self._set(self.choice([user, *self.groups, ANYONE]), path, self.choice(range(4)))
        return True

    def restrict(self, user, path, _other):
        if path in self.model.own:
            name = self.choice([*self.model.roles(path)] or [user])
            self._set(name, path, self.choice([NONE, NONE, READ]))
        return True

    def group(self, user, _path, _other):
        group = self.choice(self.groups)
        leaves = group in self.model.names[user]
        request = user_pb2.SetGroupMemberRequest(group=group, user=user, remove=leaves)
        self.api.call(self.api.users.SetGroupMember, request)
        self.model.names[user] ^= {group}
        return True

    def create(self, user, _path, path):
        may = self.model.may_create(user, path)
        if self.works(may, user, self.choice([access.create, unbundle]), self.api, path):
            self.model.add(user, path)
            access.push_tag(self.api, path)  # a separate fork needs a ref
        return may

    def push(self, user, _path, path):
        if path in self.model.own:
            return True
        may = self.model.may_create(user, path) and path not in self.model.moved
        assert access.push_tag(self.api, path, self.tokens[user])[0] == may
        if may:
            last = {was: own for _, was, own in self.deleted}.get(path, self.left.get(path, {}))
            self.model.add(user, path, self.model.exclusions(path, last, path))
        return may

    def fork(self, user, path, other):
        model, own = self.model, self.model.own.get(path, {})
        may = model.has(user, READ, path) and model.may_create(user, other)
        may = may and (user == ROOT or self._public(path, own) or not self._public(other))
        if self.works(may, user, access.fork, self.api, path, other, self.choice([False, True])):
            model.add(user, other, model.exclusions(path, own, other))
        return may

    def rename(self, user, path, other):
        model, own = self.model, self.model.own.get(path, {})
        may = model.has(user, ADMIN, path) and model.may_create(user, other)
        may = may and (user == ROOT or self._public(other, own) <= self._public(path, own))
        if self.works(may, user, access.rename, self.api, path, other):
            own.update(model.exclusions(path, own, other))
            model.own[other] = self.left[path] = model.own.pop(path)
            model.follow(path, other)
            model.moved[path] = other
        return may

    def delete(self, user, path, _other):
        def send(token):
            request = repository_pb2.DeleteRepositoryRequest(path=path)
            gone = self.api.call(self.api.repositories.DeleteRepository, request, token)
            self.left[path] = self.model.own[path]
            self.deleted.append((gone.repository_id, path, self.model.own.pop(path)))
            self.model.moved.pop(path, None)
            self.model.follow(path, f"{path}:{gone.repository_id}")

        return self.works(self.model.has(user, ADMIN, path), user, send)

    def undelete(self, user, _path, path):
        if not self.deleted:
            return True
        model, (gone, was, own) = self.model, self.deleted[-1]
        may = model.role(user, was) == ADMIN and model.may_create(user, path)
        may = may and (user == ROOT or self._public(path) <= self._public(was, own))
        if self.works(may, user, access.undelete, self.api, gone, path):
            self.deleted.pop()
            model.follow(f"{was}:{gone}", path)
            given = model.roles(path)
            kept = model.exclusions(was, own, path) | {
                name: role for name, role in own.items() if role < max(given.get(name, 0), READ)
            }
            own.clear()  # in place, because `left` follows the repository
            own.update(kept)
            model.own[path] = own
        return may

    def compare(self, user, path):
        api, token, model = self.api, self.tokens[user], self.model
        reads = model.has(user, READ, path)
        writes = user != ANONYMOUS and model.has(user, WRITE, path)
        state = user, path, vars(model)
        fetches = model.has(user, READ, model.fetched_at(path))
        assert access.can_fetch(api, path, token) == fetches, state
        assert (self.browsers[user].get(f"/{path}.git/").status == 200) == reads, state
        if path in model.own:
            assert access.push_tag(api, path, token)[0] == writes, state
        if user != ANONYMOUS:
            readable = sorted(each for each in self.paths if model.has(user, READ, each))
            assert access.listed(api, token, path_prefix=self.team) == readable, state
            assert access.reading(api, path, token) == ("OK" if reads else "NOT_FOUND"), state
            request = ref_pb2.SetHeadRequest(repository=path, branch=b"main")
            self.works(writes, user, api.call, api.refs.SetHead, request)


def unbundle(api, path, token):
    bundle = f"# v2 git bundle\n{raw_http.blob_id(b'')} refs/tags/a\n\n".encode()
    bundle += raw_http.pack(raw_http.blob_entry(b""))
    part = import_pb2.CreateRepositoryFromBundleRequest
    digest = hashlib.sha256(bundle).digest()
    parts = [part(header=part.Header(path=path)), part(chunk=bundle), part(sha256=digest)]
    api.call(api.imports.CreateRepositoryFromBundle, iter(parts), token)
