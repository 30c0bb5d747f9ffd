"""The chart's pods run, and the commands of docs/kubernetes.md do what the page says."""

import re
from pathlib import Path

import pytest
from support.nodes.manual_pages import page
from support.waiting import eventually

from kubernetes.node.network import cable_of
from kubernetes.reader import reader_with_cluster, sections

pytestmark = pytest.mark.system

URL = "https://git-quorepo.git.svc.cluster.local:7420/team/hello"
INSTALL = "helm install git deploy/helm/quorepo -n git -f git.yaml --wait"
HOOK_LOG = "kubectl -n git logs job/git-quorepo-shrink"


def pods(reader):
    """The pods of the nodes, by their ordinal."""
    found = reader.plane.get("-n", "git", "pods", "-l", "app.kubernetes.io/component=node")
    return {int(pod["metadata"]["name"].rpartition("-")[2]): pod for pod in found["items"]}


def addresses(reader):
    return {pod["status"]["podIP"] for pod in pods(reader).values()}


def log_of(reader, number):
    return reader.plane.kubectl("-n", "git", "logs", f"git-quorepo-{number}", check=False).stdout


def check_cluster(reader, size):
    """All pods are members, none has crashed, and each serves every acknowledged push."""
    names = {f"git-quorepo-{number}" for number in range(size)}
    assert {node["name"] for node in reader.status()["nodes"]} == names
    running, main = pods(reader), reader.git("rev-parse", "main").stdout.strip()
    assert sorted(running) == list(range(size))
    for number, pod in running.items():
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, number
        only_there = f"http.curloptResolve={URL.split('/')[2]}:{pod['status']['podIP']}"
        listed = reader.git("-c", only_there, "ls-remote", "--refs", URL).stdout
        refs = {ref: oid for oid, ref in map(str.split, listed.splitlines())}
        assert refs.items() >= {"refs/heads/main": main, **reader.pushed}.items()


def upgrade_under_pushes(reader):
    before = addresses(reader)
    with reader.pushing(URL) as failures:
        reader.follow("Upgrade")
    assert failures == []
    assert not before & addresses(reader), "every pod was replaced, and has a new address"


def refuse_a_wrong_configuration(reader):
    wrong = "--set config.limits.push_bytes_max=lots,config.backup.ulr=a"
    reader.type(f"! {INSTALL.replace('install', 'upgrade')} {wrong}")
    said = reader.type(f"{HOOK_LOG} -c config")
    assert "limits.push_bytes_max: " in said
    assert "unknown key 'backup.ulr'" in said
    nodes = reader.plane.get("-n", "git", "statefulset", "git-quorepo")
    assert nodes["metadata"]["generation"] == 1


def test_documented_install_first_push_and_upgrade_under_pushes_work(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        reader.follow("Install")
        notes = reader.plane.helm("get", "notes", "git", "-n", "git").stdout
        commands = re.search(r"The way to the first push:\n\n(.*?)\n\n", notes, re.DOTALL)[1]
        assert "[new branch]" in reader.type(commands)
        reader.follow("Check the cluster")
        refuse_a_wrong_configuration(reader)
        upgrade_under_pushes(reader)
        assert "no member has to go" in reader.type(f"{HOOK_LOG} -c quorepo")
        check_cluster(reader, 3)
        one_pod = re.search(r"`(quorepo cluster health --context .*?)`", page("kubernetes.md"))[1]
        assert "healthy" in reader.type(one_pod)


def grow(reader):
    """Follows the section up to its second change of `replicas`; returns its other steps."""
    steps = reader.steps("Grow and shrink")
    next(command for command in steps if "replicas: 3" in command)
    return steps


def restore(reader):
    reader.give_a_backup()
    reader.type("helm upgrade git deploy/helm/quorepo -n git -f git.yaml --wait")
    reader.type("quorepo backup now")
    before = reader.status()["cluster_id"]
    reader.follow("Work on a node's volume", "Hold all nodes", "The release is still there")
    reader.follow("Run the restore", "Start the new cluster")
    assert reader.status()["cluster_id"] != before
    check_cluster(reader, 3)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_cluster_survives_scaling_upgrade_volume_loss_restore_and_reinstall(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        reader.follow("Install", "The first push")
        with reader.pushing(URL) as failures:
            shrinking = grow(reader)
        assert failures == []
        check_cluster(reader, 5)
        upgrade_under_pushes(reader)
        check_cluster(reader, 5)
        with reader.pushing(URL) as failures:
            reader.follow("A lost volume")
        assert failures == []
        check_cluster(reader, 5)
        with reader.pushing(URL):  # the page says that one can fail; none may be lost
            list(shrinking)
        check_cluster(reader, 3)
        restore(reader)
        grow(reader)
        check_cluster(reader, 5)

        next(command for command in reader.steps("Uninstall") if "delete pvc" in command)
        reader.type(INSTALL)
        check_cluster(reader, 5)


@pytest.mark.slow
def test_new_cluster_installs_with_an_existing_secret_after_an_uninstall(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        reader.follow("Install", "Uninstall", "Argo CD and Flux")
        reader.type(f"{INSTALL} --set existingSecret=git-secrets")
        reader.follow("The first push", instead=[("git-quorepo-secrets", "git-secrets")])
        check_cluster(reader, 3)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_three_empty_pods_bootstrap_no_second_cluster_while_two_members_are_cut_off(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        reader.follow("Install", "The first push")
        grow(reader)
        for number in (3, 4):
            cable = cable_of(pods(reader)[number]["status"]["podIP"])
            reader.plane.run("ip", "link", "set", cable, "down")
        lost = "git-quorepo-{0,1,2}"
        reader.type(f"kubectl -n git delete pvc data-{lost} --wait=false")
        reader.type(f"kubectl -n git delete pod {lost}")
        for number in range(3):
            eventually(lambda n=number: "but a cluster is on record" in log_of(reader, n))
        waited = reader.type(
            f"! kubectl -n git wait --for=condition=Ready pod/{lost} --timeout=15s"
        )
        assert waited.count("timed out") == 3
        assert reader.git("ls-remote", URL, check=False).returncode
        for job in ("webhooks", "expiry"):
            waits = log_of(reader, 0).count(f'"background job waits" name={job} ')
            assert waits <= 1, "the reason must stay in sight"

        # The way out is the page's recovery, here on a pod that is no founder.
        of_five = [("{0,1,2}", "{0..4}"), ("{1,2}", "{0,1,2,4}")]
        on_pod_3 = [("git 0", "git 3"), ("git-quorepo-0", "git-quorepo-3")]
        reader.follow(
            "Work on a node's volume", "Hold all nodes", "Recover from a lost majority",
            "Start the new cluster", instead=of_five + on_pod_3,
        )  # fmt: skip
        check_cluster(reader, 5)


def test_every_documented_section_with_commands_has_a_test():
    tests = "".join(file.read_text() for file in Path(__file__).parent.glob("test_*.py"))
    with_commands = [name for name, blocks in sections().items() if "console" in dict(blocks)]
    assert len(with_commands) > 10
    assert [name for name in with_commands if f'"{name}"' not in tests] == []
