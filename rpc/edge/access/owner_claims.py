"""Checks that a binding (a mapping from JWT claims to rights) matches the CI jobs of specific
accounts only, and not those of every user of the CI platform.

Anybody gets tokens from GitHub, gitlab.com and Buildkite, so only claims that are known to name an
owner count there. For another issuer an unknown claim counts too, because only its admin knows the
meaning.
"""

import re
from urllib.parse import urlsplit

from quorepo.v1 import access_pb2

_PUBLIC_HOSTS = ("token.actions.githubusercontent.com", "gitlab.com")
_BUILDKITE = "agent.buildkite.com"
_KNOWN_HOSTS = (
    *_PUBLIC_HOSTS,
    _BUILDKITE,
    "kubernetes.default.svc",
    "kubernetes.default.svc.cluster.local",
)
_OF_A_BUILDKITE_OWNER = (
    "organization_id",
    "organization_slug",
    "pipeline_id",
    "cluster_id",
    "queue_id",
)
# A job may ask for one of its ids in place of the usual `sub`.
_OWNED_BUILDKITE_SUB = re.compile(r"organization:[^:]+:|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_OF_AN_OWNER = (
    *("repository", "repository_id", "repository_owner", "repository_owner_id", "workflow_ref"),
    *("enterprise", "enterprise_id"),
    *("project_id", "project_path", "namespace_id", "namespace_path"),
    *("job_project_id", "job_project_path", "job_namespace_id", "job_namespace_path"),
)
_OF_ANYBODY = (
    *("iss", "aud", "exp", "iat", "nbf", "jti", "sha", "run_id", "run_number", "run_attempt"),
    *("ref", "ref_type", "ref_path", "ref_protected", "base_ref", "head_ref"),
    *("environment", "environment_protected", "environment_action", "deployment_tier"),
    *("event_name", "workflow", "pipeline_source", "pipeline_id", "job_id", "job_source"),
    *("repository_visibility", "project_visibility", "runner_environment", "runner_id"),
    # An outsider can run your public workflow, and your users can start an outsider's job.
    *("job_workflow_ref", "job_workflow_sha", "workflow_sha", "ci_config_ref_uri", "ci_config_sha"),
    *("actor", "actor_id", "user_id", "user_login", "user_email", "user_access_level"),
    "groups_direct",
)
# A customer chooses the claims that make up `sub`, so its first part must name the owner.
_OWNED_SUB = re.compile(rf"(repo|{'|'.join(_OF_AN_OWNER)}):[^/:@]+[/:@]")
_FORGE_SUBS = ("repo:", "project_path:")
# At GitLab a person's `sub` is a number, and a job's begins with a claim's name.
ONLY_PEOPLE = access_pb2.ClaimCondition(claim="sub", globs=[f"{n}*" for n in range(1, 10)])


def is_known(issuer_url: str) -> bool:
    """Returns whether a token issuer is a platform such as GitHub, for which we know which JWT
    claims identify an account.
    """
    return urlsplit(issuer_url).hostname in _KNOWN_HOSTS


def owner_examples(issuer_url: str) -> tuple[str, str]:
    """Returns, for an error message, examples of the JWT claims that identify an account at this
    token issuer, and of a glob that matches one account.
    """
    if urlsplit(issuer_url).hostname == _BUILDKITE:
        return "organization_id, organization_slug", "organization:acme:*"
    return "repository_owner_id, project_id", "acme/*"


def names_an_owner(condition: access_pb2.ClaimCondition, issuer_url: str) -> bool:
    """Returns whether a condition on a JWT claim matches only the tokens of specific accounts at
    the issuer, such as one GitHub organization.

    Every value and every glob must do so, because a token needs to match only one.
    """
    host, claim = urlsplit(issuer_url).hostname, condition.claim
    is_public = host in _PUBLIC_HOSTS
    wild = [glob for glob in condition.globs if re.search(r"[*?]", glob)]
    if host == _BUILDKITE:
        if claim != "sub":
            return claim in _OF_A_BUILDKITE_OWNER and not wild
        starts = (*condition.values, *map(_start, condition.globs))
        return all(map(_OWNED_BUILDKITE_SUB.match, starts))
    if claim in _OF_AN_OWNER:  # `acme*` is also `acme-fans`, and `9*` is also 999
        return all(re.match(r"[^*?/]+/", glob) for glob in wild)
    if claim in _OF_ANYBODY or (is_public and claim != "sub"):
        return False
    whole = [f"{text}:" for text in (*condition.values, *condition.globs) if text not in wild]
    if is_public:
        return all(_OWNED_SUB.match(text) for text in (*whole, *map(_start, wild)))
    return all(_is_own_start(_start(glob.removeprefix("*@"))) for glob in wild)


def names_a_gitlab_group(condition: access_pb2.ClaimCondition, issuer_url: str) -> bool:
    """Returns whether a condition on a token's JWT claim requires membership in groups of a
    self-hosted GitLab.

    That is safe only with ONLY_PEOPLE: an outsider's job has the groups of whoever started it.
    """
    is_whole = all(re.match(r"[^*?/]+(/|$)", glob) for glob in condition.globs)
    return condition.claim == "groups_direct" and is_whole and not is_known(issuer_url)


def _start(glob: str) -> str:
    return re.split(r"[*?]", glob)[0]


def _is_own_start(start: str) -> bool:
    if start.startswith(_FORGE_SUBS):
        return bool(_OWNED_SUB.match(start))
    return not any(each.startswith(start) for each in (*_FORGE_SUBS, "system:serviceaccount:"))
