# `make demo` and `make test` are the two commands of the README; everything else is for developers.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PROTOS := $(shell find protos -name '*.proto' | sort)
# However a run ends, by Ctrl-C too, the nodes and workers that it started end with it.
WHOLE = $(BIN)/python tests/support/leave_nothing.py
# Files at a time, for two cores. A cluster also needs CPU while it waits, so more than two only slow each other down.
WORKERS = $(if $(filter-out unit edge,$(SUITES)),2,4)
PYTEST = $(WHOLE) $(BIN)/python -m pytest --numprocesses $(WORKERS) --dist loadfile --no-loadscope-reorder
# Where `make promtool` puts it.
export PATH := $(PATH):$(CURDIR)/build/prometheus/usr/bin
LOCK := deploy/lock.txt
EXTRAS := dev,mcp,otel,sha1dc
LOWEST := build/lowest
LOWEST_LOCK := tests/lock-lowest.txt
NEWEST := build/newest
DOCS := build/docs
DOCS_LOCK := docs/site/lock.txt
FUZZ := build/fuzz
COVERAGE := build/coverage
TOOLS := build/tools
TOOLS_LOCK := .ci/tools-lock.txt

.PHONY: dist audit lock docs demo test test-release test-lowest test-newest test-evicting test-fronts clients promtool seaweedfs browser kubernetes guest actionlint etcd bench check generate clean simulate fuzz mutate coverage

# $(call install,ENVIRONMENT,LOCK,ARGUMENTS OF PIP)
# Unless the user names a Python, the script chooses one.
install = sh deploy/make_venv.sh "$(if $(filter-out file,$(origin PYTHON)),$(PYTHON))" $(1) $(2) $(3)

$(VENV)/.runtime: pyproject.toml $(LOCK)
	$(call install,$(VENV),$(LOCK),--editable .)
	touch $@

$(VENV)/.dev: pyproject.toml $(LOCK)
	$(call install,$(VENV),$(LOCK),--editable '.[$(EXTRAS)]')
	touch $(VENV)/.runtime $@

$(LOWEST)/.installed: pyproject.toml $(LOWEST_LOCK)
	$(call install,$(LOWEST),$(LOWEST_LOCK),-r $(LOWEST_LOCK) --editable .)
	touch $@

$(NEWEST)/.programs: tests/newest.txt
	rm -rf $(NEWEST)
	micromamba create --quiet --yes --prefix "$(CURDIR)/$(NEWEST)/programs" --override-channels --channel conda-forge --file $<
	touch $@

$(NEWEST)/venv/.installed: override PYTHON := $(NEWEST)/programs/bin/python
$(NEWEST)/venv/.installed: $(NEWEST)/.programs pyproject.toml $(LOCK)
	$(call install,$(@D),$(LOCK),--editable '.[$(EXTRAS)]')
	touch $@

# atheris has wheels for Python 3.14 on x86-64; elsewhere it needs clang.
$(FUZZ)/venv/.installed: pyproject.toml $(LOCK)
	$(call install,$(@D),$(LOCK),atheris==3.1.0 --editable .)
	touch $@

$(COVERAGE)/venv/.installed: pyproject.toml $(LOCK)
	$(call install,$(@D),$(LOCK),coverage==7.19.0 --editable '.[$(EXTRAS)]')
	cd $(@D)/lib/python3*/site-packages && ln -sf "$(CURDIR)/tests/support/record_coverage.py" . && \
	    echo 'import record_coverage' > record_coverage.pth
	touch $@

$(DOCS)/venv/.installed: $(DOCS_LOCK)
$(TOOLS)/.installed: $(TOOLS_LOCK)
$(DOCS)/venv/.installed $(TOOLS)/.installed:
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	touch $@

# Updates the lock files with the newest versions that pyproject.toml allows. LOCK_ARGS= changes only what must change,
# and LOCK_ARGS="--upgrade-package NAME" one package.
LOCK_ARGS ?= --upgrade
COMPILE = build/uv/bin/uv pip compile --quiet --universal --python build/uv/bin/python --python-version $(file <.python-version) \
    --no-annotate --custom-compile-command "make lock" $(LOCK_ARGS)
lock:
	test -x build/uv/bin/pip || $(PYTHON) -m venv build/uv
	build/uv/bin/python -m pip install --quiet --disable-pip-version-check uv==0.14.1
	$(COMPILE) --extra dev --extra markdown --extra mcp --extra otel --extra sha1dc pyproject.toml --output-file $(LOCK)
	build/uv/bin/python tests/support/lowest_versions.py > build/uv/lowest.in
	$(COMPILE) build/uv/lowest.in --output-file $(LOWEST_LOCK)
	$(COMPILE) docs/site/requirements.in --output-file $(DOCS_LOCK)
	$(COMPILE) .ci/tools.in --constraint $(LOCK) --output-file $(TOOLS_LOCK)

