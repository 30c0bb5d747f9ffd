"""The health problems of settings, users and integrations."""

from collections.abc import Iterator, Mapping, Sequence

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.problem import Problem
from quorepo.v1 import cluster_pb2

OFFERED_HOST_KEYS = "the set of SSH host keys"  # nodes compare it like a key that must agree


def setting_problems(nodes: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields a health problem for each setting that must be the same on all nodes but differs."""
    keys: dict[str, dict[str, int]] = {}
    for node in nodes:
        for one in node.differing_settings:
            keys.setdefault(one.key, {})[node.name] = one.variant
    for key, variants in keys.items():
        if listed := _disagreement(variants):
            step = (
                "compare the log lines `ssh serving`, and the files of cluster.tls.ca_key_file. "
                "To choose the types of derived keys, set ssh.derived_host_keys on all nodes"
                if key == OFFERED_HOST_KEYS
                else "during a rolling change, continue with the next node. Otherwise compare the "
                "files with quorepo config show, and correct them. Every key except git.fsck then "
                "needs a restart, one node at a time, even where the file is already correct"
            )
            what = f"{key} differs between nodes (one value on {listed})"
            yield Problem(Kind.SETTINGS_DIFFER, "warning", what, step)


def pending_restarts(nodes: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields a problem for each set of changed settings, listing the nodes that must restart to
    apply them.

    It is no warning: a rolling restart begins like this, and may wait for `healthy` at each step.
    """
    waiting: dict[str, list[str]] = {}
    for node in nodes:
        if node.needs_restart:
            waiting.setdefault(", ".join(node.needs_restart), []).append(node.name)

    for keys, names in waiting.items():
        yield Problem(
            Kind.RESTART_PENDING,
            "info",
            f"changed settings are not in effect until a restart of {', '.join(names)}: {keys}",
            "restart one node at a time, and run quorepo node wait NAME after each; "
            "or undo the change in the file",
        )


def ssh_algorithm_problems(nodes: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields a problem if the nodes offer different SSH algorithms."""
    if listed := _disagreement({node.name: node.ssh_algorithms_variant for node in nodes}):
        what = f"nodes offer different SSH algorithms (one set on {listed})"
        step = "to make them equal, set ssh.ciphers, ssh.macs and ssh.key_exchanges on all nodes"
        yield Problem(Kind.SSH_ALGORITHMS_DIFFER, "info", what, step)


def access_problems(nodes: Sequence[cluster_pb2.NodeStatus]) -> Iterator[Problem]:
    """Yields the problems of users files, token issuers, webhooks and callbacks."""
    for node in nodes:
        if node.users_file_unusable:
            yield Problem(
                Kind.USERS_FILE_UNUSABLE,
                "warning",
                f"auth.tokens_file of {node.name} is not usable: the previous users remain in "
                "effect, and a restart would fail",
                f"on {node.name}: quorepo config validate --files; it says what to fix",
            )
        if node.stuck_webhooks:
            yield Problem(
                Kind.WEBHOOK_STUCK,
                "warning",
                f"webhooks need an admin: {'; '.join(node.stuck_webhooks)}",
                "quorepo webhook deliveries PATH --id ID; then fix the receiver. If its owner has "
                "lost access, remove the webhook unless you trust its URL",
            )
        if node.stopped_callbacks:
            yield Problem(
                Kind.CALLBACK_STOPPED,
                "warning",
                f"stopped callbacks: {node.stopped_callbacks}; pushes to their paths are refused, "
                "or go unchecked with --fail-open",
                "quorepo access callback list shows which and why; set them again or remove them",
            )
        if node.failing_issuers:
            yield Problem(
                Kind.ISSUER_KEYS_OLD,
                "warning",
                f"{node.name} has failed to fetch the keys of issuer "
                f"{', '.join(node.failing_issuers)} for an hour: it may refuse tokens signed with "
                "a new key, and still trust a withdrawn key",
                f'search the log of {node.name} for "issuer\'s keys not refreshed"',
            )
        if node.file_users_only:
            yield Problem(
                Kind.FILE_USERS_ONLY,
                "warning",
                f"{node.name} has not reached a majority for longer than auth.stale_max_s: only "
                "the users in auth.tokens_file can log in",
                f"bring a majority back, or fix {node.name}'s network connection",
            )
    if listed := _disagreement({node.name: node.users_file_variant for node in nodes}):
        yield Problem(
            Kind.USERS_FILES_DIFFER,
            "warning",
            f"auth.tokens_file differs between nodes (one set of users on {listed})",
            "copy the right file to every node; no restart is needed",
        )


def _disagreement(variants: Mapping[str, int]) -> str:
    """Lists the nodes grouped by variant; empty if they agree. Variant 0 means not reported."""
    groups: dict[int, list[str]] = {}
    for name, variant in variants.items():
        if variant:
            groups.setdefault(variant, []).append(name)
    return "; another on ".join(map(", ".join, groups.values())) if len(groups) > 1 else ""
