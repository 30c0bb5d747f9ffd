"""Bad input of every method of every service: a precise error each, and nothing is written."""

import functools
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass
from google.rpc import status_pb2
from support.api.api_methods import REVISIONS as REVISIONS_OF_READS
from support.api.api_methods import ask, good, reads
from support.api.api_writes import all_methods, call_any, good_writes
from support.git import WorkTree
from support.grpc_api import Api, Refused, push_history, serving_api

from quorepo.v1 import common_pb2, operation_pb2, ref_pb2, repository_pb2

PATH = "team/every-method"
MAX_BYTES = 4 * 1024 * 1024
METHODS = {method.name: method for method in all_methods()}
READS = {method.name: method for method in reads()}
WRITES = sorted(good_writes("", ""))
UNKNOWN_OID = "1" * 40
PLACES = ("repository", "path", "new_path")
BAD_PLACES = ["../up", "/../etc", "a/./b", "a//b", "a/../b", "x" * 5000, "nul\0", "a.git/b"]
NAMES = ("branch", "tag", "names", "name", "default_branch")
BAD_NAMES = [b"a..b", b"\xff\x00", b"/x", b"a b", b"a.lock", b"x" * 70_000, b"refs/heads/.a",
             b"refs/heads/\x7f", b"../../config"]  # fmt: skip
REVISIONS = ("start", "target", "source", "commit", "onto", "upstream")
BAD_REVISIONS = [UNKNOWN_OID.encode(), b"\x00", b"refs/heads/\xff", b"main^{nonsense}", b"../main",
                 b"x" * 100_000]  # fmt: skip
OIDS = ("oid", "new_oid", "expected_old_oid", "expected_oid")
BAD_OIDS = ["zz", "1" * 39, "é" * 40, "x" * 100_000]
PEOPLE = ("author", "committer", "tagger")
# Their calls concern no revision of a repository, and have tests of their own.
OF_NONE = {f"{name}Service" for name in ("Cluster", "User", "Access", "Rule", "Callback", "Audit")}
OF_NONE |= {"BackupService", "ObservationService"}
OF_NONE |= {"MirrorService", "WebhookService", "TierService"}
NOTHING_IS_CHANGED = ("MergeCheck", "UploadPack")


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    return WorkTree(tmp_path_factory.mktemp("every") / "work")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, work: WorkTree) -> Iterator[Api]:
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        push_history(api, work, PATH)
        work.git("push", "--quiet", api.under_test.url(PATH), "v1^{}:refs/heads/other")
        yield api


@pytest.fixture(scope="module")
def sha256(api: Api, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, WorkTree]:
    """The same in a repository of SHA-256; there the histories of `left` and `right` cross."""
    path, folder = f"{PATH}-sha256", tmp_path_factory.mktemp("sha256") / "work"
    work = WorkTree(folder, object_format="sha256")
    request = repository_pb2.CreateRepositoryRequest(
        path=path, default_branch=b"main", object_format=common_pb2.OBJECT_FORMAT_SHA256
    )
    api.call(api.repositories.CreateRepository, request)
    push_history(api, work, path)

    def commit(tree: str, *parents: str) -> str:
        options = [option for parent in parents for option in ("-p", parent)]
        return work.git("commit-tree", f"{tree}^{{tree}}", "-m", tree, *options).stdout.strip()

    old, new = commit("v1", "main"), commit("main", "main")
    left, right = commit("v1", old, new), commit("main", new, old)
    branches = (f"{left}:refs/heads/left", f"{right}:refs/heads/right", "v1^{}:refs/heads/other")
    work.git("push", "--quiet", api.under_test.url(path), *branches)
    return path, work


@pytest.fixture(scope="module")
def world_at(api: Api) -> Callable[[int], list[Any]]:
    """Returns `world`, read once for each length of the log."""
    return functools.cache(lambda _entry_count: world(api))


@pytest.fixture(autouse=True)
def _nothing_is_written(api: Api, world_at: Callable[[int], list[Any]]) -> Iterator[None]:
    before = world_at(len(api.under_test.core.entries))
    yield
    api.under_test.settle()
    assert world(api) == before
    assert api.under_test.uploads() == []


def world(api: Api) -> list[Any]:
    """Everything that a call could have changed."""
    pb = repository_pb2
    return [
        api.call(api.repositories.ListRepositories, pb.ListRepositoriesRequest()),
        api.call(api.repositories.ListDeletedRepositories, pb.ListDeletedRepositoriesRequest()),
        api.call(api.refs.ListRefs, ref_pb2.ListRefsRequest(repository=PATH)),
    ]


