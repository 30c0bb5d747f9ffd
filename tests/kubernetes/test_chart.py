"""What the chart renders, as a real API server and the node's own checks judge it. No pod runs."""

import base64
import hashlib
import json
import re
import shutil
import subprocess
import tomllib

import pytest
import yaml
from support.commands import run_quorepo
from support.nodes.manual_pages import page

from kubernetes.control_plane import CHART, ROOT
from quorepo.cluster.peer.authority import read_bootstrap_secret
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.access.users_file import load_users
from quorepo.version import __version__

EVERYTHING = yaml.safe_load((ROOT / "tests/kubernetes/every_option.yaml").read_text())
STAND_INS = {
    "Certificate": "cert-manager.io",
    "ServiceMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
}
RELEASED_CHARTS = {"0.6.0": "fc2a897d", "0.15.0": "d5ee11bd6"}
RECORD = {"data": {"cluster-id": "c1"}, "immutable": True}


class Release:
    def __init__(self, plane, namespace, name="git", chart=CHART):
        self.plane, self.namespace, self.name, self.chart = plane, namespace, name, chart

    def helm(self, verb, *options, values=None, **how):
        """Without controllers a hook would never end, so none runs."""
        hooks = [] if verb == "template" else ["--no-hooks"]
        return self.plane.helm(
            verb, self.name, self.chart, "-n", self.namespace, "-f", "-", *hooks, *options,
            stdin=json.dumps(values or {}), **how,
        )  # fmt: skip

    def render(self, values=None, *options):
        """The objects by kind and name, as Argo CD gets them: without a look into the cluster."""
        found = yaml.load_all(
            self.helm("template", *options, values=values).stdout, yaml.CSafeLoader
        )
        return {(one["kind"], one["metadata"]["name"]): one for one in found if one}

    def kubectl(self, *arguments, **how):
        return self.plane.kubectl("-n", self.namespace, *arguments, **how)

    def submit(self, verb, objects, *options, **how):
        listed = {"apiVersion": "v1", "kind": "List", "items": list(objects)}
        return self.kubectl(verb, "-f", "-", *options, stdin=json.dumps(listed), **how)

    def data(self, kind, name):
        return self.plane.get(kind, name, "-n", self.namespace).get("data")

    def fill_record(self):
        self.kubectl("patch", "configmap", "git-quorepo-cluster", "--patch", json.dumps(RECORD))


@pytest.fixture(scope="module")
def stand_in_definitions(control_plane):
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    definitions = [
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{kind.lower()}s.{group}"},
            "spec": {
                "group": group,
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                "versions": [version],
            },
        }
        for kind, group in STAND_INS.items()
    ]
    Release(control_plane, "default").submit("create", definitions)
    control_plane.kubectl("wait", "--for=condition=Established", "crd", "--all")


@pytest.fixture
def release(control_plane, namespace):
    return Release(control_plane, namespace)


@pytest.fixture(scope="module")
def offline(control_plane):
    """For tests that only render."""
    return Release(control_plane, "git")


@pytest.fixture(scope="module")
def everything(offline):
    return offline.render(EVERYTHING)


