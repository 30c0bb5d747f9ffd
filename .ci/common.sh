# The start of .ci/run and .ci/release: the Python, the end of all processes, the stages, and the final summary.

PYTHON=$(sh deploy/find_python.sh "${PYTHON:-}")
export PYTHON
if [ "${1:-}" != --inside ]; then # what runs in the background ends with this script, however that ends
    exec "$PYTHON" tests/support/leave_nothing.py ".ci/${0##*/}" --inside "$@"
fi
shift
# At a desk a test is skipped when the machine lacks what it needs. CI lacks nothing, so there it fails.
if [ -n "${CI:-}" ]; then
    export QUOREPO_REQUIRED=1
fi
unset PYTHONDONTWRITEBYTECODE SUITES TEST_ARGS # the last two would change what a stage runs

logs=$(mktemp -d)
mkdir -p build
: >build/times.txt
export PYTEST_ADDOPTS="--times=$PWD/build/times.txt --failures=$logs/failures"
touch "$logs/stages" "$logs/failures"

parts=$("$PYTHON" tests/support/suites.py)
require_known() { # KNOWN NAME...
    local name
    for name in "${@:2}"; do
        if [[ " $1 " != *" $name "* ]]; then
            echo "there is no '$name'; choose from: $1" >&2
            exit 2
        fi
    done
}

stage() { # NAME COMMAND...: a failure does not stop the run, but fails it at the end
    local began=$SECONDS verdict=passed
    echo "== $1"
    STAGE=$1 "${@:2}" || verdict=FAILED
    printf '%-12s%s in %d min\n' "$1" "$verdict" $(((SECONDS - began + 59) / 60)) >>"$logs/stages"
}

sums() { # AWK-EXPRESSION: the CPU and wall seconds by that key, the most first
    awk '{ key = $3; '"$1"'; wall[key] += $1; cpu[key] += $2; if ($2 == "-") unknown[key] = 1 }
        END { for (key in wall) printf "%7s %7.1f  %s\n", ((key in unknown) ? "-" : sprintf("%.1f", cpu[key])), wall[key], key }
    ' build/times.txt | sort -k1,1rn -k2,2rn
}
at_the_end() {
    local code=$?
    if [ -s build/times.txt ]; then
        echo "== CPU and wall seconds by folder; several tests run at a time"
        sums 'sub("/[^/]*$", "", key)'
        echo "== CPU and wall seconds by file, if at least 5; build/times.txt has each test"
        sums '' | awk '$1 + 0 >= 5 || $2 >= 5'
    fi
    if [ -s "$logs/stages" ]; then
        echo "== summary of $((SECONDS / 60)) min $((SECONDS % 60)) s"
        cat "$logs/stages"
        sort -u "$logs/failures"
        if [ -z "${is_complete:-}" ]; then echo "INCOMPLETE: the run ended before its last stage"; fi
    fi
    if grep -q FAILED "$logs/stages"; then code=1; fi
    rm -rf "$logs"
    exit "$code"
}
trap at_the_end EXIT
trap 'exit 130' INT # or Ctrl-C could count as one failed stage, and the next would begin
