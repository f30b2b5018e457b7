# The commands a user needs: `make local`, `make cluster` and `make test`. See README.md.
SHELL := /bin/bash
PYTHON ?= $(shell tools/find-python)
VENV := .venv
# Servers run Debian's Python. So do the benchmarks, and the releases that tests start.
DEBIAN_VENV := .cache/debian-venv
ON_DEBIAN_PYTHON := $(MAKE) --no-print-directory VENV=$(DEBIAN_VENV) PYTHON=/usr/bin/python3
# Two files of tests at a time. The tests of a file share what it has started, so they stay together.
PARALLEL := -n 2 --dist loadfile --no-loadscope-reorder
# What runs on the other Debian release's Postgres: the tests of what differs most between majors.
OTHER_MAJOR_TESTS := $(addprefix tests/integration/,api/test_owner.py api/test_owner_extensions.py api/test_api_catalog.py \
  api/test_team.py api/test_quotas.py api/test_replaced_functions.py \
  api/test_owner_event_triggers.py proxy/test_proxy_idle_sessions.py \
  $(addprefix compute/test_,restarts.py compute_eviction.py read_only.py) \
  $(addprefix endpoints/test_,pooler.py failover.py endpoint_restart.py collations.py))
# With a major from conda-forge, also the tests of where the library reaches into the server.
MAJOR_TESTS := $(OTHER_MAJOR_TESTS) $(addprefix tests/integration/,endpoints/test_compute_writeback.py pageserver/test_redo_inline.py \
  $(addprefix compute/test_,neon_library.py library_guard.py compute_read_ahead.py lag.py slots.py))
# tests/harness/majors.py has no PostGIS for 16 and 19.
NO_POSTGIS := -k "not (postgis or does_not_execute_the_search_path or from_the_owners_text)"
# The other plugins are older than the checks of style and types.
TYPED_PLUGINS := $(addprefix action_plugins/neon_,admin.py lock.py question.py secrets.py) $(addprefix filter_plugins/neon_,acme.py init.py names.py postgres.py projects.py) \
  $(addprefix module_utils/neon_,age.py authority.py floating_address.py formats.py hostvars.py lock_keeper.py majors.py outside.py releases.py vault.py) \
  roles/endpoint_certificate/files/acme.py roles/proxy/files/floating_address.py roles/shutdown/files/shutdown.py
PYTHON_PLACES := neon_services simulation tests lab debian_images library module_utils tools $(TYPED_PLUGINS)
# A fifth of the libraries' source, for which nothing needs bytecode.
NEVER_IMPORTED := /site-packages/(mypyc?|ansible_test|.*/tests)/
ONLY_LIST := $(filter-out no,$(LIST))
UNLESS_LISTING := $(if $(ONLY_LIST),venv,lab-check packages venv ext)
export PATH := $(CURDIR)/$(VENV)/bin:$(PATH)
export NEON_LIB_DIR := $(CURDIR)/build/lib
export PYTHONDONTWRITEBYTECODE := 1
# One seed for all parts of a run, so that one number repeats it.
ifeq ($(NEON_SEED),fresh)
override NEON_SEED := $(shell shuf -i 2-2000000000 -n 1)
export NEON_SEED
MAKEOVERRIDES := $(filter-out NEON_SEED=%,$(MAKEOVERRIDES))
$(info to repeat this run: NEON_SEED=$(NEON_SEED))
endif

.DEFAULT_GOAL := help

