name: checks

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency: # a group keeps only one waiting run, so each commit of main has its own
  group: checks-${{ github.event_name == 'push' && github.sha || github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  newcomer: # only Python, git and make, and no root
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6.0.0
        with:
          python-version-file: .python-version
      - run: make test

  debian-13: # its own git, a clone of depth 1, no compiler, no root, and a strict umask
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-slim-trixie
      options: --init
    timeout-minutes: 20
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: useradd --create-home tester && chown -R tester .
      - run: umask 077 && setpriv --reuid tester --regid tester --clear-groups --reset-env make test

  laptop: # no node runs there, so the tour has no cluster
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2025, macos-15]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    steps:
      - run: git config --global core.symlinks false # the default of git on Windows
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6.0.0
        with:
          python-version-file: .python-version
      - run: python -m pip install -c deploy/lock.txt setuptools
      - run: python -m pip install -c deploy/lock.txt --no-build-isolation ".[mcp]"
      - run: python tests/support/laptop/tour.py

  runs: # splits .ci/run into jobs, and for main `.ci/run --all`
    runs-on: ubuntu-24.04
    outputs:
      arguments: ${{ steps.list.outputs.arguments }}
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - id: list
        run: |
          python3 - >>"$GITHUB_OUTPUT" <<'END'
          import json, os, runpy
          table = runpy.run_path("tests/support/suites.py")
          is_main = os.environ["GITHUB_EVENT_NAME"] == "push"
          names = [*table["SUITES"], *table["RERUNS"]] if is_main else ["unit", "edge", "sample"]
          print("arguments=" + json.dumps([f"--after-first --suite {name}" for name in ["check", "first", *names]]))
          END

  ci:
    needs: runs
    strategy:
      fail-fast: false
      matrix:
        arguments: ${{ fromJSON(needs.runs.outputs.arguments) }}
    runs-on: ubuntu-24.04
    container: # the tests make namespaces and mounts, and unpack packages of Debian 12
      image: debian:12
      options: --privileged --init
    timeout-minutes: 60
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v7.0.1
        with:
          fetch-depth: 0 # the released commits
          persist-credentials: false
      - uses: ./.github/actions/machine
      - run: .ci/run ${{ matrix.arguments }}
