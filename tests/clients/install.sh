#!/usr/bin/env bash
# Gets the clients that the tests drive beside the machine's own git: go-git, connect-go, grpc-go, grpcurl and the checker
# Porcupine through the Go module proxy, the TypeScript package's dependencies, isomorphic-git and oidc-provider from npm, JGit from
# Maven Central, an old and a new git from conda-forge, git-lfs from there and from Debian, and nginx, wget, HAProxy and libfaketime from Debian.
# `make clients` calls it. A registry has bad moments and is asked three times. What can't be had is named, and its tests
# are skipped for that reason; what is here and can't be built is an error. With --sample, it gets only what a plain `.ci/run` needs.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target=$(cd "$here/../.." && pwd)/build/clients
mkdir -p "$target"
rm -f "$target"/*.missing
lists=$target/apt # all packages from Debian share these lists
trap 'rm -rf "$lists" "$lists.bin"' EXIT
export GOTOOLCHAIN=local GOFLAGS=-mod=readonly

ready() { echo "clients: $1 is ready"; }

missing() { # NAME REASON; tests/support/other_clients.py reads the file
    echo "clients: $1 is missing: $2"
    echo "$2" >"$target/$1.missing"
}

needs() { # NAME PROGRAM…
    local name=$1 program
    shift
    for program; do
        if ! command -v "$program" >/dev/null; then
            missing "$name" "there is no '$program' on this machine"
            return 1
        fi
    done
}

download() { # NAME COMMAND…
    local name=$1 pause
    shift
    for pause in 5 20 0; do
        if "$@" >"$target/$name.log" 2>&1; then return; fi
        sleep "$pause"
    done
    missing "$name" "its download failed three times: $(grep -im 1 error "$target/$name.log" || tail -n 1 "$target/$name.log")"
    return 1
}

program_in_go() { # NAME PACKAGE
    if needs "$1" go && download "$1" go -C "$here/$1" mod download; then
        go -C "$here/$1" build -o "$target/$1" "$2"
        ready "$1"
    fi
}

# Only the modules: the test generates the client from the protos of its own checkout.
go_modules() { # NAME
    local name=$1
    rm -f "$target/$name/.complete"
    needs "$name" go || return 0
    download "$name" env GOMODCACHE="$target/$name" go -C "$here/$name" mod download -modcacherw || return 0
    touch "$target/$name/.complete"
    ready "$name"
}

# Only the dependencies of the package in FOLDER.
from_npm() { # NAME FOLDER
    local name=$1
    rm -f "$target/$name/.complete"
    needs "$name" node npm || return 0
    mkdir -p "$target/$name"
    cp "$2"/package{,-lock}.json "$target/$name"
    download "$name" npm ci --prefix "$target/$name" --include=dev --ignore-scripts --no-audit || return 0
    touch "$target/$name/.complete"
    ready "$name"
}

from_maven() { # NAME
    local name=$1 complete=$target/$1/.complete
    if [ ! -f "$complete" ] || [ "$here/$name/pom.xml" -nt "$complete" ]; then
        needs "$name" java mvn || return 0
        rm -rf "${target:?}/$name" # the jars of another version would stay on the class path
        download "$name" mvn -q -B -f "$here/$name/pom.xml" validate dependency:copy-dependencies \
            -DoutputDirectory="$target/$name" || return 0
        touch "$complete"
    fi
    ready "$name"
}

from_conda_forge() { # NAME
    local name=$1
    if [ ! -f "$target/$name/.complete" ] || [ "$here/$name.txt" -nt "$target/$name/.complete" ]; then
        needs "$name" micromamba || return 0
        download "$name" micromamba create --yes --prefix "$target/$name" \
            --override-channels --channel conda-forge --file "$here/$name.txt" || return 0
        touch "$target/$name/.complete"
    fi
    ready "$name"
}

# The package is unpacked, not installed: it would change the machine's git configuration. The revision stays open,
# because Debian removes a package when it publishes a fix. The lists of packages are this script's own: a new machine
# has none, and `make promtool` may hold the lock of the machine's lists.
unpack_from_debian() ( # PACKAGE VERSION FOLDER LIBRARY…
    mkdir -p "$3" "$lists/partial" && cd "$3" &&
        own=(--quiet=2 -o "Dir::State::Lists=$lists" -o "Dir::Cache::pkgcache=$lists.bin" -o Dir::Cache::srcpkgcache=) &&
        apt-get "${own[@]}" update && apt-get "${own[@]}" download "$1=$2-*" "${@:4}" &&
        for file in *.deb; do dpkg-deb --extract "$file" . || exit; done &&
        rm ./*.deb && ln -sfn usr/bin bin
)

from_debian() { # PACKAGE VERSION LIBRARY…
    local name=$1-$2
    if [ ! -f "$target/$name/.complete" ]; then
        needs "$name" apt-get || return 0
        download "$name" unpack_from_debian "$1" "$2" "$target/$name" "${@:3}" || return 0
        touch "$target/$name/.complete"
    fi
    ready "$name"
}

from_debian git-lfs 3.3.0
from_debian nginx 1.22.1
from_debian wget 1.21.3
from_debian libfaketime 0.9.10
from_conda_forge git-lfs-3.7.1
from_conda_forge git-2.12.2
from_conda_forge git-2.56.0
program_in_go gogit .
program_in_go porcupine .
from_npm isomorphic-git "$here/isomorphic-git"
from_npm oidc-provider "$here/../support/sso"
if [ "${1:-}" = --sample ]; then exit; fi

from_debian haproxy 2.6.12 liblua5.3-0 libopentracing-c-wrapper0 libopentracing1
program_in_go hookreceiver .
program_in_go grpcurl github.com/fullstorydev/grpcurl/cmd/grpcurl
go_modules connectgo
go_modules grpcgo
from_npm typescript "$here/../../protos/typescript"
from_maven jgit
from_maven jgit-library
