"""The commands of docs/kubernetes.md that need a node's volume, the stores, or a second site.

The tests share one release with an encrypted backup and tier. Each leaves it with three voters.
The test of the second site comes last, because its learners stay.
"""

import json
import secrets
from pathlib import Path

import pytest
import yaml
from support.waiting import eventually

from kubernetes.cluster import running_cluster
from kubernetes.reader import Reader, sections
from kubernetes.store import running_store

pytestmark = [pytest.mark.system, pytest.mark.slow]

URL = "https://git-quorepo.git.svc.cluster.local:7420/team/hello"
PODS = [f"git-quorepo-{number}" for number in range(3)]


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    folder = tmp_path_factory.mktemp("maintenance")
    with running_cluster(folder) as plane, running_store(plane, folder / "bucket") as bucket:
        reader = Reader(plane)
        make_namespaces(plane)
        # The first step of a section writes its files of values.
        next(installing := reader.steps("Install"))
        next(reader.steps("Expire the backup and the tier"))
        stores = {
            name: {"url": bucket.format(name), "key_file": f"/etc/quorepo/keys/{name}"}
            for name in ("backup", "tier")
        }
        add_values(reader, "git.yaml", stores, **values_in(reader, "expire.yaml"))
        list(installing)
        reader.follow("The first push", "Work on a node's volume")
        yield reader


