#!/bin/sh
# Installs into a virtual environment, for the Makefile: make_venv.sh PYTHON FOLDER LOCK ARGUMENTS-OF-PIP...
# With an empty PYTHON, it chooses one. It can be repeated after any failure or interruption.
set -eu
python=$1 folder=${2:?} lock=$3
shift 3

fail() {
    echo "$1" >&2
    exit 1
}
pip() { "$folder/bin/python" -m pip --quiet --disable-pip-version-check "$@"; }
renders_markdown() { "$folder/bin/python" -c 'import cmarkgfm.cmark' 2>/dev/null; }
find_python() { sh "$(dirname "$0")/find_python.sh" "$1"; }

current=$(find_python "$folder/bin/python" 2>/dev/null) || current=
python=$(find_python "${python:-$current}")

mkdir -p "$folder"
exec 9<"$folder"
flock 9 # `make demo` and `make test` may start together
if [ -e "$folder/.unfinished" ]; then
    # pip takes a package that it has half written for installed.
    (cd "$folder" && rm -rf bin lib lib64)
elif [ -e "$folder/pyvenv.cfg" ] && ! find_python "$folder/bin/python" >/dev/null 2>&1; then
    echo "$folder has an unsuitable Python, and is made again with $python" >&2
    (cd "$folder" && rm -rf bin lib lib64)
elif [ ! -e "$folder/pyvenv.cfg" ] && [ -d "$folder/bin" ]; then
    fail "$folder is not a virtual environment"
fi
touch "$folder/.unfinished"
rm -f "$folder/.runtime" "$folder/.dev"
pip --version >/dev/null 2>&1 || "$python" -m venv "$folder"

# The build tools come first and from the lock too: for an isolated build pip would take the newest.
# Without cffi, a build of cmarkgfm succeeds but omits its C library.
pip install -c "$lock" setuptools cffi
pip install -c "$lock" --no-build-isolation --use-pep517 "$@"

# cmarkgfm is optional where it has no wheel. pip's cache may hold a build without the C library.
if ! renders_markdown; then
    if ! pip install -c "$lock" --no-build-isolation --no-cache-dir --no-deps --force-reinstall cmarkgfm \
        >"$folder/cmarkgfm.log" 2>&1 || ! renders_markdown; then
        echo "warning: the web pages will show Markdown as plain text, because cmarkgfm could not be built." \
            "It needs a C compiler and Python's headers; see $folder/cmarkgfm.log" >&2
    fi
fi
rm "$folder/.unfinished"