help: ## Show this text
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{sub(/:.*/, "", $$1); printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

$(VENV)/.ready: requirements.lock pyproject.toml .python-version
	@tools/install-packages venv
	@echo "making the virtual environment $(VENV) from requirements.lock"
	@$(PYTHON) -m venv --clear $(VENV)
	@$(VENV)/bin/pip install --quiet --disable-pip-version-check --require-hashes --no-compile -r requirements.lock
	@$(VENV)/bin/python -m compileall -q -j0 -x '$(NEVER_IMPORTED)' $(VENV)/lib
	@$(VENV)/bin/pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@touch $@

# Services run as a user who may not write here: without the compiled modules each of their starts compiles them again.
venv: $(VENV)/.ready ## Make the virtual environment in this clone
	@$(VENV)/bin/python -m compileall -q neon_services

debian-venv:
	@$(ON_DEBIAN_PYTHON) venv

packages:
	@tools/install-packages venv build test shards lab

lint-python:
	ruff check $(PYTHON_PLACES)
	ruff format --check $(PYTHON_PLACES)
	mypy
	mypy --explicit-package-bases --follow-imports=silent $(TYPED_PLUGINS)

lint-javascript:
	tools/javascript/check

lint-playbooks:
	ansible-lint --offline --strict

lint: venv lint-python lint-javascript lint-playbooks ## Check style, types and playbooks

# Two unit tests need root. Only this target lets another user skip them.
check: venv ext ## Style, types, unit tests and a short simulation (4 minutes): run it all the time
	@[ "$$(id -u)" = 0 ] || export NEON_ALLOW_SKIPS=yes; tools/part --run $(MAKE) --no-print-directory check-parts UNIT_WORKERS=3

# The unit tests use both cores; the other parts use one each. Many unit tests wait, so alone they need a third worker for that.
check-parts:
	@tools/beside "$(MAKE) --no-print-directory check-unit" "$(MAKE) --no-print-directory check-simulation" "$(MAKE) --no-print-directory check-style"

check-unit:
	@tools/part "unit tests" pytest -q $(PARALLEL) -n $(or $(UNIT_WORKERS),2) -m "not long" tests/unit

check-simulation:
	@NEON_SIM_SEEDS=100 tools/part "simulation" pytest -q -m "not long" tests/simulation

check-style:
	@tools/part "style and types; the fuzzers compile" $(MAKE) --no-print-directory lint-python lint-javascript fuzzers

test: lab-check ## All that a change should pass: the above, real processes, and a cluster of hosts
	@setpriv --reuid nobody --regid nogroup --clear-groups test -r "$(CURDIR)/Makefile" || { \
	  echo "error: $(CURDIR) is in a directory that other users may not enter, and tests run Postgres as the user postgres:" \
	    "clone the repository elsewhere, for example below /srv" >&2; exit 2; }
	@tools/part --run $(MAKE) --no-print-directory test-parts

# apt and pip use one core each, so they run beside each other.
test-parts:
	@tools/install-packages venv
	@tools/beside "$(MAKE) --no-print-directory "{test-packages,test-venv}
	@tools/beside "$(MAKE) --no-print-directory "{check-parts,test-hosts,test-processes,test-playbooks}

test-packages:
	@tools/part "Debian packages" tools/install-packages build test lab
	@tools/part "compiled libraries" $(MAKE) --no-print-directory ext

test-venv:
	@tools/part "virtual environment" $(MAKE) --no-print-directory venv

test-hosts:
	@CLUSTER_SEQUENCE="[destroy, create, converge, idempotence, destroy]" \
	  $(MAKE) --no-print-directory molecule MOLECULE_SCENARIOS=cluster

test-processes:
	@tools/part "real processes on loopback" pytest -q -m smoke --durations=5 $$(grep -rl mark.smoke --include="*.py" tests/integration)

test-playbooks:
	@tools/part "playbooks" $(MAKE) --no-print-directory lint-playbooks

test-debian-python: lab-check packages ext debian-venv ## The unit tests and the smoke tests on Debian's Python, which servers run
	@tools/part --run $(ON_DEBIAN_PYTHON) check-unit test-processes

test-other-major: lab-check packages venv ## Owner, API, restart and differential tests on the other Debian release's Postgres (17 on Debian 12)
	@tools/part "other major: real processes" python -m tests.oracles.suites.other_release pytest -q $(PARALLEL) -m "not long" $(OTHER_MAJOR_TESTS)
	@tools/part "other major: differential" $(MAKE) --no-print-directory differential OTHER_RELEASE=yes SEED=$(or $(NEON_SEED),3) STEPS=60 SHRINK=0

test-major: lab-check venv ## Owner, API, restart and library tests on any Postgres major: MAJOR=18 (needs micromamba)
	python -m tests.harness.majors $(MAJOR) pytest -q $(PARALLEL) -m "not long" $(MAJOR_TESTS) $(if $(filter 16 19,$(MAJOR)),$(NO_POSTGIS))

# Without shrinking, which takes longer than CI may.
test-differential:
	@tools/part "differential" $(MAKE) --no-print-directory differential SEED=$(NEON_SEED) SHRINK=0

shard: $(UNLESS_LISTING) ## Shards of the remaining tests, or parts of them: SHARD="name ...", or what CI runs for this commit
	@$(if $(ONLY_LIST),,tools/part --run) python -m tests.harness.shards $(SHARD) $(if $(BESIDE),--beside "$(BESIDE)") $(if $(ONLY_LIST),--list)

shards: venv ## List the shards, and what CI runs for this commit
	@python -m tests.harness.shards --list

affected: $(UNLESS_LISTING) ## List and run the quick parts that the working tree's changes call for (BASE=commit, LIST=yes)
	@$(if $(ONLY_LIST),,tools/part --run) python -m tests.harness.shards --affected $(if $(BASE),--base "$(BASE)") $(if $(ONLY_LIST),--list)

flaky: lab-check packages venv ext ## Look for tests that depend on luck: 5 shuffled rounds on busy cores (or one ROUND), and 50 REPEATS of tests with threads or deadlines
	@tools/part --run python -m tests.harness.flaky $(if $(ROUND),--round $(ROUND)) $(if $(REPEATS),--repeats $(REPEATS))

release-gate: $(UNLESS_LISTING) $(if $(ONLY_LIST),,debian-venv) ## What a release must pass on one clean commit; it resumes (PARTS="name ..." runs only these, LIST=yes nothing)
	@python -m tests.harness.shards.gate $(PARTS) $(if $(ONLY_LIST),--list)

rotation: $(UNLESS_LISTING) $(if $(ONLY_LIST),,debian-venv) ## The parts outside the gate, first those that a release needs (MINUTES=300 of one core, LIST=yes)
	@python -m tests.harness.shards.gate --rotate $(PARTS) $(if $(MINUTES),--minutes $(MINUTES)) $(if $(ONLY_LIST),--list)

test-all: test packages ## Everything: make test and every shard, without recording results (hours)
	@tools/part --run python -m tests.harness.shards --all

suites: lab-check packages venv ext ## Postgres's own regression and isolation tests on a compute: none may fail that stock Postgres passes
	@tools/part --run python -m tests.harness.shards suites suites-evicting suites-15

history: lab-check packages venv ext ## At 50 LSNs of two loads every page must be as a stock Postgres recovers it, for Postgres 15 and 17
	@tools/part "history against a stock Postgres, here" python -m tests.oracles.history
	@tools/part "history against a stock Postgres, other major" python -m tests.oracles.history --other-release

.PHONY: differential
differential: venv ext ## The same SQL on an endpoint and on stock Postgres (SEED= STEPS= SECONDS= SCRIPT= NEON_RELEASE=bookworm, see docs/internals/differential.md)
	@python -m $(if $(OTHER_RELEASE),tests.oracles.suites.other_release) tests.oracles.differential $(SCRIPT) \
	  $(if $(SEED),--seed $(SEED)) $(if $(STEPS),--steps $(STEPS)) $(if $(SECONDS),--seconds $(SECONDS)) $(if $(SHRINK),--shrink $(SHRINK))

stories: lab-check packages venv ext ## Long stories of operators on hosts of the lab, under load (STORIES="recover upgrade", see docs/internals/testing.md)
	@python -m tests.stories $(STORIES)

bench: debian-venv ext ## Measure what docs/benchmarks.md reports (40 minutes; needs a quiet machine)
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks

versus: lab-check packages venv ext ## Compare us with a Patroni cluster (8 hours, or 76 minutes with the VERSUS of docs/performance.md; needs Go and a quiet machine)
	python -m tests.benchmarks.versus $(VERSUS)

ceilings: debian-venv ext ## Project what each service could do with many cores of this machine's speed (2 minutes; needs a quiet machine)
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks.bench_ceilings

scale: debian-venv ext ## Print what grows with the projects and with a database, on a slow bucket (PROJECTS=20 and ten times as many, GIGABYTES=2; 30 minutes)
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks.bench_control_plane
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks.bench_layer_map
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks.bench_many_projects --projects $(or $(PROJECTS),20)
	$(DEBIAN_VENV)/bin/python -m tests.benchmarks.bench_large_database --gigabytes $(or $(GIGABYTES),2)

simulate: venv ## Run SEEDS schedules of the consensus simulation (SEEDS=20000)
	python -m simulation --schedules $(or $(SEEDS),20000) --first $(or $(FIRST),$(NEON_SEED),0)

soak: venv ext ## Four simulated weeks of light use: pages must cost what they did, and the bucket must not grow (takes minutes)
	python -m simulation.soak $(if $(NEON_SEED),--seed $(NEON_SEED))

mutations: venv ## Find every planted bug by simulation and write tests/simulation/mutations.md
	python -m tests.simulation.table

reference: venv ## Regenerate the tables and the OpenAPI document in docs/reference from the code
	python -m tools.reference

include libraries.mk lab.mk
.PHONY: help venv debian-venv packages lint lint-python lint-javascript lint-playbooks check check-parts check-unit check-simulation check-style
.PHONY: flaky release-gate rotation test test-parts test-packages test-venv test-hosts test-playbooks test-processes
.PHONY: test-debian-python test-major test-other-major test-differential shard shards affected test-all suites history stories bench versus ceilings simulate soak mutations reference