def test_every_method_is_classified_as_a_read_a_write_or_an_exception() -> None:
    known = {name for name in METHODS if METHODS[name].containing_service.name not in OF_NONE}
    others = {"Watch", "GetOperation", "ListOperations", "WaitOperation", "CancelOperation"}
    assert known == set(WRITES) | set(READS) | others


@pytest.fixture
def request_(api: Api, work: WorkTree, name: str) -> Any:
    if name in READS:
        return good(READS[name], PATH)
    return good_writes(PATH, work.head())[name]


def spoiled(message: Any, names: tuple[str, ...], bad: Any) -> Iterator[None]:
    """One of the fields is `bad` while the caller has it, in nested messages too."""
    for field in message.DESCRIPTOR.fields:
        if field.message_type is not None and field.message_type.name != "Signature":
            inner = getattr(message, field.name)
            single = [inner] if not field.is_repeated and message.HasField(field.name) else []
            for one in inner if field.is_repeated else single:
                yield from spoiled(one, names, bad)
        if field.name not in names or isinstance(bad, bytes) != (
            field.type == FieldDescriptor.TYPE_BYTES
        ):
            continue
        if isinstance(bad, str) and field.type != FieldDescriptor.TYPE_STRING:
            continue
        before = type(message)()
        before.CopyFrom(message)
        if field.is_repeated:
            getattr(message, field.name).append(bad)
        else:
            setattr(message, field.name, bad)
        yield
        message.CopyFrom(before)


def refused(api: Api, name: str, request: Any) -> Refused:
    """The refusal, which says what and why, and that nothing happened."""
    if name == "BatchUpdateRefs" and not isinstance(
        request, bytes
    ):  # its one transaction has an outcome of its own
        (answer,) = call_any(api, METHODS[name], request)
        (item,) = ref_pb2.BatchUpdateRefsResponse.FromString(answer).items
        error = Refused.of_status(
            status_pb2.Status(
                code=item.error.code, message=item.error.message, details=item.error.details
            )
        )
    else:
        with pytest.raises(Refused) as caught:
            call_any(api, METHODS[name], request)
        error = caught.value
    assert error.info.domain == "quorepo"
    assert error.info.reason not in ("", "INTERNAL")
    assert error.info.metadata["conclusion"] == "rejected"
    assert len(error.text) < 1000, "what was sent does not come back as a whole"
    return error


BAD_INPUT = ("INVALID_ARGUMENT", "NOT_FOUND", "RESOURCE_EXHAUSTED")


@pytest.mark.parametrize("name", WRITES)
def test_repository_path_outside_the_namespace_is_refused(
    api: Api, name: str, request_: Any
) -> None:
    for bad in BAD_PLACES:
        for _ in spoiled(request_, PLACES, bad):
            assert refused(api, name, request_).code in ("INVALID_ARGUMENT", "NOT_FOUND")


@pytest.mark.parametrize("name", WRITES)
def test_ref_name_that_git_refuses_is_refused(api: Api, name: str, request_: Any) -> None:
    for bad in BAD_NAMES:
        for _ in spoiled(request_, NAMES, bad):
            assert refused(api, name, request_).code in BAD_INPUT


@pytest.mark.parametrize("name", WRITES)
def test_unknown_or_malformed_revisions_and_object_ids_are_refused(
    api: Api, name: str, request_: Any
) -> None:
    for bad in BAD_REVISIONS:
        for _ in spoiled(request_, REVISIONS, bad):
            assert refused(api, name, request_).code in BAD_INPUT
    for text in BAD_OIDS:
        for _ in spoiled(request_, OIDS, text):
            assert refused(api, name, request_).code in BAD_INPUT
    for _ in spoiled(request_, ("oid", "new_oid"), UNKNOWN_OID):
        assert refused(api, name, request_).code in BAD_INPUT


@pytest.mark.parametrize("name", WRITES)
def test_blob_or_tree_in_place_of_a_commit_is_refused(
    api: Api, name: str, request_: Any, work: WorkTree
) -> None:
    """Where a commit is meant: a blob, a tree. A tag may point to anything."""
    for what in ("main:README", "main^{tree}"):
        oid = work.git("rev-parse", what).stdout.strip()
        for _ in spoiled(request_, REVISIONS, oid.encode()):
            if name != "CreateTag":
                assert refused(api, name, request_).code == "INVALID_ARGUMENT"
        for _ in spoiled(request_, ("oid", "new_oid"), oid):
            assert refused(api, name, request_).code == "INVALID_ARGUMENT"


