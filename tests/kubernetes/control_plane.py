"""The real etcd, API server and controllers of Kubernetes, with helm and kubectl to use them.

The programs see a home and a kubeconfig of their own, and nothing of the machine's environment.
"""

import contextlib
import json
import secrets
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from support.demo import free_base_port
from support.waiting import PATIENCE_S, eventually

from kubernetes.node.network import SERVICE_RANGE

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/helm/quorepo"
PROGRAMS = ROOT / "build/kubernetes/bin"


def need_programs() -> None:
    if not (PROGRAMS.parent / ".complete").exists():
        pytest.skip("the programs of Kubernetes are not there: run `make kubernetes`")


class ControlPlane:
    """Use as a context manager. The servers listen on loopback.

    Args:
        controllers: those that run, beside the scheduler. With none, only the API server runs.
        enter: the words before each command line that take it into a network namespace.
    """

    def __init__(
        self, folder: Path, controllers: Sequence[str] = (), enter: Sequence[str] = ()
    ) -> None:
        self.folder = folder
        self.certificate = folder / "apiserver.crt"  # the server's own, and its CA
        self.token = secrets.token_hex(16)  # of the cluster's administrator
        self.port = free_base_port(1)
        self.environment = {
            "PATH": f"{PROGRAMS}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(folder / "home"),
            "KUBECONFIG": str(folder / "kubeconfig"),
        }
        self._controllers = controllers
        self.enter = list(enter)
        self._servers = contextlib.ExitStack()

    def __enter__(self) -> ControlPlane:
        (self.folder / "home").mkdir(parents=True)
        self.folder.chmod(0o700)
        self._write_credentials()
        try:
            self._start_servers()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.close()

    def _write_credentials(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        (self.folder / "accounts.key").write_bytes(key)
        (self.folder / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        server = {
            "server": f"https://127.0.0.1:{self.port}",
            "certificate-authority": str(self.certificate),
        }
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "kubeconfig").touch(0o600)
        (self.folder / "kubeconfig").write_text(json.dumps(config))

    def _start_servers(self) -> None:
        etcd = "unix://etcd:1"  # a file in the folder; etcd wants the form of host and port
        self._start(
            "etcd", "--data-dir=etcd", "--unsafe-no-fsync", "--listen-peer-urls=unix://etcd:2",
            f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}",
        )  # fmt: skip
        eventually((self.folder / "etcd:1").exists, what="etcd")
        api = self._start(
            "kube-apiserver", f"--etcd-servers={etcd}", "--cert-dir=.",
            "--bind-address=127.0.0.1", f"--secure-port={self.port}",
            "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
            f"--service-cluster-ip-range={SERVICE_RANGE}",
            "--authorization-mode=RBAC", "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--allow-privileged",  # so that only Pod Security refuses such a pod
            "--enable-priority-and-fairness=false",
            "--kubelet-preferred-address-types=InternalIP",
            "--watch-cache=false",  # the cache needs reports of progress that this etcd lacks
        )  # fmt: skip

        def ready() -> bool:
            if api.poll() is not None:
                raise RuntimeError((self.folder / "kube-apiserver.log").read_text()[-3000:])
            return not self.kubectl("get", "--raw=/readyz", check=False).returncode

        eventually(ready, what="the API server")
        if self._controllers:
            self._start(
                "kube-controller-manager", "--kubeconfig=kubeconfig", "--secure-port=0",
                "--leader-elect=false", f"--controllers={','.join(self._controllers)}",
                f"--root-ca-file={self.certificate}", "--flex-volume-plugin-dir=plugins",
            )  # fmt: skip
            self._start(
                "kube-scheduler", "--kubeconfig=kubeconfig", "--secure-port=0",
                "--leader-elect=false",
            )  # fmt: skip

    def _start(self, program: str, *options: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{program}.log").open("ab") as log:
            server = subprocess.Popen(
                [*self.enter, PROGRAMS / program, *options], cwd=self.folder,
                env={**self.environment, "GOGC": "400"},  # memory for CPU time
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._servers.callback(server.wait)
        self._servers.callback(server.kill)
        return server

    def run(
        self, *argv: str | Path, stdin: str = "", check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*self.enter, *argv], input=stdin, env=self.environment, cwd=ROOT,
            capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False,
        )  # fmt: skip
        assert not check or done.returncode == 0, f"{argv}\n{done.stdout}{done.stderr}"
        return done

    def helm(self, *arguments: str | Path, **how) -> subprocess.CompletedProcess[str]:
        return self.run("helm", *arguments, **how)

    def kubectl(self, *arguments: str | Path, **how) -> subprocess.CompletedProcess[str]:
        return self.run("kubectl", *arguments, **how)

    def get(self, *arguments: str) -> dict:
        """The answer of `kubectl get`."""
        return json.loads(self.kubectl("get", *arguments, "--output=json").stdout)

    def make_namespace(self, name: str) -> None:
        """The namespace admits only pods of the Pod Security level `restricted`."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        made = [
            {"kind": "Namespace", "metadata": {"name": name, "labels": labels}},
            {"kind": "ServiceAccount", "metadata": {"name": "default", "namespace": name}},
        ]
        documents = "\n".join(json.dumps({"apiVersion": "v1", **one}) for one in made)
        self.kubectl("apply", "--server-side", "--filename=-", stdin=documents)
