"""The bodies of webhooks, as GitHub's events. The caller decides who may hear of an event.

The ids of users and the times of a repository are omitted: receivers want integers there.
"""

import json
from typing import Any, NamedTuple
from urllib.parse import quote

from msgspec.structs import asdict

from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import LimitExceeded
from quorepo.storage.history.outbound.pushed_commits import DescribePush, Pushed
from quorepo.v1.event_pb2 import Event

_ID_DIGITS = 13  # receivers parse `id` as an integer, and JavaScript's have 53 bits
_ACTIONS = {
    Event.KIND_REPOSITORY_CREATED: "created",
    Event.KIND_REPOSITORY_FORKED: "created",
    Event.KIND_REPOSITORY_UNDELETED: "created",
    Event.KIND_REPOSITORY_DELETED: "deleted",
    Event.KIND_REPOSITORY_RENAMED: "renamed",
    Event.KIND_REPOSITORY_UPDATED: "edited",
    Event.KIND_HEAD_CHANGED: "edited",
}


class Message(NamedTuple):
    """The event kind and the body of one webhook request."""

    kind: str  # for X-GitHub-Event
    body: bytes


class GithubEvents:
    """Builds webhook payloads in GitHub's format. Lives in the edge's event loop."""

    def __init__(
        self,
        history: HistoryReads,
        advertise: AdvertiseSection,
        api: ApiSection,
        git: GitSection,
    ) -> None:
        self._timeout_s = api.read_timeout_s
        self._git = git
        self._history = history
        self._advertise = advertise

    async def push(
        self, view: RepositoryView | None, event: Event, change: Event.RefChange
    ) -> Message:
        """Builds GitHub's `push` event for one ref.

        `view` is the repository now; None if it was deleted since.
        """
        zero = "0" * len(change.old_oid or change.new_oid)
        body: dict[str, Any] = {
            "ref": _text(change.name),
            "before": change.old_oid or zero,
            "after": change.new_oid or zero,
            "created": not change.old_oid,
            "deleted": not change.new_oid,
            "forced": False,
            "base_ref": None,
            "commits": [],
            "head_commit": None,
            "repository": self._repository(view, event.path, event.repository_id),
            "pusher": {"name": event.actor, "email": ""},
            "sender": {"login": event.actor},
        }
        if view is not None and change.new_oid:
            old, new = bytes.fromhex(change.old_oid), bytes.fromhex(change.new_oid)
            body |= asdict(await self._pushed(view, old, new))

        pages_url = self._advertise.clone_url(event.path)
        for commit in filter(None, [*body["commits"], body["head_commit"]]):
            commit["url"] = f"{pages_url}/commit/{commit['id']}"
        body["compare"] = _compare_url(pages_url, body)
        return _message("push", body)

    def other(self, view: RepositoryView | None, event: Event) -> Message | None:
        """Builds GitHub's `repository` event; returns None if GitHub has no such event for this
        kind of change.
        """
        if event.kind not in _ACTIONS:
            return None
        repository = self._repository(view, event.new_path or event.path, event.repository_id)
        body: dict[str, Any] = {"action": _ACTIONS[event.kind], "repository": repository}
        if event.kind == Event.KIND_HEAD_CHANGED:
            repository["default_branch"] = self._branch(event.head)
        if event.kind == Event.KIND_REPOSITORY_RENAMED and event.old_path and not event.new_path:
            body["action"] = "transferred"  # to a path that the receiver may not know
        elif event.old_path:
            former = {"name": {"from": event.old_path.rpartition("/")[2]}}
            body["changes"] = {"repository": {**former, "full_name": {"from": event.old_path}}}
        return _message("repository", {**body, "sender": {"login": event.actor}})

    def ping(self, path: str, scope: str) -> Message:
        """Builds GitHub's `ping` event for a repository or a folder."""
        body: dict[str, Any] = {"zen": f"This is a test of the webhook on {path}."}
        if not path.endswith("/"):
            body["repository"] = self._repository(None, path, scope)
        return _message("ping", body)

    async def _pushed(self, view: RepositoryView, old: bytes, new: bytes) -> Pushed:
        async def ask(query: DescribePush) -> Pushed:
            return await self._history.ask(
                view, DescribePush, lambda _: query, lambda _, found: found, self._timeout_s
            )

        try:
            return await ask(DescribePush(old, new))
        except LimitExceeded:  # the list took more time or memory than a worker has
            return await ask(DescribePush(old, new, lists_commits=False))

    def _repository(
        self, view: RepositoryView | None, path: str, repository_id: str
    ) -> dict[str, Any]:
        folder, _, name = path.rpartition("/")
        url = f"{self._advertise.base_url}/{quote(path)}"
        return {
            "id": int(repository_id[-_ID_DIGITS:], 16),
            "node_id": repository_id,
            "name": name,
            "full_name": f"{folder}/{name}",  # Tekton's interceptor fails without a slash
            "owner": {"name": folder, "login": folder},
            "html_url": url,
            "url": url,
            "clone_url": f"{url}.git",
            "ssh_url": self._advertise.ssh_url(path),
            "default_branch": "" if view is None else self._branch(view.head),
        }

    def _branch(self, head: bytes) -> str:
        hidden = self._git.hidden_prefixes
        return "" if is_hidden(head, hidden) else _text(head.removeprefix(b"refs/heads/"))


def _compare_url(pages_url: str, push: dict[str, Any]) -> str:
    """Returns the page that shows a push best. Receivers expect a link in every push."""
    if push["head_commit"] is None:
        return pages_url
    if push["created"]:
        return str(push["head_commit"]["url"])

    dots = ".." if push["forced"] else "..."  # three dots would hide what a force push removed
    return f"{pages_url}/compare/{push['before']}{dots}{push['after']}"


def _text(name: bytes) -> str:
    """Decodes a name with backslash escapes, which is unambiguous: no ref name has a backslash."""
    return name.decode(errors="backslashreplace")


def _message(kind: str, body: dict[str, Any]) -> Message:
    return Message(kind, json.dumps(body, separators=(",", ":")).encode())