@pytest.mark.parametrize("name", WRITES)
def test_invalid_request_ids_identities_and_expected_values_are_refused(
    api: Api, name: str, request_: Any
) -> None:
    for _ in spoiled(request_, ("request_id",), "no-uuid"):
        assert refused(api, name, request_).code == "INVALID_ARGUMENT"
    for field in request_.DESCRIPTOR.fields:
        if field.name in PEOPLE and request_.HasField(field.name):
            for bad in (b"", b"a<b", b"a\nb", b"\0"):
                person = getattr(request_, field.name)
                kept = person.name
                person.name = bad
                assert refused(api, name, request_).code == "INVALID_ARGUMENT"
                person.name = kept
        if field.name == "expected":
            for oid in BAD_OIDS:
                request_.expected.oid = oid
                assert refused(api, name, request_).code in BAD_INPUT
            if name == "CommitFiles":  # only its header is sent here
                continue
            request_.expected.oid = UNKNOWN_OID
            assert refused(api, name, request_).code == "ABORTED"


@pytest.mark.parametrize("name", sorted({*WRITES, *READS}))
def test_unknown_enum_value_is_refused(api: Api, name: str, request_: Any) -> None:
    for field in request_.DESCRIPTOR.fields:
        if field.enum_type is not None and not field.is_repeated:
            setattr(request_, field.name, 99)
            assert refused(api, name, request_).code == "INVALID_ARGUMENT"
            request_.ClearField(field.name)


@pytest.mark.parametrize("name", sorted(READS))
def test_an_unknown_consistency_is_refused(api: Api, name: str, request_: Any) -> None:
    request_.consistency.MergeFromString(b"\x4a\x00")  # an empty message in field 9
    assert refused(api, name, request_).code == "INVALID_ARGUMENT"


@pytest.mark.parametrize("name", sorted(set(METHODS) - {"Watch", "ListRepositories"}))
def test_an_empty_request_is_answered_or_refused_with_a_reason(api: Api, name: str) -> None:
    method = METHODS[name]
    if method.containing_service.name in OF_NONE:
        return  # tests/system/cluster/members/test_membership_refusals.py, tests/edge/access/
    if method.client_streaming:
        assert refused(api, name, b"").code == "INVALID_ARGUMENT"
    elif method.name not in ("ListDeletedRepositories", "ListOperations", "CreateRepository"):
        assert refused(api, name, b"").code in BAD_INPUT


@pytest.mark.parametrize("name", sorted(METHODS))
def test_message_above_four_mebibytes_is_refused(api: Api, name: str) -> None:
    """Refused before it is read as anything, whatever is in it."""
    padding = b"\xfa\x7f" + b"\x80\x80\x80\x02" + bytes(MAX_BYTES)  # a field that nobody knows
    with pytest.raises(Refused) as caught:
        call_any(api, METHODS[name], padding)
    assert caught.value.code == "RESOURCE_EXHAUSTED"
    assert "larger than max" in caught.value.text


@pytest.mark.parametrize("name", sorted(METHODS))
def test_undecodable_request_is_refused(api: Api, name: str) -> None:
    error = refused(api, name, b"\xff\xff\xff")
    assert error.code == "INVALID_ARGUMENT"
    assert "request can't be decoded" in error.text


OF_MEMBERS = sorted(
    name
    for name, method in METHODS.items()
    if method.containing_service.name == "ClusterService"
    and "request_id" in method.input_type.fields_by_name
)


@pytest.mark.parametrize("name", OF_MEMBERS)
def test_invalid_node_names_and_request_ids_are_refused(api: Api, name: str) -> None:
    """Good ones are in tests/system/cluster/members/test_membership_refusals.py."""
    request: Any = GetMessageClass(METHODS[name].input_type)()
    if "node" in METHODS[name].input_type.fields_by_name:
        for bad in ("", "../n", "n 1", "N1", "nul\0", "é", "x" * 5000):
            request.node = bad
            assert refused(api, name, request).code == "INVALID_ARGUMENT"
        request.node = "n1"
    for short in (b"1", bytes(17), bytes(100_000)):
        request.request_id = short
        assert "a request id has 16 bytes" in refused(api, name, request).text