def pods_of(objects):
    """A Pod for each pod template, as its controller would make it."""
    pods = []
    for (_, name), one in objects.items():
        spec = one.get("spec", {})
        spec = spec.get("jobTemplate", {}).get("spec", spec)
        if template := spec.get("template"):
            claims = [
                {"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "any"}}
                for claim in spec.get("volumeClaimTemplates", [])
            ]
            volumes = [*template["spec"].get("volumes", []), *claims]
            pods.append({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {**template["metadata"], "name": name},
                "spec": {**template["spec"], "volumes": volumes},
            })  # fmt: skip
    return pods


def only(objects, kind):
    (one,) = (one for (its_kind, _), one in objects.items() if its_kind == kind)
    return one


def own_file(pod):
    """The quorepo.toml that the pod mounts. It is part of the pod, so no upgrade changes it."""
    (volume,) = (one for one in pod["spec"]["volumes"] if one["name"] == "config")
    (item,) = volume["downwardAPI"]["items"]
    return pod["metadata"]["annotations"][item["fieldRef"]["fieldPath"].split("'")[1]]


def environment_of(container, pod_name=""):
    environment = {}
    for one in container["env"]:
        value = one.get("value", pod_name)
        environment[one["name"]] = re.sub(r"\$\((\w+)\)", lambda m: environment[m[1]], value)
    return environment


def node_config(objects, folder, ordinal=0):
    """The configuration as the node of this pod loads it."""
    nodes = only(objects, "StatefulSet")
    name = nodes["metadata"]["name"]
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    path = folder / "quorepo.toml"
    path.write_text(own_file(nodes["spec"]["template"]))
    return load_config(path, environment_of(container, f"{name}-{ordinal}"))


def test_the_chart_has_the_version_of_the_package():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


def test_the_chart_has_the_only_copy_of_the_alerts_and_dashboards():
    """The links lead into the chart, because Flux drops a chart's links and helm warns of each."""
    assert not [one for one in CHART.rglob("*") if one.is_symlink()]
    for name in ("prometheus", "grafana"):
        assert (ROOT / "deploy" / name).resolve(strict=True) == CHART.resolve() / "files" / name


def test_helm_lint_passes(control_plane):
    control_plane.helm("lint", "--strict", CHART, "-f", "-", stdin=json.dumps(EVERYTHING))


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "every option"])
@pytest.mark.usefixtures("stand_in_definitions")
def test_chart_installs_and_every_pod_meets_the_restricted_pod_security_standard(release, values):
    release.helm("install", values=values)
    objects = release.render(values)
    hooks = [
        one for one in objects.values() if "helm.sh/hook" in one["metadata"].get("annotations", {})
    ]
    release.submit("create", hooks)
    pods = pods_of(objects)
    maintenance = {"pod": "git-quorepo-1", "command": "node export /export/a", "exportClaim": "a"}
    pods.append(only(release.render({**values, "maintenance": maintenance}), "Pod"))
    (node,) = (pod for pod in pods if pod["metadata"]["name"] == "git-quorepo")
    assert tomllib.loads(own_file(pods[-1])) == tomllib.loads(own_file(node))
    assert len(pods) == (4 if values else 3)  # nodes, shrink, maintenance, and expiry if enabled
    assert not release.submit("create", pods, "--validate=strict").stderr

    pods[0]["metadata"]["name"] = "privileged"
    pods[0]["spec"]["containers"][0]["securityContext"] = {"privileged": True}
    refused = release.submit("create", pods[:1], check=False)
    assert 'violates PodSecurity "restricted:latest": privileged' in refused.stderr


def test_secrets_and_cluster_configmap_survive_upgrade_rollback_and_reinstall(release, tmp_path):
    release.helm("install")
    secrets = release.data("secret", "git-quorepo-secrets")
    release.fill_record()

    def nothing_changed():
        assert release.data("secret", "git-quorepo-secrets") == secrets
        assert release.data("configmap", "git-quorepo-cluster") == RECORD["data"]

    # The API server refuses this upgrade if a selector or a claim's template names the version.
    release.chart = shutil.copytree(CHART, tmp_path / "next")
    about = release.chart / "Chart.yaml"
    about.write_text(about.read_text().replace(__version__, "99.0.0"))
    release.helm("upgrade", values={"replicas": 5, "ssh": {"enabled": True}})
    nothing_changed()
    release.plane.helm("rollback", "git", "1", "-n", release.namespace, "--no-hooks")
    nothing_changed()
    release.plane.helm("uninstall", "git", "-n", release.namespace)
    release.helm("install")
    nothing_changed()

    release.kubectl("delete", "secret", "git-quorepo-secrets")
    refused = release.helm("upgrade", check=False)
    assert "records a cluster, but its Secret git-quorepo-secrets is missing" in refused.stderr


