"""RefService: reading refs, and compare-and-swap with typed answers."""

import base64
import itertools
import json
import struct
import uuid
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.git import WorkTree, refs_of
from support.grpc_api import Api, Refused

from quorepo.v1 import common_pb2, errors_pb2, ref_pb2, repository_pb2

ZERO = "0" * 40
DATED = [f"refs/heads/p/{letter}" for letter in "abcd"]
_PLACES = st.integers(0, 7)  # among commits of ascending dates


def update(
    name: str, new: str, expected: str | None = None, *, any_old: bool = False
) -> ref_pb2.RefUpdate:
    if any_old:
        return ref_pb2.RefUpdate(name=name.encode(), new_oid=new, any_old=True)
    if expected is None:
        return ref_pb2.RefUpdate(name=name.encode(), new_oid=new)
    return ref_pb2.RefUpdate(name=name.encode(), new_oid=new, expected_old_oid=expected)


def request(path: str, *updates: ref_pb2.RefUpdate, **fields: Any) -> ref_pb2.UpdateRefsRequest:
    return ref_pb2.UpdateRefsRequest(repository=path, updates=updates, **fields)


def refused(api: Api, path: str, *updates: ref_pb2.RefUpdate) -> Refused:
    return api.refused(api.refs.UpdateRefs, request(path, *updates))


def test_refs_are_listed_in_order_with_tags_peeled(api: Api, pushed: str, work: WorkTree) -> None:
    listed = api.call(api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=pushed))
    assert [ref.name for ref in listed.refs] == [b"refs/heads/main", b"refs/tags/v1"]
    assert listed.refs[0].oid == work.head()
    assert listed.refs[0].peeled_oid == ""
    assert listed.refs[1].peeled_oid == work.git("rev-parse", "v1^{commit}").stdout.strip()
    assert listed.head == b"refs/heads/main"
    head = api.call(api.refs.GetRef, ref_pb2.GetRefRequest(repository=pushed, name=b"HEAD"))
    assert (head.ref.name, head.ref.symbolic_target) == (b"HEAD", b"refs/heads/main")
    assert head.ref.oid == work.head()
    absent = api.refused(
        api.refs.GetRef, ref_pb2.GetRefRequest(repository=pushed, name=b"refs/heads/\xff")
    )
    assert absent.code == "NOT_FOUND"


def test_pages_stay_stable_while_refs_are_written(api: Api, pushed: str, work: WorkTree) -> None:
    head = work.head()
    names = [f"refs/heads/p/{letter}" for letter in "bdfh"]
    api.call(api.refs.UpdateRefs, request(pushed, *(update(name, head, "") for name in names)))
    listing = ref_pb2.ListRefsRequest(repository=pushed, prefix=b"refs/heads/p/", page_size=2)
    first = api.call(api.refs.ListRefs, listing)
    changes = (update("refs/heads/p/a", head, ""), update("refs/heads/p/b", "", head))
    api.call(api.refs.UpdateRefs, request(pushed, *changes))
    listing.page_token = first.next_page_token
    second = api.call(api.refs.ListRefs, listing)
    assert [r.name.decode() for r in [*first.refs, *second.refs]] == names
    assert second.next_page_token == ""


@pytest.mark.parametrize(
    "options",
    [
        {"order": ref_pb2.REF_ORDER_COMMITTER_DATE, "descending": True},
        {"order": ref_pb2.REF_ORDER_COMMITTER_DATE},
        {"pointing_at": b"moving"},
        {"containing": b"moving"},
    ],
)
def test_no_ref_is_left_out_because_a_branch_moved_between_two_pages(
    api: Api, pushed: str, work: WorkTree, options: dict[str, Any]
) -> None:
    later = {"GIT_COMMITTER_DATE": "2100000000 +0000"}
    work.git("commit", "--quiet", "--allow-empty", "--message=later", environment=later)
    work.git("push", "--quiet", api.under_test.url(pushed), "main")
    old, new = work.git("rev-parse", "HEAD~1").stdout.strip(), work.head()
    names = [f"refs/heads/p/{letter}" for letter in "abc"]
    created = [update(name, old, "") for name in (*names, "refs/heads/moving")]
    api.call(api.refs.UpdateRefs, request(pushed, *created))
    listing = ref_pb2.ListRefsRequest(
        repository=pushed, prefix=b"refs/heads/p/", page_size=1, **options
    )
    pages = [api.call(api.refs.ListRefs, listing)]
    moved = [update(name, new, old) for name in ("refs/heads/moving", "refs/heads/p/b")]
    if "pointing_at" in options:
        moved.pop()
    api.call(api.refs.UpdateRefs, request(pushed, *moved))
    while token := pages[-1].next_page_token:
        listing.page_token = token
        pages.append(api.call(api.refs.ListRefs, listing))
    assert {ref.name.decode() for page in pages for ref in page.refs} == {*names}


