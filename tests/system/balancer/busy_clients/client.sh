# client.sh URL REPOSITORY: pushes and pulls LFS files until the file `stop` exists.
# See ../test_running_clients.py.
set -e
# A failure must be one line, and ssh ends its messages with a carriage return.
again() { until output=$("$@" 2>&1); do echo failed "$@" ${output//$'\r'/}; sleep 0.5; done; }
for clone in "$2" "$2-copy"; do
    git init -q -b main --object-format=sha1 "$clone"
    git -C "$clone" remote add origin "$1/$2"
    git -C "$clone" lfs install --local --skip-smudge >/dev/null
done
git -C "$2" lfs track file >/dev/null
while [ ! -e stop ]; do
    head -c 100000 /dev/urandom >"$2/file"
    git -C "$2" add .
    git -C "$2" commit -qm m
    again git -C "$2" push origin main
    echo wrote "$(git -C "$2" rev-parse HEAD)"
    again git -C "$2-copy" pull origin main
    echo saw "$(git -C "$2-copy" rev-parse HEAD)"
    again git -C "$2-copy" lfs pull
    cmp "$2/file" "$2-copy/file"
    echo read "$(git -C "$2-copy" rev-parse HEAD)"
    sleep 0.5
done
echo done