# Builds the release files of the commit HEAD in dist/. CHART_IMAGE=registry.example.com/quorepo sets the chart's default image.
dist: $(TOOLS)/.installed
	.ci/dist $(TOOLS) "$(CHART_IMAGE)"

# Checks the locked packages for known vulnerabilities. AUDIT_ARGS="--ignore-vuln ID" accepts one.
audit: $(TOOLS)/.installed
	$(TOOLS)/bin/pip-audit --strict --disable-pip --no-deps --requirement $(LOCK) $(AUDIT_ARGS)

# Three nodes on localhost that can be pushed to. DEMO_ARGS="--ephemeral --base-port 9000" changes them.
# pip compiles no editable install, and with PYTHONDONTWRITEBYTECODE each process would compile the source again.
demo: $(VENV)/.runtime
	$(BIN)/python -m compileall -q quorepo rpc cluster storage
	$(BIN)/quorepo demo $(DEMO_ARGS)

# Installs what the tests need, and tests each promise of docs/guarantees.md. SUITES="unit edge" runs suites of tests/suites.toml instead.
# In this and the next targets, TEST_ARGS goes to pytest: a folder or file runs all its tests, and --slow adds the long ones.
# Without the `=`, pytest takes the suite `deploy` for the folder of that name.
test: SUITES ?= first
test: $(VENV)/.dev
	$(foreach name,$(filter lowest newest evicting fronts,$(SUITES)),$(error $(name) is not a suite; run make test-$(name)))
	$(PYTEST) --suites="$(SUITES)" $(TEST_ARGS)

# Everything, with the slow tests, in parts. PARTS="tier chaos" runs some of them.
test-release:
	.ci/release $(PARTS)

# Some tests with every dependency at its lower bound.
# docs/cli.md is not compared there: it has the usage lines of the newest click.
test-lowest: BIN := $(LOWEST)/bin
test-lowest: $(LOWEST)/.installed
	$(PYTEST) --suites=lowest -k "not test_generated_cli_reference_is_up_to_date" $(TEST_ARGS)

# `make test` again, with the newest Python, OpenSSL and git, and with git 3.0's defaults. It takes SUITES too.
# Root becomes `nobody` in a user namespace, where it has no privilege but still owns its files. WITHOUT_ROOT= prevents that.
# Tests that need root are then skipped, in CI too.
WITHOUT_ROOT = $(if $(filter 0,$(shell id -u)),env -u QUOREPO_REQUIRED unshare --map-user=65534 --map-group=65534)
test-newest: BIN := $(NEWEST)/venv/bin
test-newest: SUITES ?= first newest
test-newest: $(NEWEST)/venv/.installed
	PATH="$(CURDIR)/$(NEWEST)/programs/bin:$$PATH" QUOREPO_TEST_GIT3=1 $(WITHOUT_ROOT) $(PYTEST) --suites="$(SUITES)" $(TEST_ARGS)

# Some tests again, with all packs and LFS files evicted after every request.
test-evicting: $(VENV)/.dev
	QUOREPO_TEST_EVICTS=1 $(PYTEST) --suites=evicting $(TEST_ARGS)

# Some system tests again, with two fronts on every node.
test-fronts: WORKERS := 2
test-fronts: $(VENV)/.dev
	$(PYTEST) --fronts 2 --suites=fronts $(TEST_ARGS)

# The branches that the tests of `.ci/run` reach, in all processes. SUITES="tier backup" measures others.
# Failed tests do not stop the report: the recorder's time, memory and thread disturb those that measure such things.
coverage: BIN := $(COVERAGE)/venv/bin
coverage: SUITES ?= first unit edge sample
coverage: $(COVERAGE)/venv/.installed
	rm -rf $(COVERAGE)/data && mkdir $(COVERAGE)/data
	-$(PYTEST) --suites="$(SUITES)" $(TEST_ARGS)
	$(BIN)/python -c 'import record_coverage; record_coverage.combine()'
	$(BIN)/coverage report --data-file $(COVERAGE)/all --show-missing --skip-covered \
	    $$(git ls-files 'cluster/*.py' 'rpc/*.py' 'storage/*.py') > $(COVERAGE)/report.txt
	@tail -n 3 $(COVERAGE)/report.txt && echo "$(COVERAGE)/report.txt lists what no test reached."