# Answers without one revision of their own, each for a reason.
OF_MANY = {  # each of what they list has its own
    "BatchUpdateRefs": "items",
    "ListDeletedRepositories": "repositories",
    "ListOperations": "operations",
    "ListRepositories": "repositories",
}
MAKE_NONE = ("UploadLfsFile", "DeleteLfsLock")  # files and locks are not part of a revision


def test_every_answer_carries_the_revision_and_every_read_takes_a_consistency() -> None:
    """By the descriptors, so a new method can't do without."""
    for name, method in METHODS.items():
        if method.containing_service.name in OF_NONE or name in MAKE_NONE:
            assert not carries_revision(method.output_type), name
            continue
        answer: Any = method.output_type
        if name in OF_MANY:
            answer = answer.fields_by_name[OF_MANY[name]].message_type
            assert carries_revision(answer), name
        else:
            assert "revision" in first_part(answer), name
        writes = "request_id" in first_part(method.input_type) or name == "BatchUpdateRefs"
        of_operations = name.endswith(("Operation", "Operations")) or name == "Watch"
        of_git = name == "UploadPack"  # git's protocol asks for its own: what it names, or all
        assert writes != (name in READS or name == "MergeCheck" or of_operations) or of_git, name


def carries_revision(message: Any) -> bool:
    """In itself or in what it is made of."""
    return "revision" in message.fields_by_name or any(
        carries_revision(field.message_type)
        for field in message.fields
        if field.message_type is not None and field.message_type.file.package == "quorepo.v1"
    )


def first_part(message: Any) -> set[str]:
    """The fields of a message, of its header or trailer, and of an event."""
    fields = dict(message.fields_by_name)
    for inner in ("header", "trailer", "event"):
        if inner in fields:
            fields.update(fields[inner].message_type.fields_by_name)
    return set(fields)


ANY_OBJECT = {"CheckObjectsExist", "ListRefs"}  # ListRefs: pointing_at


@pytest.mark.parametrize("name", sorted(READS))
def test_read_of_an_object_of_the_wrong_type_is_refused(
    api: Api, name: str, request_: Any, work: WorkTree
) -> None:
    """A blob where a commit or a folder is meant; a commit or a folder where a blob is."""
    commit, blob = (work.git("rev-parse", w).stdout.strip() for w in ("main", "main:README"))
    tree = work.git("rev-parse", "main^{tree}").stdout.strip()
    for _ in spoiled(request_, (*REVISIONS_OF_READS,), blob.encode()):
        if name not in ANY_OBJECT:
            assert refused(api, name, request_).code == "INVALID_ARGUMENT"
    for oid in (commit, tree):
        for _ in spoiled(request_, ("oid",), oid):
            if name != "BatchGetBlobs":  # says "missing" of each
                assert refused(api, name, request_).code == "INVALID_ARGUMENT"


@pytest.mark.parametrize("name", sorted({*READS, "MergeCheck"}))
def test_every_method_works_on_a_sha256_repository(
    api: Api, sha256: tuple[str, WorkTree], request_: Any, name: str
) -> None:
    path, work = sha256
    request = good(READS[name], path) if name in READS else good_writes(path, work.head())[name]
    if "oid" in request.DESCRIPTOR.fields_by_name:
        request.oid = work.git("rev-parse", "main:README").stdout.strip()
    answer = str(ask(api, METHODS[name], request))
    assert not re.search(r'"[0-9a-f]{40}"', answer), "an id of SHA-1"
    assert told(answer) == told(str(ask(api, METHODS[name], request_)))


def told(answer: str) -> set[str]:
    """The names of the fields that an answer has."""
    return set(re.findall(r"^\W*(\w+)(?=:| {)", answer, re.MULTILINE))


def test_criss_cross_merge_check_matches_git_in_a_sha256_repository(
    api: Api, sha256: tuple[str, WorkTree]
) -> None:
    path, work = sha256
    request = operation_pb2.MergeCheckRequest(repository=path, target=b"left", source=b"right")
    (answer,) = ask(api, METHODS["MergeCheck"], request)
    assert len(answer.merge_base_oids) == 2
    work.git("fetch", "--quiet", api.under_test.url(path), "left:left", "right:right")
    assert answer.tree_oid == work.git("merge-tree", "--write-tree", "left", "right").stdout.strip()