@pytest.fixture(scope="module")
def dated(api: Api, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, list[str]]:
    """The path of a repository, and eight of its commits, each newer than the one before."""
    work = WorkTree(tmp_path_factory.mktemp("dated") / "work")
    for day in range(8):
        date = {"GIT_COMMITTER_DATE": f"{1_700_000_000 + day * 86_400} +0000"}
        work.git("commit", "--quiet", "--allow-empty", f"--message={day}", environment=date)
    work.git("push", "--quiet", api.under_test.url("team/dated"), "main")
    return "team/dated", work.git("rev-list", "--reverse", "main").stdout.split()


def by_date(path: str, size: int, *, descending: bool) -> ref_pb2.ListRefsRequest:
    return ref_pb2.ListRefsRequest(
        repository=path,
        prefix=b"refs/heads/p/",
        order=ref_pb2.REF_ORDER_COMMITTER_DATE,
        descending=descending,
        page_size=size,
    )


@settings(deadline=None, max_examples=40)
@given(
    begin=st.lists(_PLACES, min_size=len(DATED), max_size=len(DATED)),
    moves=st.lists(st.tuples(st.sampled_from(DATED), _PLACES), min_size=1, max_size=6),
    size=st.integers(1, 3),
    descending=st.booleans(),
    changes_max=st.sampled_from([2, 10_000]),  # behind that nobody looks which refs moved
)
def test_a_listing_by_date_has_every_ref_and_ends_however_refs_move(
    api: Api,
    dated: tuple[str, list[str]],
    begin: list[int],
    moves: list[tuple[str, int]],
    size: int,
    descending: bool,
    changes_max: int,
) -> None:
    path, commits = dated
    placed = [
        update(name, commits[place], any_old=True) for name, place in zip(DATED, begin, strict=True)
    ]
    api.call(api.refs.UpdateRefs, request(path, *placed))
    listing = by_date(path, size, descending=descending)
    found = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorepo.rpc.edge.grpc.services.refs.ref_pages._CHANGES_MAX", changes_max)
        for name, place in itertools.cycle(moves):  # a write between any two pages, without end
            page = api.call(api.refs.ListRefs, listing)
            found += [ref.name.decode() for ref in page.refs]
            listing.page_token = page.next_page_token
            if not listing.page_token:
                break
            assert len(found) < 2 * len(DATED), "each comes at most twice"
            moved = update(name, commits[place], any_old=True)
            api.call(api.refs.UpdateRefs, request(path, moved))
    assert set(found) == set(DATED)


