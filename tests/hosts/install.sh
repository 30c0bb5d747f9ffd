#!/usr/bin/env bash
# Gets what the tests of this folder need into build/hosts: the guest's Debian, a stand-in for the image's base, the
# wheels for both, and a minimal Debian; with --minimal, only that. `make guest` calls it. It needs root, and Debian on x86-64.
# Debian's packages are pinned only by their release, because a mirror drops the versions that it replaces.
set -euo pipefail
checkout=$(cd "$(dirname "$0")/../.." && pwd)
target=$checkout/build/hosts
umask 022

python=3.14.8
newest_python=$(sed -n 's/^python==//p' "$checkout/tests/newest.txt")
guest_packages=systemd-sysv,udev,dbus,kmod,zstd,initramfs-tools,linux-image-cloud-amd64,e2fsprogs,iproute2,procps
guest_packages+=,openssh-server,ca-certificates,git,sudo,iptables,docker.io,docker-cli,docker-buildx,docker-compose

get() { # FUNCTION INPUTS: runs the function, unless it has run with these inputs
    if [ "$(cat "$1.done" 2>/dev/null)" != "$2" ]; then
        echo "hosts: getting $1; see $target/$1.log"
        rm -rf --one-file-system "$1" "$1.done"
        "$1" >"$1.log" 2>&1
        echo "$2" >"$1.done"
    fi
    echo "hosts: $1 is ready"
}

debian() { # RELEASE FOLDER OPTION...: from the mirror that this machine's apt uses
    local mirror
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    unshare --mount debootstrap --variant=minbase "${@:3}" "$1" "$2" "${mirror:?apt knows no mirror of Debian: run apt-get update}"
}

pack() { # FOLDER
    rm -rf "$1"/var/{cache/apt,lib/apt/lists}/* "$1"/usr/share/{doc,locale,man}/* "$1/etc/resolv.conf"
    tar --numeric-owner -C "$1" -cf "$1.tar" .
    rm -rf --one-file-system "$1"
}

add_python() { # FOLDER PREFIX VERSION OPTION...
    micromamba create --yes --prefix "$PWD/$1$2" --relocate-prefix "$2" --always-copy "${@:4}" \
        --override-channels --channel conda-forge "python=$3" pip
}

# Debian 13's own Python is too old.
guest() {
    debian trixie guest --include="$guest_packages"
    add_python guest /opt/quorepo-python "$python"
    ln -s /opt/quorepo-python/bin/python3 guest/usr/local/bin/python3
    pack guest
}

# Like the official image, it has Python in /usr/local, without bytecode.
base() {
    debian bookworm base
    rm -r base/usr/local
    add_python base /usr/local "$python" --no-pyc
    find base/usr/local -name __pycache__ -prune -exec rm -r {} +
    rm -rf base/usr/local/{conda-meta,include,share} base/dev/*
    pack base
}

# Only what the README asks for, and what pip would download for a default install.
minimal() {
    local version prefix
    debian trixie minimal --include=git,make
    for version in "$python" "$newest_python"; do
        prefix=/opt/python${version%.*}
        add_python minimal "$prefix" "$version"
        "$checkout/.venv/bin/python" -m pip --python "minimal$prefix/bin/python3" download -c "$checkout/deploy/lock.txt" \
            --dest minimal/mnt/wheels setuptools cmarkgfm "$checkout"
        rm -r "minimal$prefix/ssl" # conda-forge's Python brings its own CAs
    done
    pack minimal
}

wheels() {
    local pip=("$checkout/.venv/bin/python" -m pip) locked=(--no-build-isolation -c "$checkout/deploy/lock.txt")
    "${pip[@]}" wheel "${locked[@]}" --use-pep517 --wheel-dir wheels pysyncobj # it is published only as source
    "${pip[@]}" download "${locked[@]}" --dest wheels --find-links wheels --python-version "${python%.*}" --only-binary :all: \
        setuptools "${checkout}[otel,sha1dc]"
}

programs=(debootstrap ip)
tools=(debootstrap iproute2)
if [ "${1:-}" != --minimal ]; then
    programs+=(buildah faketime mke2fs nft qemu-img qemu-system-x86_64 ssh)
    tools+=(buildah e2fsprogs faketime nftables openssh-client qemu-system-x86 qemu-utils)
fi
if ! hash "${programs[@]}" 2>/dev/null; then
    if [ -z "${CI:-}" ]; then # a developer's machine is not changed unasked
        echo "hosts: programs are missing; run: apt-get install --no-install-recommends ${tools[*]}" >&2
        exit 1
    fi
    apt-get --quiet=2 update
    DEBIAN_FRONTEND=noninteractive apt-get --quiet=2 install --yes --no-install-recommends "${tools[@]}"
fi
mkdir -p "$target"
cd "$target"
dependencies=$(cat "$checkout"/{pyproject.toml,deploy/lock.txt} | sha256sum)
get minimal "$python $newest_python $dependencies"
if [ "${1:-}" = --minimal ]; then exit; fi

get wheels "$python $dependencies"
get base "$python"
get guest "$python $guest_packages"