def test_changed_volume_size_is_refused_before_any_hook_runs(release):
    values = {"persistence": {"size": "1.5Ti"}}  # the API server spells it 1536Gi
    release.helm("install", values=values)
    release.helm("upgrade", values=values)
    refused = release.helm("upgrade", values={"replicas": 3}, check=False)
    assert 'must stay {"size":"1.5Ti"' in refused.stderr


def machines_min(release):
    nodes = release.plane.get("statefulset", "git-quorepo", "-n", release.namespace)
    rules = nodes["spec"]["template"]["spec"]["topologySpreadConstraints"]
    (hosts,) = (rule for rule in rules if rule["topologyKey"] == "kubernetes.io/hostname")
    return hosts.get("minDomains")


@pytest.mark.parametrize(
    ("values", "minimum", "note"),
    [
        ({}, 3, "set spread.hosts=ScheduleAnyway"),
        ({"join": ["a:7423"], "replicas": 2}, 3, "set spread.hosts=ScheduleAnyway"),
        ({"spread": {"hosts": "ScheduleAnyway"}}, None, "Two voters may share a machine"),
    ],
)
def test_voters_need_three_machines_unless_schedule_anyway_is_set(release, values, minimum, note):
    assert note in release.helm("install", values=values).stdout
    assert machines_min(release) == minimum


def with_the_chart_of(version, release, folder):
    command = ["git", "archive", RELEASED_CHARTS[version], "deploy/helm"]
    files = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=files.stdout, check=True)
    return Release(release.plane, release.namespace, chart=folder / "deploy/helm/quorepo")


@pytest.mark.parametrize("version", RELEASED_CHARTS)
def test_an_installation_of_a_released_chart_upgrades(release, tmp_path, version):
    """Also with --reuse-values, which leaves out the defaults of new values."""
    with_the_chart_of(version, release, tmp_path).helm("install")
    assert "set spread.machinesMin=3" in release.helm("upgrade", "--reuse-values").stdout
    release.helm("upgrade", "--reset-values")
    assert machines_min(release) == 3
    refused = release.helm("upgrade", values={"keepClaims": True}, check=False)
    assert "keepClaims cannot change after the install, and must stay unset" in refused.stderr


@pytest.mark.parametrize("values", [{}, {"keepClaims": False}, {"keepClaims": True}], ids=str)
def test_helm_template_output_upgrades_the_last_release_and_protects_pvcs_by_default(
    release, tmp_path, values
):
    for chart in (with_the_chart_of("0.15.0", release, tmp_path), release):
        objects = chart.render(values, "--no-hooks")
        del objects["Secret", "git-quorepo-secrets"]  # each rendering makes a new one
        release.submit("apply", objects.values())  # refused if the claim template differs

    (hold,) = only(objects, "StatefulSet")["spec"]["template"]["spec"]["initContainers"]
    assert ({"name": "QUOREPO_KEEP_CLAIM", "value": "data-$(POD)"} in hold["env"]) == (not values)


def test_pvcs_of_a_new_install_can_be_protected_from_deletion_by_argo_cd(everything):
    (claim,) = only(everything, "StatefulSet")["spec"]["volumeClaimTemplates"]
    assert "Delete=false" in claim["metadata"]["annotations"]["argocd.argoproj.io/sync-options"]


@pytest.mark.parametrize(
    ("values", "address"),
    [
        ({"service": {"git": {"type": "LoadBalancer"}}}, "git.example.com:22"),
        ({}, "git-quorepo.git.svc.cluster.local:22"),
        ({"config": {"advertise": {"ssh_address": "own:2222"}}}, "own:2222"),
    ],
)
def test_nodes_advertise_an_ssh_address_that_clients_can_reach(offline, tmp_path, values, address):
    outside = {"publicUrl": "https://git.example.com", "ssh": {"enabled": True, "port": 22}}
    assert node_config(offline.render(outside | values), tmp_path).advertise.ssh_address == address