# The clients that the tests drive beside the machine's git, where `go`, `mvn` and `micromamba` can get them.
clients:
	tests/clients/install.sh $(CLIENTS_ARGS)

# Prometheus' own check of the alerts, for tests/prometheus. What is there already is used.
promtool:
	tests/prometheus/install.sh

# An S3 server, for tests/stores.
seaweedfs:
	tests/support/install_from_conda_forge.sh seaweedfs 4.18

# axe-core, and in CI Chromium, for tests/browser.
browser:
	tests/browser/install.sh

# helm, kubectl, etcd and the servers of Kubernetes, for tests/kubernetes.
kubernetes:
	tests/kubernetes/install.sh

# Debian for an emulated machine, and a base for the image, for tests/hosts.
guest: $(VENV)/.dev
	tests/hosts/install.sh

# The linter of GitHub's workflows, for tests/system/test_workflows.py.
actionlint:
	tests/support/install_from_conda_forge.sh actionlint 1.7.12

# A peer of the benchmark.
etcd:
	tests/support/install_from_conda_forge.sh etcd 3.4.16

# Measures quorepo beside its peers, and writes the figures into the docs (tests/bench/README.md).
# LARGE and SMALL are clones of two projects. BENCH_ARGS="--parts reads,writes --print" prints some figures instead.
bench: export PYTHONPATH := tests
bench: $(VENV)/.dev etcd
	$(BIN)/python -m compileall -q quorepo rpc cluster storage
	$(WHOLE) $(BIN)/python -m bench.suite $(if $(LARGE),--large "$(LARGE)") $(if $(SMALL),--small "$(SMALL)") $(BENCH_ARGS)

# Fresh schedules of the simulator on two cores (tests/simulation/README.md). SIMULATE_ARGS="--count 20000".
simulate: export PYTHONPATH := tests
simulate: $(VENV)/.dev
	$(WHOLE) $(BIN)/python -m simulation.run --processes 2 $(SIMULATE_ARGS)

# Feeds our parsers with mutated input, in one process (tests/fuzz/README.md). FUZZ_ARGS="--seconds 60 --only patch".
fuzz: export PYTHONPATH := tests
fuzz: $(FUZZ)/venv/.installed
	$(<D)/bin/python -m fuzz.run $(FUZZ) $(FUZZ_ARGS)

# Removes each safety check in turn, and lists the removals that no quick test catches (tests/mutation/README.md). MUTATE_ARGS=guard.py.
mutate: export PYTHONPATH := tests
mutate: $(VENV)/.dev
	$(WHOLE) $(BIN)/python -m mutation.run $(MUTATE_ARGS)

# Lint, order of imports, types, style of the protos. Each tool runs even if another fails.
check: $(VENV)/.dev
	@code=0; \
	for tool in 'ruff check .' 'ruff format --check .' 'lint-imports --no-cache --no-logo' mypy 'buf lint'; do \
	    echo "$(BIN)/$$tool"; $(BIN)/$$tool || code=1; \
	done; \
	exit $$code

# $(call page,GENERATOR,FILE). A generator that fails leaves the page as it was.
page = $(BIN)/python $(1) > build/page.md && mv build/page.md docs/$(2)

# Makes all generated files: the stubs, the synchronous client and six pages. Tests compare them.
generate: $(VENV)/.dev
	PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m grpc_tools.protoc -I protos \
	    --python_out=. --mypy_out=. --grpc_python_out=. --mypy_grpc_out=. $(PROTOS)
	$(BIN)/python -m quorepo.rpc.client.unasync
	mkdir -p build
	$(call page,-m quorepo.rpc.api_reference,api-reference.md)
	$(call page,-m quorepo.rpc.cli.reference,cli.md)
	$(call page,-m quorepo.rpc.config_reference,configuration.md)
	$(call page,-m quorepo.rpc.health_reference,health.md)
	$(call page,-m quorepo.rpc.metrics_reference,metrics.md)
	$(call page,docs/site/limits.py,limits.md)

# The manual as a site with search. A dead link or anchor fails the build.
# Zensical needs other indentation in lists than GitHub does, so mdformat rewrites the copies of the pages.
docs: $(DOCS)/venv/.installed
	rm -rf $(DOCS)/pages
	$(<D)/bin/python docs/site/stage.py . $(DOCS)
	$(<D)/bin/mdformat --number --no-validate --compact-tables $(DOCS)/pages
	$(<D)/bin/zensical build --clean --strict --config-file $(DOCS)/zensical.yml
	@echo "To read it: $(PYTHON) -m http.server --bind 127.0.0.1 --directory $(DOCS)/site"

clean:
	rm -rf build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache
