# Targets make the environment in .venv first if need be; nothing has to be installed by hand but Python >= 3.11.
# PYTHON=/path/to/python chooses the interpreter; PYTEST="-k placement -x" is passed to pytest, which runs the files of
# tests on WORKERS processes; FULL=1 adds the extended and the slow tests.

.DEFAULT_GOAL := help
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c

VENV := .venv
PY := $(VENV)/bin/python
STAMP := $(VENV)/.installed
CONSTRAINTS := constraints.txt
# Few of the installed modules are used, and Python compiles those when they are first imported.
INSTALL_FLAGS ?= --no-compile
PIP_INSTALL := -m pip install -qq --disable-pip-version-check $(INSTALL_FLAGS)
INSTALL := $(PY) $(PIP_INSTALL) --constraint $(CONSTRAINTS)
PYTHON ?=
PYTEST ?=
TESTS := tests
LOWEST_VENV := .venv-lowest
LOWEST := --no-print-directory VENV=$(LOWEST_VENV) CONSTRAINTS=.ci/constraints-lowest.txt MARKERS="lowest and not slow"
ADAPTER_TESTS := tests/process/integrations
FULL ?=
MARKERS := $(if $(FULL),,not slow)
SEEDS ?=
MUTATIONS ?=
MINUTES ?= 10
FRAMES ?= 1000000
JOBS ?= 2
# Tests with real processes spend much of their time waiting, so pytest gets more processes than there are cores.
WORKERS ?= $(shell echo $$(($(JOBS) * 3 / 2)))
ONLY ?=
RUN_TESTS = $(if $(FULL),ZKVTEST_FULL=1) $(PY) -m pytest --numprocesses $(WORKERS) --dist loadfile --tb=short \
    -m "$(MARKERS)" $(PYTEST) $(TESTS)
TORCH ?= torch==2.13.0
PAGE ?= docs/REPORT.md
# Thousands of processes are started here; without bytecode each compiles zkv again, which doubles its start-up time.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help help-all demo test test-ci test-extended test-slow test-machines test-containers pytest test-lowest traces prove fuzz lock audit release bench soak figures report site pdf screenshots format ruff lint settings reference clean

# `make help` shows the descriptions that follow two hashes, and `make help-all` also those that follow three.
SHOW_TARGETS = awk -F ':.* \#+ ' '/^[a-z-]+:.* $(1) / { printf "  make %-18s %s\n", $$1, $$2 }' Makefile

