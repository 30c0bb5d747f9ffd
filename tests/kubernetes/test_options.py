"""Pods run with the operator's Secret and certificate, and with the chart's other options."""

import json
import re

import pytest
import yaml
from support.waiting import eventually

from kubernetes.reader import reader_with_cluster

pytestmark = [pytest.mark.system, pytest.mark.slow]

VALUES = {
    "replicas": 4,
    "existingSecret": "git-secrets",
    "tls": {"existingSecret": "company", "api": True},
    "ssh": {"enabled": True, "port": 22},
    "config": {"node": {"stop_delay_s": 1}},
}
HELM = "git deploy/helm/quorepo -n git -f git.yaml"
NEW_KEY = "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
# No controller here gives a cordoned machine its taint, so it would still count for the spread.
CORDON = "node.kubernetes.io/unschedulable:NoSchedule"


def rendered(reader, template, settings):
    text = reader.type(f"helm template {HELM} -s templates/{template} --set {settings}", quiet=True)
    return yaml.safe_load(text)["spec"]


def issue_as_cert_manager_would(reader):
    asked = rendered(
        reader,
        "certificate.yaml",
        "tls.existingSecret=,tls.certManager.enabled=true,tls.certManager.issuerRef.name=a",
    )
    names = ",".join(f"DNS:{name}" for name in asked["dnsNames"])
    reader.type(f"""
        {NEW_KEY} -x509 -subj /CN=company -keyout ca.key -out ca.crt
        {NEW_KEY} -subj /CN=git -keyout tls.key | openssl x509 -req -CA ca.crt -CAkey ca.key \
            -extfile <(echo 'subjectAltName={names}') -out tls.crt
        kubectl -n git create secret generic company --from-file=tls.crt,tls.key,ca.crt
    """)


def scrape_as_prometheus_would(reader, token):
    monitor = rendered(reader, "monitoring.yaml", "monitoring.serviceMonitor.enabled=true")
    tls = monitor["endpoints"][0]["tlsConfig"]
    source, name = tls["ca"]["configMap"], tls["serverName"]
    ca = reader.plane.get("-n", "git", "configmap", source["name"])["data"][source["key"]]
    (reader.home / "scrape.pem").write_text(ca)
    address = reader.plane.get("-n", "git", "pod", "git-quorepo-3")["status"]["podIP"]
    return reader.type(
        f"curl -fsS --cacert scrape.pem --resolve {name}:7422:{address} "
        f"-H 'Authorization: Bearer {token}' https://{name}:7422/metrics",
        quiet=True,
    )


def check_spread_and_budget(reader):
    pods = reader.plane.get("-n", "git", "pods", "-l", "app.kubernetes.io/component=node")["items"]
    machines = reader.plane.get("nodes", *{pod["spec"]["nodeName"] for pod in pods})["items"]
    zones = {machine["metadata"]["labels"]["topology.kubernetes.io/zone"] for machine in machines}
    assert (len(machines), len(zones)) == (len(pods), 3)

    def evict(pod):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return reader.plane.kubectl(
            "create", "--raw", f"/api/v1/namespaces/git/pods/{pod}/eviction", "-f", "-",
            stdin=json.dumps(eviction), check=False,
        )  # fmt: skip

    eventually(lambda: not evict("git-quorepo-0").returncode, what="the first eviction")
    assert "disruption budget" in evict("git-quorepo-1").stderr


