name: unpinned versions

on:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * 3"

permissions:
  contents: read

jobs:
  newest: # this week's Python, OpenSSL, git and dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          fetch-depth: 0 # the released commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          micromamba-version: "2.9.0-0"
          init-shell: none
      - uses: actions/setup-python@v6.0.0
        with:
          python-version-file: .python-version
      - name: Replace all pins with the newest versions
        run: |
          make lock
          micromamba create --dry-run --json --prefix "$PWD/build/unpinned" --override-channels --channel conda-forge python git >build/unpinned.json
          jq --raw-output '.actions.LINK[] | "\(.name)==\(.version)"' build/unpinned.json >tests/newest.txt
          git diff
      - run: make test-newest SUITES="first unit edge"
