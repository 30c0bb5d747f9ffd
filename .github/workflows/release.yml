name: release checks

on:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * 0"

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - id: list
        run: |
          names=$(python3 tests/support/suites.py | jq --raw-input --compact-output '["check"] + split(" ")')
          echo "names=$names" >>"$GITHUB_OUTPUT"

  part:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    runs-on: ubuntu-24.04
    container: # the tests make namespaces and mounts, and unpack packages of Debian 12
      image: debian:12
      options: --privileged --init
    timeout-minutes: 180
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends ca-certificates git
      - uses: actions/checkout@v7.0.1
        with:
          fetch-depth: 0 # the released commits
          persist-credentials: false
      - uses: ./.github/actions/machine
      - run: make test-release PARTS="$PART"
        env:
          PART: ${{ matrix.part }}
