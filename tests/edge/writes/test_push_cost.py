"""What a small push costs the edge, counted, so that a loss shows without a benchmark."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor

from support.edge import edge_config, running_edge

QUERIES_MAX = 6  # without PRAGMA, BEGIN and COMMIT
STATEMENTS_MAX = 24
PUSHES = 20


def test_a_small_push_takes_few_queries_and_no_thread(work, tmp_path, monkeypatch):
    statements, hops, jobs = [], [], set()
    connect, submit = sqlite3.connect, ThreadPoolExecutor.submit

    def count(found, item):
        """Leaves out background jobs, which overlap every push on a busy machine."""
        try:
            task = asyncio.current_task()
        except RuntimeError:  # a thread; if the push has started it, that counts as a hop
            return
        if task is None or task.get_name() not in jobs:
            found.append(item)

    def traced(name, *arguments, **options):
        connection = connect(name, *arguments, **options)
        if "mode=ro" in str(name):  # only the core writes
            connection.set_trace_callback(lambda text: count(statements, text))
        return connection

    def counted(pool, function, *arguments):
        count(hops, function)
        return submit(pool, function, *arguments)

    monkeypatch.setattr(sqlite3, "connect", traced)
    monkeypatch.setattr(ThreadPoolExecutor, "submit", counted)
    # On a busy machine, each push would outlast the trust in the rows that the last one checked.
    monkeypatch.setattr("quorepo.cluster.state.sums.connection._TRUSTED_S", 3600)
    costs = []
    push = {"create_on_push": True, "land_prefix": "refs/land"}
    with running_edge(edge_config(tmp_path / "data", push=push)) as server:
        jobs.update(job.name for job in server.edge.vital_jobs())
        for number in range(PUSHES):
            work.commit(f"change {number}", {"a.txt": f"{number}\n"})
            statements.clear()
            hops.clear()
            work.git("push", server.url("team/app"), "main")
            server.settle()
            queries = sum(statement.startswith("SELECT") for statement in statements)
            costs.append((queries, len(statements), len(hops)))
    assert all(costs[0]), "the push that creates the repository shows that all is counted"
    # The least of each, because caches expire now and then.
    queries, all_statements, threads = map(min, zip(*costs[PUSHES // 2 :], strict=True))
    assert queries <= QUERIES_MAX, statements
    assert all_statements <= STATEMENTS_MAX, statements
    assert threads == 0, hops
