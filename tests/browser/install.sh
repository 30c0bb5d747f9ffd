#!/usr/bin/env bash
# Gets axe-core from npm and Chromium from Debian, for the tests of this folder. `make browser` calls it. A registry has
# bad moments and is asked three times. What can't be had is named, and the tests are skipped.
set -euo pipefail
target=$(cd "$(dirname "$0")/../.." && pwd)/build/browser
axe=axe-core-4.14.2
axe_sha512=3cec8388c51c06562f28bc5b753dfb91e4eb1e65cfca92f999d49b237b5e2f50f48550f85b2464cffa9267cc604bec671dfd745b671dd52b3a5733165fb71558

get() { # NAME FUNCTION
    local pause
    for pause in 5 20 0; do
        if "$2" >"$1.log" 2>&1; then
            echo "browser: $1 is ready"
            return
        fi
        sleep "$pause"
    done
    echo "browser: $1 is missing, its download failed three times: $(tail -n 1 "$1.log")"
}

axe_from_npm() {
    npm pack --silent "axe-core@${axe##*-}" &&
        shasum -a 512 --check <<<"$axe_sha512  $axe.tgz" &&
        tar -xzf "$axe.tgz" package/axe.min.js && mv package/axe.min.js axe.min.js
}

# Chromium needs some fifty libraries, so it is installed and not just unpacked. Its version stays open, because Debian
# replaces it every week or two. The lists of packages are this script's own: `make promtool` may hold the machine's.
chromium_from_debian() {
    local own=(--quiet=2 -o "Dir::State::Lists=$PWD/lists" -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
    mkdir -p lists/partial && apt-get "${own[@]}" update &&
        DEBIAN_FRONTEND=noninteractive apt-get "${own[@]}" -o DPkg::Lock::Timeout=300 \
            install --yes --no-install-recommends chromium fonts-dejavu-core && rm -r lists
}

mkdir -p "$target"
cd "$target"
if [ -f axe.min.js ] && [ -f "$axe.tgz" ]; then
    echo "browser: axe-core is ready"
elif command -v npm >/dev/null; then
    rm -f axe.min.js
    get axe-core axe_from_npm
else
    echo "browser: axe-core is missing: there is no 'npm' on this machine"
fi
if command -v chromium >/dev/null; then
    echo "browser: chromium is ready"
elif [ -n "${CI:-}" ] && command -v apt-get >/dev/null; then # a developer's machine is not changed unasked
    get chromium chromium_from_debian
else
    echo "browser: chromium is missing; on Debian: apt-get install chromium"
fi
