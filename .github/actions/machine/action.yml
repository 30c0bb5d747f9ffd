name: machine
description: Gives a container of Debian 12 the tools with which the Makefile gets all programs of the tests.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install --yes --no-install-recommends \
          btrfs-progs bzip2 curl default-jdk-headless gcc gpg gpg-agent iproute2 jq libc6-dev libdigest-sha-perl make maven \
          openssh-client openssl procps python3 python3-venv rsync unzip
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - uses: actions/setup-go@v7.0.0
      with:
        go-version: "1.26.8"
        cache: false
    - uses: actions/setup-node@v7.0.0
      with:
        node-version: "20.20.2"
    - uses: mamba-org/setup-micromamba@v3.0.0
      with:
        micromamba-version: "2.9.0-0"
        init-shell: none
