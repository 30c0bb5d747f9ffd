"""The kinds of health problems have one definition, from which docs/health.md is generated."""

import re
from pathlib import Path

import yaml

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.health_reference import reference
from quorepo.v1 import cluster_pb2

ROOT = Path(__file__).resolve().parents[3]


def test_the_page_of_health_problems_is_current_and_has_every_kind():
    page = (ROOT / "docs" / "health.md").read_text()
    assert page == reference(), "run `make generate`"
    assert sorted(re.findall(r"^\| `(\w+)` \| (?!meaning)", page, re.M)) == sorted(Kind)


def test_no_problem_kind_is_a_string_literal_in_the_source():
    """mypy checks this for `Problem`, but the messages of the API take any string."""
    sources = [file for folder in ("rpc", "cluster") for file in (ROOT / folder).rglob("*.py")]
    literal = re.compile(r'(?:(?:State|Backup|Tier)Problem|problems\.add)\(\s*kind="')
    assert [file for file in sources if literal.search(file.read_text())] == []


def test_unknown_problem_kind_from_a_newer_node_is_shown_unchanged():
    status = cluster_pb2.GetStatusResponse(answered_by="n1")
    status.tier.problems.add(kind="tier_new", severity="worse", what="it", next_step="act")

    document = yaml.safe_load(yaml.safe_dump(assess(status).document()))

    shown = [(one["kind"], one["severity"]) for one in document["problems"]]
    assert shown == [("no_group", "critical"), ("tier_new", "warning")]
