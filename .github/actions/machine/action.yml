name: machine
description: Gives a container of Debian 12 the tools with which the Makefile gets all programs of the tests.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install --yes --no-install-recommends \
          btrfs-progs bzip2 curl gcc gpg gpg-agent iproute2 jq libc6-dev libdigest-sha-perl make \
          openssh-client openssl procps rsync unzip
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - uses: actions/setup-go@v7.0.0
      with:
        go-version: "1.27.5"
        cache: false
    - uses: actions/setup-node@v7.0.0
      with:
        node-version: "26.15.1"
    - uses: mamba-org/setup-micromamba@v3.0.0
      with:
        micromamba-version: "2.9.0-0"
        init-shell: none
    - shell: bash # outside /root, because some tests run nodes as other users
      run: |
        micromamba create --yes --prefix /opt/languages --override-channels --channel conda-forge \
          python=3.14.8 pip openjdk=25.0.2 maven=3.9.16
        ln -s /opt/languages/bin/{python3,python3.14,java,javac,mvn} /usr/local/bin/
