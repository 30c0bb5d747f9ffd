#!/usr/bin/env bash
# Gets SeaweedFS, the S3 server for the tests of this folder, from conda-forge. `make seaweedfs` calls it.
# If that fails, the script says so and the tests are skipped.
set -euo pipefail
target=$(cd "$(dirname "$0")/../.." && pwd)/build/seaweedfs

mkdir -p "$(dirname "$target")"
if [ -x "$target/bin/weed" ]; then
    echo "SeaweedFS is ready"
elif ! command -v micromamba >/dev/null; then
    echo "SeaweedFS is missing, and so is micromamba: its tests are skipped"
elif ! micromamba create --yes --prefix "$target" --channel conda-forge seaweedfs=4.18 >"$target.log" 2>&1; then
    echo "SeaweedFS cannot be installed, so its tests are skipped: $(tail -n 1 "$target.log")"
else
    echo "SeaweedFS is ready"
fi
