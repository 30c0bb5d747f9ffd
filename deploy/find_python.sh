#!/bin/sh
# Prints the path of an installed Python that can run a node: find_python.sh [PYTHON]
# With PYTHON, it checks only that one. If none is suitable, it says why, and how to get one.
set -eu
named=${1:-}
home=${HOME:-/nonexistent}
rejected=

# Prints a suitable Python's path, or else its defect. Any version can parse this.
check='
import sys

def reject(why):
    print(why)
    sys.exit(1)

if sys.version_info < (3, 14):
    reject("is Python %d.%d" % sys.version_info[:2])
try:
    import ctypes, sqlite3, ssl, zlib
except ImportError as error:
    reject("was built without the module %s" % error.name)
if sqlite3.sqlite_version_info < (3, 37):
    reject("has SQLite %d.%d" % sqlite3.sqlite_version_info[:2])
try:
    import ensurepip, venv
except ImportError:
    reject("lacks only venv: apt install python3.%d-venv" % sys.version_info[1])
print(sys._base_executable)  # the active virtual environment may be about to be replaced
'

exit_if_suitable() {
    if answer=$("$1" -c "$check" 2>/dev/null); then
        printf '%s\n' "$answer"
        exit 0
    fi
    rejected="$rejected
    $1 ${answer:-does not run}"
}

if [ -n "$named" ]; then
    exit_if_suitable "$named"
else
    # After PATH: where the commands below, the deployment guide and pyenv install.
    folders=$PATH:$home/.local/bin:$home/.local/quorepo-python/bin:/opt/quorepo-python/bin
    for folder in "${PYENV_ROOT:-$home/.pyenv}"/versions/3.*/bin; do
        folders=$folders:$folder
    done

    # 3.14 comes first, because cmarkgfm has no wheels for later versions.
    IFS=:
    for name in python3.14 python3 'python3.1[5-9]' 'python3.[2-9][0-9]'; do
        for folder in $folders; do
            for python in "$folder"/$name; do
                if [ -x "$python" ]; then exit_if_suitable "$python"; fi
            done
        done
    done
fi

cat >&2 <<END
quorepo needs Python 3.14 or newer, with venv and SQLite 3.37 or newer. Nothing was installed.$rejected
Either of these commands gets a suitable Python. Then try again${named:+, without naming a Python}.
    python3 -m pip install --user uv && python3 -m uv python install 3.14
    micromamba create --yes --prefix ~/.local/quorepo-python --channel conda-forge python=3.14
END
exit 1
