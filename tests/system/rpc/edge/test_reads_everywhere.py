"""Every read of the API answers on every node, as fresh as it was asked to be, and all the same."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import grpc
import pytest
from support.api.api_calls import METHODS, Call, invoke
from support.api.api_methods import good, reads
from support.api.api_writes import good_writes
from support.demo import Demo
from support.git import WorkTree
from support.grpc_api import Refused

from quorepo.v1 import common_pb2, repository_pb2

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]

PATH = "reads/everywhere"
MERGE_CHECK = "OperationService/MergeCheck"
READS = {f"{method.containing_service.name}/{method.name}": method for method in reads()}
# They tell of many repositories, or of none: no revision says how fresh that is.
REFUSE_AT_LEAST = (
    "RepositoryService/CheckRepositoryExists",
    "RepositoryService/ListDeletedRepositories",
    "RepositoryService/ListRepositories",
)
LINEARIZABLE = common_pb2.Consistency(linearizable=common_pb2.Consistency.Linearizable())
LOCAL = common_pb2.Consistency(local=common_pb2.Consistency.Local())

Channels = dict[str, grpc.Channel]


@pytest.fixture(scope="module")
def cluster(request, shared_cluster) -> Demo:
    """No test here changes the nodes, so all keep the same ones."""
    return shared_cluster.get(request.session.testsfailed)


@pytest.fixture(scope="module")
def channels(cluster: Demo, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Channels]:
    """To each node of a cluster with a repository, and one that was deleted."""
    work = WorkTree(tmp_path_factory.mktemp("reads") / "work")
    work.commit("first", {"README": "hello\n", "src/a.txt": "a\n"})
    work.git("tag", "--annotate", "--message=release", "v1")
    work.git("branch", "other")
    work.commit("second", {"src/b.txt": "b\n"})
    for path in (PATH, f"{PATH}-deleted"):
        work.git("push", "--quiet", cluster.url("n1", path), "main", "other", "v1")
    made = {name: grpc.insecure_channel(node.grpc) for name, node in cluster.nodes.items()}
    delete = repository_pb2.DeleteRepositoryRequest(path=f"{PATH}-deleted")
    invoke(made["n1"], cluster.token, Call("RepositoryService/DeleteRepository", delete))
    yield made
    for channel in made.values():
        channel.close()


def request_of(name: str, consistency: common_pb2.Consistency) -> Any:
    request = (
        good_writes(PATH, "")["MergeCheck"] if name == MERGE_CHECK else good(READS[name], PATH)
    )
    if name == "CommitService/CheckObjectsExist":
        request.revisions.append(b"main")
    if name == "RepositoryService/ListRepositories":
        request.path_prefix = PATH
    if name == "RepositoryService/ListDeletedRepositories":
        request.below = f"{PATH}-deleted"
    request.consistency.CopyFrom(consistency)
    return request


def write(cluster: Demo, channels: Channels, text: str) -> common_pb2.Consistency:
    """Changes the repository; what it is to be read with, to show that at least."""
    update = repository_pb2.UpdateRepositoryRequest(path=PATH, description=text)
    call = Call("RepositoryService/UpdateRepository", update)
    answer = invoke(channels["n1"], cluster.token, call)
    return common_pb2.Consistency(at_least=answer.revision)


def assert_same(answers):
    """Without a public name, only the clone URLs differ between nodes."""
    urls = [one for one in answers if isinstance(one, repository_pb2.GetRepositoryResponse)]
    for answer in urls:
        answer.http_url = answer.http_url.split("/", 3)[3]
        answer.ssh_url = answer.ssh_url.split("/", 3)[3]
    assert answers == [answers[0]] * len(answers)


def test_every_method_with_a_consistency_field_is_covered_by_these_tests() -> None:
    taking = {n for n, m in METHODS.items() if "consistency" in m.input_type.fields_by_name}
    assert taking == {*READS, MERGE_CHECK}


@pytest.mark.parametrize("name", [*READS, MERGE_CHECK])
def test_all_nodes_answer_the_same_right_after_a_write(
    cluster: Demo, channels: Channels, name: str
) -> None:
    for level in ("linearizable",) if name in REFUSE_AT_LEAST else ("linearizable", "at_least"):
        at_least = write(cluster, channels, f"{name} {level}")
        fresh = at_least if level == "at_least" else LINEARIZABLE
        answers = [
            invoke(channel, cluster.token, Call(name, request_of(name, consistency)))
            for consistency in (fresh, LOCAL)
            for channel in channels.values()
        ]
        assert_same(answers)


def test_point_in_time_reads_give_the_same_response_on_every_node(
    cluster: Demo, channels: Channels
) -> None:
    address, refused = f"{PATH}.git/at/{datetime.now(UTC).isoformat()}", set()
    for name in (*READS, MERGE_CHECK):
        request = request_of(name, LOCAL)
        for field in {"repository", "path"} & {each.name for each, _ in request.ListFields()}:
            if getattr(request, field) == PATH:
                setattr(request, field, address)
                try:
                    answers = [
                        invoke(channel, cluster.token, Call(name, request))
                        for channel in channels.values()
                    ]
                    assert_same(answers)
                except grpc.RpcError:
                    refused.add(name.partition("/")[2])
    assert refused == {"GetRepositoryChecksum", "ListLfsFiles", "ListLfsLocks"}


@pytest.mark.parametrize("name", REFUSE_AT_LEAST)
def test_consistency_at_least_option_is_refused_unless_the_call_targets_one_repository(
    cluster: Demo, channels: Channels, name: str
) -> None:
    at_least = write(cluster, channels, name)
    for channel in channels.values():
        with pytest.raises(grpc.RpcError) as caught:
            invoke(channel, cluster.token, Call(name, request_of(name, at_least)))
        refused = Refused(caught.value)
        assert refused.code == "INVALID_ARGUMENT"
        assert refused.text.startswith("consistency.at_least needs one repository")