@pytest.mark.parametrize("descending", [False, True])
def test_a_listing_by_date_has_each_ref_once_when_none_moves(
    api: Api, dated: tuple[str, list[str]], descending: bool
) -> None:
    """Of a fork, whose first revision has refs already, while others are created."""
    path, commits = dated
    placed = zip(DATED, (3, 1, 7, 5), strict=True)
    moved = [update(name, commits[place], any_old=True) for name, place in placed]
    api.call(api.refs.UpdateRefs, request(path, *moved))
    fork = f"{path}-fork-{descending}"
    api.call(
        api.repositories.ForkRepository,
        repository_pb2.ForkRepositoryRequest(path=path, new_path=fork),
    )
    listing = by_date(fork, 1, descending=descending)
    found: list[str] = []
    while not found or listing.page_token:
        page = api.call(api.refs.ListRefs, listing)
        found += [ref.name.decode()[-1] for ref in page.refs]
        listing.page_token = page.next_page_token
        created = update(f"refs/heads/p/new-{len(found)}", commits[4], "")
        api.call(api.refs.UpdateRefs, request(fork, created))
    assert found == list("cdab" if descending else "badc")


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("first", ["", "key", "ahead"])
def test_listing_by_date_is_complete_with_a_page_token_of_unknown_revision(
    api: Api, dated: tuple[str, list[str]], first: str, descending: bool
) -> None:
    """With a token of an older version, or of a node that was ahead of this one."""
    path, commits = dated
    moved = [update(name, commits[3], any_old=True) for name in DATED]
    api.call(api.refs.UpdateRefs, request(path, *moved))
    listing = by_date(path, 2, descending=descending)
    page = api.call(api.refs.ListRefs, listing)
    raw = base64.urlsafe_b64decode(page.next_page_token)
    value = json.loads(raw[8:])
    revisions = struct.pack(">QQQ", page.revision.incarnation, 1, page.revision.counter + 1)
    value["first"] = {"": "", "key": value["after"], "ahead": revisions.hex()}[first]
    token = base64.urlsafe_b64encode(raw[:8] + json.dumps(value).encode()).decode()
    found = []
    while token:
        listing.page_token = token
        page = api.call(api.refs.ListRefs, listing)
        found += [ref.name.decode() for ref in page.refs]
        token = page.next_page_token
    assert found == DATED


