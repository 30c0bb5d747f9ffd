name: machine
description: Gives a container of Debian 12 the tools with which the Makefile gets all programs of the tests.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get install --yes --no-install-recommends \
          btrfs-progs bzip2 curl gcc gpg gpg-agent iproute2 jq libc6-dev libdigest-sha-perl make \
          openssh-client openssl procps unzip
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
        ln -s /opt/languages/bin/{python3,python3.14,java,javac} /usr/local/bin/
    - shell: bash # conda-forge's Maven is too old, and only gets the required one from Maven Central
      env:
        VERSION: "3.10.3"
        SHA512: 7d3df2acfb4fd2a6e0e2bd19509e336484cc7c205e6c26bdba4cf5656a6513ee64d97e8de0350eb484b8e905c9b4b0058b9a14086293fed788599b593a3c16ff
      working-directory: /opt/languages
      run: |
        bin/mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy \
          -Dartifact="org.apache.maven:apache-maven:$VERSION:tar.gz:bin" -DoutputDirectory=.
        sha512sum --check <<<"$SHA512  apache-maven-$VERSION-bin.tar.gz"
        tar -xzf "apache-maven-$VERSION-bin.tar.gz"
        ln -s "$PWD/apache-maven-$VERSION/bin/mvn" /usr/local/bin/