def test_pods_with_full_disks_stay_ready_for_reads(everything):
    """tests/system/cluster/disk/test_full_disk.py shows what this path answers."""
    (node,) = only(everything, "StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert node["readinessProbe"]["httpGet"]["path"] == "/readyz?service=best"


def test_ingress_read_timeouts_allow_minutes_of_silence(everything):
    timeouts = [
        one["metadata"]["annotations"]["nginx.ingress.kubernetes.io/proxy-read-timeout"]
        for key, one in everything.items()
        if key[0] == "Ingress"
    ]
    assert sorted(map(int, timeouts)) == [600, 3600]


def test_expiry_cronjob_sets_home_to_tmp_unless_overridden(offline):
    values = {"expire": {"enabled": True}, "config": {"backup": {"url": "s3://a/b"}}}
    for more, home in (([], "/tmp"), ([{"name": "HOME", "value": "/own"}], "/own")):
        job = only(offline.render(values | {"extraEnv": more}), "CronJob")["spec"]["jobTemplate"]
        (container,) = job["spec"]["template"]["spec"]["containers"]
        assert container["env"] == [{"name": "HOME", "value": home}]


def test_an_install_that_would_leave_members_without_a_pod_is_refused(release):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": spec}
    release.submit("create", [{**claim, "metadata": {"name": "data-git-quorepo-3"}}])
    release.helm("install")  # no record, as before a restore into a new namespace
    release.fill_record()
    release.helm("upgrade")  # as after a shrink
    release.plane.helm("uninstall", "git", "-n", release.namespace)
    refused = release.helm("install", check=False).stderr
    assert "data-git-quorepo-3 shows that this cluster had more members" in refused
    release.helm("install", values={"replicas": 4})


def test_upgrade_hook_can_check_the_config_before_new_secrets_and_configmaps_exist(
    offline, tmp_path
):
    extra = [
        {"name": kind, "valueFrom": {kind: {"name": "new", "key": "a"}}}
        for kind in ("secretKeyRef", "configMapKeyRef")
    ]
    objects = offline.render({**EVERYTHING, "extraEnv": extra})
    pod, node = (only(objects, kind)["spec"]["template"] for kind in ("Job", "StatefulSet"))
    (check,) = pod["spec"]["initContainers"]
    assert own_file(pod) == own_file(node)
    assert check["image"] == node["spec"]["containers"][0]["image"]
    config, admin = pod["spec"]["volumes"]
    assert config["name"] == "config"
    sources = [*admin["projected"]["sources"], *check["envFrom"]]
    sources += [one["valueFrom"] for one in check["env"] if "valueFrom" in one]
    assert [named.get("optional") for one in sources for named in one.values()] == [True] * 5

    path = tmp_path / "quorepo.toml"  # none of the files that it names is there
    path.write_text(own_file(pod))
    run_quorepo(*check["args"], environment=environment_of(check) | {"QUOREPO_CONFIG": str(path)})


def test_reapplied_helm_template_output_never_replaces_secrets_or_cluster_configmap(release):
    release.submit("apply", release.render({}, "--no-hooks").values())
    secrets = release.data("secret", "git-quorepo-secrets")
    release.fill_record()
    refused = release.submit("apply", release.render({}, "--no-hooks").values(), check=False)
    assert "field is immutable" in refused.stderr
    assert release.data("secret", "git-quorepo-secrets") == secrets
    assert release.data("configmap", "git-quorepo-cluster") == RECORD["data"]


def test_helm_install_and_upgrade_refuse_the_maintenance_values_meant_for_helm_template(release):
    values = {"maintenance": {"pod": "git-quorepo-0", "command": "restore --yes"}}
    assert "only for `helm template`" in release.helm("install", values=values, check=False).stderr
    release.helm("install")
    assert "only for `helm template`" in release.helm("upgrade", values=values, check=False).stderr


def test_expiry_cronjob_gets_neither_the_nodes_credentials_nor_their_secret(everything):
    pod = only(everything, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == "git-quorepo-expire"
    for container in pod["containers"]:
        assert container["envFrom"] == [{"secretRef": {"name": "git-store-expire"}}]
    assert {one["name"] for one in pod["volumes"]} == {"tmp", "admin", "keys", "archive"}


def test_second_site_joins_instead_of_bootstrapping_and_may_have_one_pod(offline, tmp_path):
    config = node_config(offline.render({"join": ["a.test:7423"], "replicas": 1}), tmp_path)
    assert (config.cluster.join, config.cluster.bootstrap_expect) == (["a.test:7423"], None)


def test_with_an_existing_secret_each_rendering_is_the_same(offline, everything):
    assert offline.render(EVERYTHING) == everything
    assert "Secret" not in {kind for kind, _ in everything}


def test_node_accepts_the_generated_secrets_and_mounts_no_plaintext_token(offline, tmp_path):
    objects = offline.render()
    made = {key: base64.b64decode(value) for key, value in only(objects, "Secret")["data"].items()}
    for key, value in made.items():
        (tmp_path / key).touch(0o600)
        (tmp_path / key).write_bytes(value)
    assert read_bootstrap_secret(tmp_path / "bootstrap-secret").has_ecdsa_host_key
    load_users(tmp_path / "tokens")
    assert tomllib.loads(made["tokens"].decode()) == {
        "admin": {"role": "admin", "sha256": hashlib.sha256(made["admin-token"]).hexdigest()},
        "prometheus": {"role": "none", "sha256": hashlib.sha256(made["metrics-token"]).hexdigest()},
    }
    volumes = only(objects, "StatefulSet")["spec"]["template"]["spec"]["volumes"]
    (mounted,) = (one["secret"] for one in volumes if "secret" in one)
    assert {one["key"] for one in mounted["items"]} == {"bootstrap-secret", "tokens"}


def test_node_may_update_the_cluster_configmap_but_not_delete_it_or_read_secrets(release):
    release.helm("install")
    node = f"--as=system:serviceaccount:{release.namespace}:git-quorepo"
    record = json.loads(
        release.kubectl("get", "configmap/git-quorepo-cluster", "-o", "json", node).stdout
    )
    release.submit("replace", [{**record, **RECORD}], node, "--validate=false")
    for verb, thing in [("delete", "configmap/git-quorepo-cluster"), ("get", "secrets")]:
        assert "Forbidden" in release.kubectl(verb, thing, node, check=False).stderr


def test_node_may_update_only_the_pvcs_of_its_own_helm_release(release):
    def may(verb, claim):
        node = f"--as=system:serviceaccount:{release.namespace}:git-quorepo"
        return not release.kubectl(
            "auth", "can-i", verb, f"pvc/{claim}", node, check=False
        ).returncode

    release.helm("install")
    assert may("get", "data-git-quorepo-0")
    assert may("update", "data-git-quorepo-2")
    assert not may("delete", "data-git-quorepo-0")
    assert not may("update", "other")


def test_documented_steps_update_the_ca_bundle_in_the_immutable_configmap(release, tmp_path):
    release.helm("install")
    release.fill_record()
    (block,) = (one for one in page("network.md").split("```") if "replace --force" in one)
    block = block.removeprefix("sh").replace("-n git ", f"-n {release.namespace} ")
    script = f"cd {tmp_path} && {block.replace('~/git-quorepo/', '')}"
    assert release.plane.run("sh", "-c", script, check=False).returncode, "ca.pem is missing"
    assert release.data("configmap", "git-quorepo-cluster") == RECORD["data"]
    (tmp_path / "ca.pem").write_text("extended\n")
    release.plane.run("sh", "-c", script)
    release.helm("upgrade")
    extended = {**RECORD["data"], "ca.pem": "extended\n"}
    assert release.data("configmap", "git-quorepo-cluster") == extended


def test_front_processes_are_off_unless_the_values_enable_them(offline, everything, tmp_path):
    large = offline.render({"resources": {"limits": {"cpu": "16", "memory": "32Gi"}}})
    assert node_config(large, tmp_path).workers.fronts == 0
    assert node_config(everything, tmp_path).workers.fronts == "auto"


def test_helm_values_reach_the_node_config_unchanged(everything, tmp_path):
    config = node_config(everything, tmp_path, ordinal=4)
    assert config.node.name == "git-quorepo-4"
    assert config.advertise.peer_address == "git-quorepo-4.git-quorepo-peers.git.svc.k8s.test:7423"
    assert config.limits.lfs_file_bytes_max == 107374182401
    assert config.limits.push_bytes_max == 4 * 2**30
    assert config.raft.heartbeat_interval_s == 0.05
    assert config.api.over_http is False
    assert config.backup.url == EVERYTHING["config"]["backup"]["url"]
    written = tomllib.loads((tmp_path / "quorepo.toml").read_text())
    assert written["git"] == EVERYTHING["config"]["git"]
    pod = only(everything, "StatefulSet")["spec"]["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] == 10 + 300 + 30


def test_config_change_restarts_the_pods_and_a_replica_count_change_does_not(offline):
    def template(values):
        return only(offline.render(values), "StatefulSet")["spec"]["template"]

    usual = template({})
    assert template({"replicas": 5}) == usual
    assert template({"config": {"workers": {"count": 4}}}) != usual


def test_hold_level_helm_value_sets_quorepo_hold_level_and_changes_nothing_else_in_the_pod(offline):
    usual, held = (
        only(offline.render(values), "StatefulSet")["spec"]["template"]
        for values in ({}, {"holdLevel": True})
    )
    held["spec"]["containers"][0]["env"].remove({"name": "QUOREPO_HOLD_LEVEL", "value": "1"})
    assert held == usual


def test_every_pod_gets_the_labels_and_annotations_of_the_values(everything):
    for pod in pods_of(everything):
        assert EVERYTHING["podLabels"].items() <= pod["metadata"]["labels"].items()
        assert EVERYTHING["podAnnotations"].items() <= pod["metadata"]["annotations"].items()


def test_services_and_disruption_budget_select_only_node_pods(everything):
    selectors = [one["spec"]["selector"] for key, one in everything.items() if key[0] == "Service"]
    budget = only(everything, "PodDisruptionBudget")["spec"]
    assert budget["maxUnavailable"] == 1
    own, other_site, *others = only(everything, "NetworkPolicy")["spec"]["ingress"]
    assert other_site == {"from": EVERYTHING["networkPolicy"]["otherSite"]}
    assert {port["port"] for rule in others for port in rule["ports"]} == {7420, 7421, 7422, 7425}
    for pod in pods_of(everything):
        labels, is_node = (
            pod["metadata"]["labels"].items(),
            pod["metadata"]["name"] == "git-quorepo",
        )
        for selector in [*selectors, budget["selector"]["matchLabels"]]:
            assert (selector.items() <= labels) == is_node
        assert own["from"][0]["podSelector"]["matchLabels"].items() <= labels


def test_prometheus_gets_the_alert_rules_and_the_job_label_that_they_expect(everything, tmp_path):
    rules = yaml.load((ROOT / "deploy/prometheus/quorepo.rules.yml").read_text(), yaml.CSafeLoader)
    assert only(everything, "PrometheusRule")["spec"] == rules
    dashboards = everything["ConfigMap", "git-quorepo-dashboards"]["data"]
    assert dashboards == {one.name: one.read_text() for one in ROOT.glob("deploy/grafana/*.json")}
    monitor = only(everything, "ServiceMonitor")["spec"]
    peers = everything["Service", "git-quorepo-peers"]
    assert monitor["selector"]["matchLabels"].items() <= peers["metadata"]["labels"].items()
    (endpoint,) = monitor["endpoints"]
    assert endpoint["port"] in {port["name"] for port in peers["spec"]["ports"]}
    assert (
        endpoint["tlsConfig"]["serverName"] in node_config(everything, tmp_path).metrics.tls.names
    )
    relabelled = {one["targetLabel"]: one.get("replacement") for one in endpoint["relabelings"]}
    assert relabelled["job"] == "quorepo-git-git"


def test_a_certificate_for_the_api_covers_the_nodes_and_the_services(everything):
    asked = only(everything, "Certificate")["spec"]
    assert asked["ipAddresses"] == ["192.0.2.7", "2001:db8::7"]
    assert set(asked["dnsNames"]) >= {
        "git.example.com", "api.example.com", "code.example.com",
        "git-quorepo-api.git.svc.k8s.test", "*.git-quorepo-peers.git.svc.k8s.test",
    }  # fmt: skip


def test_documented_values_work(offline, tmp_path):
    values = {}
    for block in re.findall(r"^```yaml\n(.*?)^```", page("kubernetes.md"), re.DOTALL | re.M):
        if not block.startswith("# far.yaml"):  # another release
            values |= yaml.safe_load(block)
    objects = offline.render(values)
    # A public CA would refuse the names inside Kubernetes.
    assert only(objects, "Certificate")["spec"]["dnsNames"] == ["git.example.com"]
    config = node_config(objects, tmp_path)
    assert config.http.tls.certificate_file
    assert "git.example.com" in config.grpc.tls.names


def test_helm_notes_print_the_documented_commands(offline):
    """The story runs those of the page."""
    notes = offline.helm("install", "--dry-run=client").stdout.partition("first push:\n\n")[2]
    commands = [line.strip() for line in notes.partition("\n\n")[0].splitlines()]
    text = re.sub(r"\\\n +", "", page("kubernetes.md"))
    assert " push https://" in commands[-1]
    assert [one for one in commands if f"$ {one}\n" not in text] == []


def test_long_and_odd_release_names_give_valid_and_distinct_nodes(release, tmp_path):
    names = set()
    for release.name in ("a" * 52 + "1", "a" * 52 + "2", "1.0"):
        objects = release.render()
        release.submit("create", objects.values())
        names.add(node_config(objects, tmp_path, ordinal=98).node.name)
    assert len(names) == 3


def test_the_packaged_chart_works_as_a_subchart(control_plane, tmp_path):
    control_plane.helm("package", CHART, "--destination", tmp_path / "charts")
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: platform, version: 1.0.0}")
    values = {"global": {"team": "ops"}, "quorepo": EVERYTHING}
    objects = Release(control_plane, "git", chart=tmp_path).render(values)
    assert only(objects, "PrometheusRule")["spec"]["groups"]


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("replicas=2", "fewer than three members survive no failure"),
        ("replicas=0", "must be at least 3"),
        ("replicaCount=5", "'replicaCount' not allowed"),
        ("service.git.typ=NodePort", "'typ' not allowed"),
        ("monitoring.job=git", "/monitoring/job"),
        (f"fullnameOverride={'a' * 30}", "/fullnameOverride"),
        ("config.node.stop_timeout_s=5min", "/config/node/stop_timeout_s"),
        ("config.cluster.bootstrap_expect=5", "sets config.cluster.bootstrap_expect itself"),
        ("config.http.tls.names={a}", "sets config.http.tls.names itself"),
        ("tls.certManager.enabled=true", "needs tls.certManager.issuerRef.name"),
        ("tls.certManager.enabled=true,tls.existingSecret=a", "not both"),
        ("tls.api=true", "tls.api needs tls.existingSecret"),
        ("join={a:7423},replicas=0", "must be at least 1"),
        ("expire.enabled=true", "needs config.backup.url or config.tier.url"),
        ("config.http.tls.client_ca_file=/a,config.metrics.tls.client_ca_file=/a", "not both"),
        ("ssh.enabled=true,ssh.port=7420", "must differ from service.git.port"),
        ("expire.keep=30", "/expire/keep"),
        ("maintenance.command=doctor,maintenance.pod=far-quorepo-0", "such as git-quorepo-0"),
    ],
)
def test_wrong_values_are_refused(offline, setting, message):
    refused = offline.helm("template", "--set", setting, check=False)
    assert refused.returncode
    assert message in refused.stderr
