#!/usr/bin/env bash
# Gets `prometheus` and `promtool` for the tests of this folder, out of Debian's package. `make promtool` calls it.
# The package is not installed: that would start a server. Where it can't be had, that is said and the tests are skipped.
set -euo pipefail
target=$(cd "$(dirname "$0")/../.." && pwd)/build/prometheus
# That of Debian 12. The revision stays open, because Debian removes a package when it publishes a fix.
version=${PROMETHEUS_VERSION:-2.42.*}

get() {
    if [ "$(id -u)" = 0 ]; then apt-get update --quiet=2; fi # a new machine has no list of packages
    apt-get download --quiet=2 "prometheus=$version" &&
        dpkg-deb --extract prometheus_*.deb . &&
        rm prometheus_*.deb
}

mkdir -p "$target"
cd "$target"
if command -v promtool >/dev/null; then
    echo "promtool is ready"
elif ! command -v apt-get >/dev/null; then
    echo "promtool is missing, and this is no Debian: its tests are skipped"
elif ! get >get.log 2>&1; then
    echo "promtool is missing, and its package (PROMETHEUS_VERSION=$version) can't be had, so its tests are skipped: $(tail -n 1 get.log)"
else
    echo "promtool is ready"
fi