def test_user_supplied_secrets_and_certificates_survive_scale_down_and_reinstall(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        (reader.home / "git.yaml").write_text(yaml.safe_dump(VALUES))
        token = "the-token-of-prometheus"
        for command in reader.steps("Argo CD and Flux"):
            if "create secret" in command:
                reader.type(f"""
                    sum=$(printf {token} | sha256sum | cut -c-64)
                    echo "prometheus = {{ role = 'read', sha256 = '$sum' }}" >> new/secrets/tokens
                """)
        issue_as_cert_manager_would(reader)
        notes = reader.type(f"helm install {HELM} --wait")
        commands = re.search(r"first push:\n\n(.*?)\n\n", notes, re.DOTALL)[1]
        assert "[new branch]" in reader.type(commands)
        # The nodes ask each other through the API, so each must accept the others' certificate.
        eventually(lambda: reader.type("quorepo cluster health || true").startswith("healthy"))
        assert "quorepo_raft_role" in scrape_as_prometheus_would(reader, token)

        reader.type("""
            ssh-keygen -q -t ed25519 -N '' -f key
            quorepo user add alice --role read >/dev/null && quorepo user key add alice key.pub
            export GIT_SSH_COMMAND="ssh -F none -i $HOME/key -o IdentitiesOnly=yes \
                -o UserKnownHostsFile=$HOME/known -o StrictHostKeyChecking=accept-new"
        """)
        listing = "git ls-remote git@git-quorepo.git.svc.cluster.local:team/hello"
        assert "refs/heads/main" in reader.type(listing)

        reader.type(f"helm upgrade {HELM} --set replicas=3 --wait")
        assert "git-quorepo-3" not in reader.type("quorepo node list")
        reader.type("kubectl -n git delete pvc data-git-quorepo-3")

        reader.type("helm uninstall git -n git --wait")
        nodes = "-l app.kubernetes.io/component=node"  # the last hook's pod stays, for its log
        reader.type(f"kubectl -n git wait --for=delete pod {nodes} --timeout=2m")
        reader.type(f"helm install {HELM} --set replicas=3 --wait")
        assert "refs/heads/main" in reader.type(listing)
        check_spread_and_budget(reader)


def test_pods_with_mtls_become_ready_and_a_drain_never_colocates_two(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        next(reader.steps("Install"))  # writes git.yaml
        reader.type(f"kubectl taint node machine-{{3,4,5}} {CORDON}")
        own_ca = "config.http.tls.client_ca_file=/var/lib/quorepo/tls/ca.pem"
        reader.type(f"helm install {HELM} --create-namespace --wait --set {own_ca}")
        for claim in reader.plane.get("-n", "git", "pvc")["items"]:
            options = claim["metadata"]["annotations"]["argocd.argoproj.io/sync-options"]
            assert options == "Prune=false,Delete=false"

        def pod():
            return reader.plane.get("-n", "git", "pod", "git-quorepo-0")

        machine = pod()["spec"]["nodeName"]
        reader.type(f"kubectl taint node {machine} {CORDON}")
        reader.type("kubectl -n git delete pod git-quorepo-0")
        reader.type("kubectl -n git wait --for=create pod/git-quorepo-0")
        (refusal,) = eventually(lambda: pod()["status"].get("conditions"), what="the scheduler")
        assert "topology spread constraints" in refusal["message"]
        reader.type(f"kubectl taint node {machine} {CORDON}-")
        reader.type("kubectl -n git wait --for=condition=Ready pod/git-quorepo-0 --timeout=2m")
        assert pod()["spec"]["nodeName"] == machine


def test_one_host_schedules_two_of_three_pods_by_default_and_all_with_schedule_anyway(tmp_path):
    with reader_with_cluster(tmp_path) as reader:
        next(reader.steps("Install"))  # writes git.yaml
        reader.type(f"kubectl taint node machine-{{1,2,3,4,5}} {CORDON}")
        reader.type(f"helm install {HELM} --create-namespace --wait --set spread.machinesMin=0")

        reader.type(f"helm upgrade {HELM}")
        wait = "kubectl -n git wait --timeout=2m --for=condition"
        eventually(
            lambda: "met" in reader.type(f"{wait}=PodScheduled=false pod/git-quorepo-2 || :")
        )
        reader.type(f"{wait}=Ready pod/git-quorepo-0 pod/git-quorepo-1")

        reader.type(f"helm upgrade {HELM} --set spread.hosts=ScheduleAnyway --wait")
        reader.type("kubectl -n git rollout status statefulset/git-quorepo")