def test_refs_are_created_moved_and_deleted_in_one_transaction(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head, first = work.head(), work.git("rev-parse", "HEAD~1").stdout.strip()
    api.call(api.refs.UpdateRefs, request(pushed, update("refs/heads/old", first, ZERO)))
    answer = api.call(
        api.refs.UpdateRefs,
        request(
            pushed,
            update("refs/heads/new", head, ""),
            update("refs/heads/main", first, head),
            update("refs/heads/old", "", first),
        ),
    )
    assert [result.status for result in answer.results] == [ref_pb2.REF_UPDATE_STATUS_OK] * 3
    shown = refs_of(api.under_test.url(pushed))
    assert shown["refs/heads/new"] == head
    assert shown["refs/heads/main"] == first
    assert "refs/heads/old" not in shown
    read = api.call(
        api.refs.GetRef,
        ref_pb2.GetRefRequest(
            repository=pushed,
            name=b"refs/heads/new",
            consistency=common_pb2.Consistency(at_least=answer.revision),
        ),
    )
    assert read.revision == answer.revision


def test_stale_expected_value_changes_nothing_and_reports_the_actual_value(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head, first = work.head(), work.git("rev-parse", "HEAD~1").stdout.strip()
    error = refused(
        api, pushed, update("refs/heads/x", head, ""), update("refs/heads/main", first, first)
    )
    assert (error.code, error.info.reason) == ("ABORTED", "REFERENCE_MISMATCH")
    (mismatch,) = error.detail(errors_pb2.ReferenceMismatch).mismatches
    assert mismatch.name == b"refs/heads/main"
    assert (mismatch.expected_oid, mismatch.actual_oid) == (first, head)
    assert uuid.UUID(error.info.metadata["request_id"])
    assert "refs/heads/x" not in refs_of(api.under_test.url(pushed))


def test_error_for_thousands_of_stale_expected_values_is_truncated_to_fit_one_response(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head = work.head()
    updates = [update(f"refs/heads/none/{n:04}", head, head) for n in range(2000)]
    error = refused(api, pushed, *updates)
    assert error.code == "ABORTED"
    assert "and 1999 more" in error.text
    assert 1 <= len(error.detail(errors_pb2.ReferenceMismatch).mismatches) < 2000


def test_partial_update_reports_a_status_for_each_ref(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head, first = work.head(), work.git("rev-parse", "HEAD~1").stdout.strip()
    answer = api.call(
        api.refs.UpdateRefs,
        request(
            pushed,
            update("refs/heads/fine", head, ""),
            update("refs/heads/main", first, first),
            update("refs/heads/main/below", head, ""),
            allow_partial=True,
        ),
    )
    assert [result.status for result in answer.results] == [
        ref_pb2.REF_UPDATE_STATUS_OK,
        ref_pb2.REF_UPDATE_STATUS_STALE,
        ref_pb2.REF_UPDATE_STATUS_NAME_CONFLICT,
    ]
    assert answer.results[1].actual_old_oid == head
    assert answer.results[2].conflicting_name == b"refs/heads/main"


def test_retried_update_gets_its_original_result(api: Api, pushed: str, work: WorkTree) -> None:
    head = work.head()
    asked = request(pushed, update("refs/heads/once", head, ""), request_id=str(uuid.uuid4()))
    first = api.call(api.refs.UpdateRefs, asked)
    api.call(api.refs.UpdateRefs, request(pushed, update("refs/heads/once", "", head)))
    assert api.call(api.refs.UpdateRefs, asked) == first
    assert "refs/heads/once" not in refs_of(api.under_test.url(pushed))


def test_ref_update_with_a_lost_response_gets_outcome_unknown_and_succeeds_on_retry(
    api: Api, pushed: str, work: WorkTree
) -> None:
    api.under_test.core.answers_lost = 1
    error = refused(api, pushed, update("refs/heads/maybe", work.head(), ""))
    assert error.info.reason == "OUTCOME_UNKNOWN"
    assert error.info.metadata["conclusion"] == "unknown"
    again = request(
        pushed,
        update("refs/heads/maybe", work.head(), ""),
        request_id=error.info.metadata["request_id"],
    )
    answer = api.call(api.refs.UpdateRefs, again)
    assert answer.results[0].status == ref_pb2.REF_UPDATE_STATUS_OK


def test_bad_updates_are_refused_before_they_are_proposed(
    api: Api, pushed: str, work: WorkTree
) -> None:
    head = work.head()
    tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
    proposed = len(api.under_test.core.commands)
    for updates, code, text in [
        ([], "INVALID_ARGUMENT", "must not be empty"),
        ([update("refs/heads/x", head)], "INVALID_ARGUMENT", "needs expected_old_oid"),
        ([update("refs/heads/a..b", head, "")], "INVALID_ARGUMENT", "a..b"),
        ([update("HEAD", head, "")], "INVALID_ARGUMENT", "refs/"),
        ([update("refs/heads/x", "abc", "")], "INVALID_ARGUMENT", "40 hex digits"),
        ([update("refs/heads/x", "z" * 40, "")], "INVALID_ARGUMENT", "40 hex digits"),
        ([update("refs/heads/x", "1" * 40, "")], "NOT_FOUND", "is not in"),
        ([update("refs/heads/x", tree, "")], "INVALID_ARGUMENT", "must point to a commit"),
        ([update("refs/heads/x", head, "")] * 2, "INVALID_ARGUMENT", "twice"),
        ([update("refs/heads/" + "x" * 2000, head, "")], "RESOURCE_EXHAUSTED", "ref_name_bytes"),
    ]:
        error = refused(api, pushed, *updates)
        assert error.code == code, error
        assert text in error.text
    too_many = [update(f"refs/heads/{n}", head, "") for n in range(10_001)]
    error = refused(api, pushed, *too_many)
    assert (error.code, error.info.metadata["limit"]) == (
        "RESOURCE_EXHAUSTED",
        "limits.refs_per_transaction_max",
    )
    assert len(api.under_test.core.commands) == proposed
    assert refused(api, "no/such", update("refs/heads/x", head, "")).code == "NOT_FOUND"


def test_ref_name_conflict_has_a_typed_error_detail(api: Api, pushed: str, work: WorkTree) -> None:
    error = refused(api, pushed, update("refs/heads/main/below", work.head(), ""))
    assert (error.code, error.info.reason) == ("FAILED_PRECONDITION", "REFERENCE_NAME_CONFLICT")
    detail = error.detail(errors_pb2.ReferenceNameConflict)
    assert detail.conflicting_name == b"refs/heads/main"


def test_update_with_the_any_old_flag_overwrites_a_ref_without_an_expected_value(
    api: Api, pushed: str, work: WorkTree
) -> None:
    first = work.git("rev-parse", "HEAD~1").stdout.strip()
    api.call(api.refs.UpdateRefs, request(pushed, update("refs/heads/main", first, any_old=True)))
    assert refs_of(api.under_test.url(pushed))["refs/heads/main"] == first