def make_namespaces(plane):
    def keys_of(user):
        return {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": f"secret-of-{user}"}

    wanted = {
        "git-keys": {"backup": secrets.token_hex(32), "tier": secrets.token_hex(32)},
        "git-store": keys_of("node"),
        "git-store-expire": keys_of("operator"),
    }
    for namespace in ("git", "far"):
        plane.make_namespace(namespace)
        for name, data in wanted.items():
            create(plane, namespace, "Secret", name, stringData=data)


def create(plane, namespace, kind, name, **fields):
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
    plane.kubectl("-n", namespace, "create", "-f", "-", stdin=json.dumps(manifest))


def values_in(reader, name):
    return yaml.safe_load((reader.home / name).read_text())


def add_values(reader, name, stores, **more):
    values = values_in(reader, name) | more
    values["config"] = {**values.get("config", {}), **stores, "node": {"stop_delay_s": 0}}
    values |= {"keysSecret": "git-keys", "credentialsSecret": "git-store"}
    (reader.home / name).write_text(yaml.safe_dump(values))


def volume(reader, claim):
    name = reader.plane.get("-n", "git", "pvc", claim)["spec"]["volumeName"]
    return Path(reader.plane.get("pv", name)["spec"]["hostPath"]["path"])


def pod_status(reader, name):
    return reader.plane.get("-n", "git", "pod", name)["status"]


def push(reader, url=URL):
    """Pushes a new commit to main, and returns its id."""
    reader.git("commit", "--allow-empty", "-m", "more")
    reader.git("push", url, "main")
    return reader.git("rev-parse", "main").stdout.strip()


def served(reader, url=URL):
    return reader.git("ls-remote", url, "refs/heads/main").stdout.split()[0]


def members(reader):
    return {node["name"]: node["member"] for node in reader.status()["nodes"]}


def wait_for_three_voters(reader):
    for pod in PODS:
        reader.type(f"quorepo node wait {pod}")
    reader.type("kubectl -n git wait --for=condition=Ready pod/git-quorepo-{0,1,2} --timeout=200s")
    assert [name for name, role in members(reader).items() if role == "voter"] == PODS


def paste_again(reader, *headings):
    """Checks that the commands of these sections delete no claim once their procedure is over."""
    for heading in headings:
        [command] = [text for _, text in sections()[heading] if "delete pvc" in text]
        command = command.removeprefix("$ ").partition("\n…")[0]
        printed = reader.type(f"set +e +o pipefail\n{command}\ntrue")
        assert '"git-quorepo-hold" not found' in printed
        assert "deleted" not in printed


def test_offline_command_is_refused_while_the_node_runs(reader):
    for command, refusal in {
        "restore --yes": "a node or another restore runs on",
        "cluster recover --force": "a node runs on",
        "node export /tmp/export": "a node runs on",
    }.items():
        printed = reader.type(f"maintain git 0 '{command}' || echo exit code $?")
        assert refusal in printed
        assert printed.endswith("exit code 5\n")


def test_one_pods_repositories_can_be_exported_while_the_other_pods_accept_pushes(reader):
    asked = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create(reader.plane, "git", "PersistentVolumeClaim", "spare", spec=asked)
    before = push(reader)
    assert served(reader, URL.replace("git-quorepo", "git-quorepo-1.git-quorepo-peers")) == before
    for command in reader.steps("Export a node", instead=[("=spare && \\\n    ", "=spare\n$ ")]):
        if "delete configmap" in command:
            assert "running" in pod_status(reader, PODS[1])["initContainerStatuses"][0]["state"]
            push(reader)
    exported = volume(reader, "spare") / "git-quorepo-1/team/hello.git"
    assert reader.git(f"--git-dir={exported}", "rev-parse", "main").stdout.strip() == before
    wait_for_three_voters(reader)


def test_node_with_a_disk_error_marker_starts_once_the_marker_is_cleared(reader):
    (volume(reader, "data-git-quorepo-1") / "data/disk-error").write_text("at noon: a test\n")

    def has_refused():
        found = reader.plane.kubectl("-n", "git", "get", "pod", PODS[1], "-o", "json", check=False)
        return "quorepo node clear-disk-error" in found.stdout

    reader.type("kubectl -n git delete pod git-quorepo-1")
    eventually(has_refused, what="the node's refusal, in the pod's status")
    reader.follow("Clear the note of a disk error")
    wait_for_three_voters(reader)


def test_expiry_cronjob_deletes_with_its_own_credentials(reader):
    gone = URL.replace("hello", "gone")
    reader.type("quorepo tier enable --yes && quorepo repo create team/gone")
    push(reader, gone)
    reader.type("quorepo tier evict team/gone --yes")
    reader.type("quorepo repo delete team/gone --yes && quorepo repo purge team/gone --yes")
    reader.follow("Expire the backup and the tier")
    assert "deleted: 1 files" in reader.type("kubectl -n git logs job/expire-now -c tier")


def test_cluster_that_lost_its_majority_is_recovered_from_one_pod_and_the_others_rejoin(reader):
    old, pushed = reader.status()["cluster_id"], push(reader)
    reader.follow("Hold all nodes", "Recover from a lost majority", "Start the new cluster")
    wait_for_three_voters(reader)
    paste_again(
        reader, "Start the new cluster", "The release is still there", "The first site returns"
    )
    assert reader.status()["cluster_id"] != old
    assert served(reader) == pushed
    push(reader)


def test_uninstalled_cluster_is_restored_from_its_backup_into_a_new_helm_release(reader):
    pushed = push(reader)
    reader.type("quorepo backup now")
    reader.follow("Uninstall", "The release is gone", "Run the restore")
    assert "data" not in reader.plane.get("-n", "git", "configmap", "git-quorepo-cluster")
    reader.follow("Start the new cluster")
    for command in reader.steps("The first push"):  # the new token and the new CA
        if command.startswith("quorepo"):
            break
    wait_for_three_voters(reader)
    record = reader.plane.get("-n", "git", "configmap", "git-quorepo-cluster")["data"]
    assert record["cluster-id"] == reader.status()["cluster_id"]
    assert served(reader) == pushed
    push(reader)


def test_a_second_site_takes_over_and_the_first_returns(reader):
    far = URL.replace("git-quorepo.git", "far-quorepo.far")
    config = values_in(reader, "git.yaml")["config"]
    for command in reader.steps("A second site"):
        if command.startswith("helm install"):
            add_values(reader, "far.yaml", config)
    assert members(reader)["far-quorepo-0"] == "learner"
    pushed = push(reader)
    reader.type("quorepo backup now")

    reader.follow("Hold all nodes", "Take over")
    reader.type("kubectl -n far wait --for=condition=Ready pod/far-quorepo-0 --timeout=200s")
    assert served(reader, far) == pushed
    pushed = push(reader, far)
    grown = values_in(reader, "far.yaml") | {"replicas": 3, "join": []}
    (reader.home / "far.yaml").write_text(yaml.safe_dump(grown))
    reader.type("helm upgrade far deploy/helm/quorepo -n far -f far.yaml --wait")
    far_pods = [pod.replace("git", "far") for pod in PODS]

    reader.follow("The first site returns")
    reader.type("kubectl -n git wait --for=condition=Ready pod/git-quorepo-{0,1,2} --timeout=200s")
    assert members(reader) == dict.fromkeys(far_pods, "voter") | dict.fromkeys(PODS, "learner")
    for pod in PODS:
        reader.type(f"quorepo node promote {pod} --yes")
    for pod in far_pods:
        reader.type(f"quorepo node demote {pod} --yes")
    wait_for_three_voters(reader)
    assert served(reader) == pushed
