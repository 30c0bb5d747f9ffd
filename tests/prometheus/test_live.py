"""A real Prometheus looks at a real cluster that is in use: every query of the dashboards has data,
every rule evaluates, and what the rules name is there."""

import itertools
import json
import math
import re
import shutil
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
import yaml
from support.demo import Demo, free_base_port
from support.git import WorkTree, clone
from support.ssh import make_key, with_key
from support.waiting import PATIENCE_S, eventually

import quorepo
from prometheus.series import NOT_IN_A_DEMO, RULES
from prometheus.tools import required
from quorepo.types import FileAction, Signature

GRAFANA = Path(__file__).parents[2] / "deploy" / "grafana"
DASHBOARDS = sorted(GRAFANA.glob("*.json"))
PATH = "team/app"
ADA = Signature("Ada", "ada@example.org")
_SELECTOR = re.compile(r"\b((?:quorepo|process)_\w+)(\{[^}]*\})?")


class Prometheus:
    """Its HTTP API."""

    def __init__(self, address):
        self._address = address

    def get(self, path, **parameters):
        """What it answers. An answer that says why not fails the test."""
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=PATIENCE_S) as answer:
                return json.loads(answer.read())["data"]
        except urllib.error.HTTPError as error:
            with error:
                raise AssertionError(f"{parameters or path}: {error.read().decode()}") from error

    def query(self, expression):
        """(labels, value) of each series now."""
        found = self.get("query", query=expression)["result"]
        return [(series["metric"], float(series["value"][1])) for series in found]

    def wait_for(self, expression, who_asks):
        """The same, once there is a number in it."""

        def numbers():
            return [one for one in self.query(expression) if not math.isnan(one[1])]

        return eventually(numbers, timeout_s=30, what=f"data for {who_asks}: {expression}")


class Users(threading.Thread):
    """A little of everything, at every node in turn."""

    def __init__(self, demo, folder, key):
        super().__init__(daemon=True)
        self._demo, self._folder, self._key = demo, folder, key
        self._work = WorkTree(folder / "work")
        self._ended = threading.Event()
        self.failure = None

    def run(self):
        try:
            for number, name in enumerate(itertools.cycle(self._demo.nodes)):
                if self._ended.wait(0.1):
                    return
                self._visit(name, number)
        except Exception as error:
            self.failure = error

    def _visit(self, name, number):
        node = self._demo.nodes[name]
        self._work.commit(f"change {number}")
        self._work.git("push", "-q", self._demo.url(name, PATH), f"main:b{number}")
        target = clone(self._demo.url(name, PATH), self._folder / "clone")
        shutil.rmtree(target)
        with quorepo.Client(node.grpc, token=self._demo.token, timeout_s=30) as client:
            file = FileAction("write", "a.txt", b"%d\n" % number)
            client.operations.commit_files(PATH, f"b{number}", [file], message="m", author=ADA)
        host = node.http.removeprefix("http://").partition(":")[0]
        port = int(node.http.rpartition(":")[2]) + 5
        self._work.git(
            "ls-remote", f"ssh://git@{host}:{port}/{PATH}", environment=with_key(self._key)
        )

    def end(self):
        self._ended.set()
        self.join()
        if self.failure is not None:
            raise self.failure


@pytest.fixture(scope="module")
def key(tmp_path_factory):
    """The users' SSH key."""
    path = tmp_path_factory.mktemp("user") / "key"
    make_key(path)
    return path


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, key):
    required("prometheus")
    directory = tmp_path_factory.mktemp("cluster") / "demo"
    with Demo(directory, "--ssh-key", f"{key}.pub") as demo:
        yield demo


@pytest.fixture(scope="module")
def users(cluster, key):
    """The cluster is in use, until a test ends that."""
    users = Users(cluster, key.parent, key)
    users.start()
    yield users
    users.end()


@pytest.fixture(scope="module")
def prometheus(cluster, users, tmp_path_factory):
    """Scrapes every node every second, as `job_name: quorepo`."""
    folder = tmp_path_factory.mktemp("prometheus")
    address = f"127.0.0.1:{free_base_port(1)}"
    targets = [urllib.parse.urlsplit(node.metrics).netloc for node in cluster.nodes.values()]
    configuration = {
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "quorepo", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(configuration))
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            [
                required("prometheus"),
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'data'}",
                f"--web.listen-address={address}",
            ],
            stdout=log, stderr=subprocess.STDOUT,
        )  # fmt: skip
    api = Prometheus(address)

    def scrapes():
        assert process.poll() is None, (folder / "log").read_text()
        return len(api.query("up == 1")) == len(cluster.nodes)

    try:
        eventually(scrapes, timeout_s=30, what="Prometheus reaches every node")
        yield api
    finally:
        process.terminate()
        process.wait(timeout=PATIENCE_S)


def queries(dashboard, instance):
    """(panel, expression, legend) of a dashboard, with its variables as Grafana puts them in."""
    variables = {"$job": "quorepo", "$instance": instance, "$__rate_interval": "10s"}
    for panel in json.loads(dashboard.read_text())["panels"]:
        for target in panel.get("targets", ()):
            expression = target["expr"]
            for variable, value in variables.items():
                expression = expression.replace(variable, value)
            assert "$" not in expression, panel["title"]
            yield panel, expression, target.get("legendFormat", "")


def words(prometheus, title):
    """What a panel of the cluster's dashboard shows of each node, or of all of them."""
    panel, expression, _ = next(
        found
        for found in queries(GRAFANA / "quorepo-cluster.json", "")
        if found[0]["title"] == title
    )
    (mapping,) = panel["fieldConfig"]["defaults"]["mappings"]
    found = prometheus.query(expression)
    return sorted(mapping["options"][f"{value:g}"]["text"] for _, value in found)


@pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda path: path.stem)
def test_every_query_of_a_dashboard_has_data(dashboard, prometheus):
    (instance, *_) = (labels["instance"] for labels, _ in prometheus.query("up"))
    found = list(queries(dashboard, instance))
    assert len(found) > 20
    for panel, expression, _ in found:
        if re.search("quorepo_backup_(?!enabled)", expression):
            continue  # the demo has no backup; test_dashboards.py checks the names
        without_default = expression.removesuffix(" or vector(-1)")  # for when all scrapes fail
        prometheus.wait_for(without_default, f"panel {panel['title']!r}")


@pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda path: path.stem)
def test_state_timeline_panels_use_fixed_colors_so_value_mappings_apply(dashboard):
    """Grafana ignores the mappings of a timeline that takes its colours from thresholds."""
    panels = [panel for panel, *_ in queries(dashboard, "") if panel["type"] == "state-timeline"]
    assert {panel["fieldConfig"]["defaults"]["color"]["mode"] for panel in panels} == {"fixed"}


def check_rows(prometheus, dashboard, instance, start):
    """No query gives two rows of one name, and a timeline has room for its labels."""
    now = time.time()
    for panel, expression, legend in queries(dashboard, instance):
        since = now if panel["type"] == "stat" else start
        found = prometheus.get("query_range", query=expression, start=since, end=now, step=0.5)
        labels = re.findall(r"\{\{(\w+)\}\}", legend)
        rows = [tuple(one["metric"][label] for label in labels) for one in found["result"]]
        assert len(set(rows)) == len(rows), (panel["title"], rows)
        if panel["type"] == "state-timeline":
            pixels = panel["gridPos"]["h"] * 38 - 80  # without title and axis
            assert 0 < len(rows) * 12 <= pixels, (panel["title"], rows)


def test_every_rule_evaluates_and_none_fires_on_a_healthy_cluster(prometheus):
    def evaluated():
        groups = prometheus.get("rules")["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        return all(rule["health"] != "unknown" for rule in rules) and rules

    rules = eventually(evaluated, timeout_s=30, what="every rule was evaluated")
    written = yaml.safe_load(RULES.read_text())["groups"]
    assert len(rules) == sum(len(group["rules"]) for group in written)
    assert {rule["name"]: rule["lastError"] for rule in rules if "lastError" in rule} == {}
    assert [rule["name"] for rule in rules if rule["state"] == "firing"] == []


def test_every_metric_and_label_that_the_rules_use_exists(prometheus):
    """A selector that finds nothing is no error to Prometheus: its alert just never fires."""
    examined = 0
    for rule in yaml.safe_load(RULES.read_text())["groups"][0]["rules"]:
        labels = {"instance", "job"}
        for name, matchers in _SELECTOR.findall(rule["expr"]):
            if name in NOT_IN_A_DEMO:
                declared = prometheus.get("targets/metadata", metric=name)
                assert declared, name
                labels.add("listener")
                continue
            for one in alternatives(matchers):
                labels |= prometheus.wait_for(name + one, rule["alert"])[0][0].keys()
                examined += 1
        told = set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))
        assert told <= labels, rule["alert"]
    assert examined > 30


def alternatives(matchers):
    """`{kind=~"a|b"}` as `{kind="a"}` and `{kind="b"}`: each has to be there."""
    several = re.fullmatch(r'\{(\w+)=~"(.*)"\}', matchers)
    if several is None:
        return [matchers]
    return [f'{{{several[1]}="{one}"}}' for one in several[2].split("|")]


def test_metrics_endpoint_covers_all_processes_without_duplicate_series(cluster, users):
    text = cluster.metrics("n2")
    series = re.findall(r"^([^#\s{]+(?:\{.*\})?) ", text, re.MULTILINE)
    declared = re.findall(r"^# TYPE (\S+)", text, re.MULTILINE)
    assert len(series) > 300
    assert len(set(series)) == len(series)
    assert len(set(declared)) == len(declared)
    processes = re.findall(r'^process_open_fds\{process="(\w+)"\} (\d)', text, re.MULTILINE)
    has_files = {name: digit != "0" for name, digit in processes}
    assert has_files.keys() == {"core", "edge", "supervisor", "template", "workers"}
    del has_files["workers"]  # an idle node has none
    assert all(has_files.values())


def test_dashboard_shows_degraded_then_unavailable_as_nodes_are_killed(cluster, users, prometheus):
    """The last test here: it leaves one node of three."""

    def shows(verdict, next_failure, *served):
        titles = ("Cluster health", "The next failure", "Service by node")
        wanted = ([verdict], [next_failure], sorted(served))
        eventually(
            lambda: tuple(words(prometheus, title) for title in titles) == wanted,
            timeout_s=40, what=f"the dashboard says {verdict}",
        )  # fmt: skip

    everything, nothing = "pushes and clones", "scrape fails"
    shows("healthy", "is tolerated", everything, everything, everything)
    start = time.time()
    users.end()
    cluster.kill("n3")
    shows("degraded", "stops pushes", everything, everything, nothing)
    cluster.kill("n2")
    shows("unavailable", "pushes have stopped", "not everything", nothing, nothing)
    for dashboard, (labels, _) in itertools.product(DASHBOARDS, prometheus.query("up")):
        check_rows(prometheus, dashboard, labels["instance"], start)
