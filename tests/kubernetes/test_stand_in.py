"""The stories prove something only if the stand-in is as strict with a pod as a kubelet is."""

import json

import pytest
from support.waiting import eventually

from kubernetes.cluster import running_cluster
from kubernetes.node.fields import unknown

LOOK_AROUND = """
import json, os, socket, time
facts = dict(line.split(":\\t") for line in open("/proc/self/status").read().splitlines())
print(json.dumps({
    "pid": os.getpid(), "user": [os.getuid(), os.getgid(), *os.getgroups()],
    "capabilities": int(facts["CapBnd"], 16), "host": socket.gethostname(),
    "writable": [p for p in ("/", "/tmp", "/var/lib/quorepo", "/data") if os.access(p, os.W_OK)],
    "greeting": os.environ["GREETING"], "api": socket.gethostbyname("kubernetes.default.svc"),
    "token": oct(os.stat("/var/run/secrets/kubernetes.io/serviceaccount/token").st_mode),
}), flush=True)
time.sleep(600)
"""
CONTAINER = {
    "name": "main", "image": "any", "command": ["python", "-c", LOOK_AROUND],
    "env": [
        {"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "WORD", "valueFrom": {"secretKeyRef": {"name": "words", "key": "first"}}},
        {"name": "GREETING", "value": "$(WORD) $(POD) $$(POD) $(UNSET)"},
    ],
    "securityContext": {"readOnlyRootFilesystem": True},
    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    "livenessProbe": {"tcpSocket": {"port": 1}, "failureThreshold": 1},
}  # fmt: skip
SPEC = {
    "containers": [CONTAINER], "volumes": [{"name": "data", "emptyDir": {}}],
    "securityContext": {"runAsUser": 7, "fsGroup": 8}, "terminationGracePeriodSeconds": 1,
}  # fmt: skip


def test_unsupported_pod_field_is_reported():
    assert list(unknown(SPEC)) == []
    strange = {**SPEC, "dnsPolicy": "None", "containers": [{**CONTAINER, "stdin": True}]}
    assert sorted(unknown(strange)) == ["spec.containers.stdin", "spec.dnsPolicy=None"]


@pytest.mark.slow
def test_fake_kubelet_isolates_a_container_runs_its_probes_and_kills_it(tmp_path):
    with running_cluster(tmp_path) as plane:
        plane.make_namespace("other")
        plane.kubectl("label", "namespace", "other", "pod-security.kubernetes.io/enforce-")
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "one"}, "spec": SPEC}
        plane.kubectl("-n", "other", "create", "-f", "-", stdin=json.dumps(pod))
        secret = "secret", "generic", "words", "--from-literal=first=hello"
        plane.kubectl("-n", "other", "create", *secret)  # the pod has waited for it

        def last_end():
            containers = plane.get("-n", "other", "pod/one")["status"].get("containerStatuses")
            return containers and containers[0]["lastState"].get("terminated")

        assert eventually(last_end)["exitCode"] == 137, "PID 1 gets no SIGTERM that it ignores"
        assert json.loads(plane.kubectl("-n", "other", "logs", "--previous", "one").stdout) == {
            "pid": 1, "user": [7, 10001, 8], "capabilities": 0, "host": "one",
            "writable": ["/data"], "greeting": "hello one $(POD) $(UNSET)", "api": "10.96.0.1",
            "token": "0o100640",
        }  # fmt: skip