help:
	@$(call SHOW_TARGETS,##)

help-all: ## Also show the targets for CI, releases and experiments
	@$(call SHOW_TARGETS,###?)

demo: $(VENV)/.runtime ## Start 5 nodes, write, kill a primary under load, read everything back
	@$(PY) -m zkv.demo

test: MARKERS := $(if $(FULL),,default)
test: ruff $(if $(FULL),lint) ## Run ruff and the tests that guard every change (FULL=1 runs mypy and all tests)
	@$(RUN_TESTS)

pytest: $(STAMP) ## Run all but the slow tests of some files (TESTS=tests/process/gateway PYTEST="-k watch -x")
	@$(RUN_TESTS)

test-ci: MARKERS := every_commit and not default
test-ci: $(STAMP) ### Run the tests that CI adds to `make test` (about 10 minutes)
	@$(RUN_TESTS)

test-extended: MARKERS := not default and not slow
test-extended: $(STAMP) ### Run the longer tests that `make test` leaves out (about 50 minutes)
	@$(RUN_TESTS)

test-slow: MARKERS := slow
test-slow: $(STAMP) ### Run all slow tests (about an hour)
	@$(RUN_TESTS)

test-machines: $(VENV)/.test ### Deploy on three virtual machines, and reboot, pause and switch them off (needs root and qemu)
	@tests/machines/run $(CURDIR)/$(PY) $(PYTEST)

test-containers: $(VENV)/.test ### Build the image, and run its Compose files beside an application (needs root and podman)
	@tests/containers/engine $(PY) -m pytest -v --capture=tee-sys --tb=short tests/containers/trials.py tests/containers/growing.py $(PYTEST)

test-lowest: $(LOWEST_VENV)/.extras ### Run the tests that can depend on a version, with the lowest that setup.cfg allows
	@$(MAKE) $(LOWEST) pytest TESTS="tests --ignore tests/experiments --ignore $(ADAPTER_TESTS)"
	@PYTHONPATH="$(CURDIR)/$(LOWEST_VENV)/extras" $(MAKE) $(LOWEST) pytest TESTS=$(ADAPTER_TESTS)

traces: $(STAMP) ### Run the traces: print each command and what came back, and keep it in results/ for the report
	@trap 'rm -f results/traces.partial' EXIT; \
	$(PY) launch/traces.py | tee results/traces.partial && mv results/traces.partial results/traces.txt

prove: $(STAMP) ## Simulate as many seeds as you give it time for, and report (MINUTES=10 or SEEDS=5000; JOBS=2; MUTATIONS=1)
	@$(if $(MUTATIONS),$(PY) -m tests.simulator --hunt --seeds 300 --dumps 10 --disks 10,true)
	@$(PY) -m tests.simulator $(if $(SEEDS),--seeds $(SEEDS),--minutes $(MINUTES)) --first-seed $$(date +%s)00 --dumps 10 --disks 10 --standbys 10 --limiters 10 --transactions 5 --watched 10 --groups 20 --gateway 10 --recipes 10 --loads 20 --users 10 --quotas 10 --bulk 50 --cached 3 --joint 2 --jobs $(JOBS)

fuzz: $(STAMP) ### Give each decoder and core a million changed frames (FRAMES=1000000; ten minutes)
	@$(INSTALL) atheris
	@$(PY) -m tests.fuzz --frames $(FRAMES) --jobs $(JOBS)

lock: $(STAMP) ### Regenerate constraints.txt (newest versions) and .ci/constraints-lowest.txt (lowest allowed)
	@$(INSTALL) uv
	@$(PY) -m uv pip compile --quiet --upgrade --universal --python-version 3.11 --extra dev --extra docs --no-annotate \
	    --custom-compile-command 'make lock' --output-file constraints.txt setup.py
	@$(PY) -m uv pip compile --quiet --upgrade --resolution lowest-direct --python-version 3.11 --extra dev --no-annotate \
	    --custom-compile-command 'make lock' --output-file .ci/constraints-lowest.txt setup.py \
	    --constraint <(echo 'pyparsing < 3.3  # warns about calls in matplotlib 3.8')

audit: $(STAMP) ### Look for known vulnerabilities in these versions (asks pypi.org; misses the libzmq and libsodium in pyzmq's wheel)
	@$(INSTALL) pip-audit
	@$(PY) -m pip_audit --strict --no-deps --disable-pip --requirement constraints.txt

# No test may skip for lack of a program, a package or the commit of an earlier release.
release: export ZKVTEST_CI := 1
release: $(VENV)/.docs ### Run all tests, also with the lowest versions; then build dist/ and try it (PYTHONS="3.11 3.14")
	@test "$$(git rev-parse --is-shallow-repository)" = false \
	    || { echo "a release needs a clone with all of its history: git fetch --unshallow" >&2; exit 1; }
	@$(INSTALL) uwsgi $(TORCH)
	@$(MAKE) --no-print-directory test FULL=1
	@$(MAKE) --no-print-directory test-lowest
	@$(PY) .ci/release.py $(PYTHONS)

bench: $(STAMP) ## Measure on an idle machine; write results/, docs/benchmarks.md and the report (45 to 90 minutes; ONLY=calls)
	@$(INSTALL) --editable '.[experiments]'
	@$(PY) experiments/bench.py $(ONLY)

soak: $(STAMP) ### Run the chaos test and the simulator for MINUTES=10 each, and put the results in the report
	@$(PY) experiments/soak/campaign.py --minutes $(MINUTES) --record
	@$(PY) experiments/soak/prove.py --minutes $(MINUTES) --record
	@$(PY) experiments/report.py

figures: $(STAMP) ### Draw results/figures/ from results/ and run the notebooks (no experiment is run)
	@$(INSTALL) --editable '.[experiments]'
	@$(PY) experiments/notebooks/figures.py
	@$(PY) experiments/notebooks/run.py

report: figures ### Write docs/REPORT.md from docs/tools/report/ and results/
	@$(PY) experiments/report.py

format: $(VENV)/.test ## Bring all code into its one form
	@$(PY) -m ruff check --quiet --fix .
	@$(PY) -m ruff format --quiet .

ruff: $(VENV)/.test
	@$(PY) -m ruff format --quiet --check . || { echo "not in its one form: make format" >&2; exit 1; }
	@$(PY) -m ruff check --quiet .

lint: ruff $(STAMP) ## Run ruff and mypy
	@$(PY) -m mypy

settings: reference

reference: $(STAMP) ## Write the pages in docs/reference/, and the tables of the protocol and the gateway
	@$(PY) -m docs.tools.reference
	@$(PY) docs/tools/protocol_tables.py
	@$(PY) docs/tools/gateway_table.py

site: $(VENV)/.docs ## Make the documentation's site from README.md, docs/, examples/ and results/: build/site/index.html
	@rm -rf build/site
	@$(PY) -m sphinx --quiet --fail-on-warning --fresh-env -c docs/tools -d build/doctrees . build/site

pdf: $(VENV)/.docs ### Make a PDF of the report: build/zkv-report.pdf (PAGE=docs/REPORT.md)
	@$(PY) docs/tools/pdf.py $(PAGE) build/zkv-report.pdf

screenshots: $(STAMP) ### Take the picture of the web page in docs/pictures/ (needs Chromium)
	@$(PY) docs/tools/screenshots.py

clean: ## Remove the environment and what the tools left behind
	rm -rf $(VENV) $(LOWEST_VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Each of these files records what is installed, and is rebuilt whenever the package's requirements change.
REQUIREMENTS := setup.cfg pyproject.toml $(CONSTRAINTS)

$(VENV)/.created: $(REQUIREMENTS)
	@python="$(PYTHON)"; \
	if [ -z "$$python" ]; then \
	    for name in python3 python3.14 python3.13 python3.12 python3.11 python; do \
	        if command -v "$$name" > /dev/null \
	            && "$$name" -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2> /dev/null; then \
	            python="$$name"; break; \
	        fi; \
	    done; \
	fi; \
	if [ -z "$$python" ]; then \
	    echo "zkv needs Python 3.11 or newer, and there is none on the PATH; make PYTHON=/path/to/python $(MAKECMDGOALS)" >&2; \
	    exit 1; \
	fi; \
	if ! $(PY) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2> /dev/null; then \
	    echo "making $(VENV) with $$("$$python" --version)"; \
	    "$$python" -m venv --clear $(VENV) || { \
	        echo "could not make $(VENV); on Debian and Ubuntu: apt install python3-venv" >&2; exit 1; }; \
	fi
	@touch $@

$(VENV)/.runtime: $(REQUIREMENTS) | $(VENV)/.created
	@echo "installing zkv into $(VENV)"
	@$(INSTALL) --editable .
	@touch $@

$(VENV)/.test: $(REQUIREMENTS) | $(VENV)/.created
	@echo "installing zkv and what its default tests need into $(VENV)"
	@$(INSTALL) --editable '.[test]'
	@touch $(VENV)/.runtime $@

$(STAMP): $(REQUIREMENTS) | $(VENV)/.created
	@echo "installing mypy and the libraries of all tests into $(VENV)"
	@$(INSTALL) --editable '.[dev]'
	@touch $(VENV)/.runtime $(VENV)/.test $@

$(LOWEST_VENV)/.extras: setup.cfg pyproject.toml .ci/constraints-lowest.txt .ci/constraints-lowest-extras.txt
	@$(MAKE) $(LOWEST) $(LOWEST_VENV)/.installed
	@rm -rf $(LOWEST_VENV)/extras
	@$(LOWEST_VENV)/bin/python $(PIP_INSTALL) --no-deps --target $(LOWEST_VENV)/extras \
	    --requirement .ci/constraints-lowest-extras.txt
	@touch $@

# Apart from the target that needs it, so that a site is made without internet once its tools are here.
$(VENV)/.docs: $(STAMP)
	@echo "installing what makes the site and the PDF into $(VENV)"
	@$(INSTALL) --editable '.[docs]'
	@touch $@
