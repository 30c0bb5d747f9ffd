"""What a node costs to start and to leave idle, beside etcd and Gitea."""

from bench.suite.peers import running_etcd, running_gitea
from bench.suite.processes import shares_of_a_core

_IDLE_S = 15


def run(site, recorder):
    site.node.start()
    servers = {"quorepo": site.node.process}
    start_ms = {"quorepo": 1000 * site.node.process.cpu_s()}

    with running_etcd(site.workspace, site.tls) as etcd:
        start_ms["etcd"] = 1000 * etcd.process.cpu_s()
        with running_gitea(site.workspace, site.tls) as (_, gitea):
            start_ms["Gitea"] = 1000 * gitea.cpu_s()
            servers |= {"etcd": etcd.process, "Gitea": gitea}
            for server in servers.values():
                server.settle()

            shares = shares_of_a_core(servers.values(), _IDLE_S)
            minute_ms = {name: 60_000 * share for name, share in zip(servers, shares, strict=True)}
            memory_mib = {name: server.pss_mib() for name, server in servers.items()}

    for what, figures, unit in (
        ("start", start_ms, "ms"),
        ("an idle minute", minute_ms, "ms"),
        ("idle memory (PSS)", memory_mib, "MiB"),
    ):
        for peer in ("etcd", "Gitea"):
            recorder.add(
                f"node: {what}, beside {peer}", figures["quorepo"], peer, figures[peer], unit
            )
