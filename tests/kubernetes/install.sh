#!/usr/bin/env bash
# Gets helm, kubectl, etcd and Kubernetes' servers from conda-forge, for the tests of this folder. `make kubernetes`
# calls it. A registry has bad moments and is asked three times. If that fails, the script says so and the tests are skipped.
set -euo pipefail
target=$(cd "$(dirname "$0")/../.." && pwd)/build/kubernetes
packages="kubernetes-helm=4.2.0 kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16"

if [ "$(cat "$target/.complete" 2>/dev/null)" = "$packages" ]; then
    echo "Kubernetes is ready"
    exit
elif ! command -v micromamba >/dev/null; then
    echo "Kubernetes is missing, and so is micromamba: its tests are skipped"
    exit
fi
mkdir -p "$(dirname "$target")"
for pause in 5 20 0; do
    # shellcheck disable=SC2086 # a word for each package
    if micromamba create --yes --prefix "$target" --override-channels --channel conda-forge $packages >"$target.log" 2>&1; then
        echo "$packages" >"$target/.complete"
        echo "Kubernetes is ready"
        exit
    fi
    sleep "$pause"
done
echo "Kubernetes cannot be installed, so its tests are skipped: $(tail -n 1 "$target.log")"
