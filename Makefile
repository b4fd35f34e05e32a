# respkv: run it, test it. Needs python3 (3.11 or newer) and nothing else; everything is installed into .venv.
#
#   make run     a cluster of three nodes in ./data; then: redis-cli -p 7001
#   make test    lint, types, import contracts, unit and integration tests; needs only Python and make
#   make test-all  the same, then property, fuzz, simulation, release, compatibility and crash tests; installs their tools
#   make lint    the first three alone
#   make lowest  the tests that use each dependency, with the lowest versions that pyproject.toml admits
#   make libraries  what people run on Redis (celery, BullMQ, Sidekiq ...) does its job while nodes are killed
#   make sim     simulated clusters with faults, for SECONDS=60, from SEED=... (see docs/simulation.md)
#   make bench   the benchmarks
#   make crash   faults on real nodes: make crash SEED=1 SECONDS=300
#   make fuzz    bad input of every kind: make fuzz SECONDS=600, or with coverage (pip install '.[fuzz]'): ENGINE=atheris
#   make clean   removes what was built and cached (not ./data)

PYTHON ?= $(shell .ci/python)
BIN := .venv/bin
SOURCES := respkv tests

# Each dependency is used by one of these, as the product uses it; test_replace_file runs whole nodes.
LOWEST := unit/shard/test_messages integration/test_cli integration/test_client unit/cluster/test_codec \
	unit/commands/test_conditional unit/config/test_config unit/keyspace/test_expiry integration/test_listener \
	unit/test_metrics_and_log unit/cluster/test_peers unit/raft/test_pysyncobj_adapter unit/keyspace/test_rdb \
	integration/test_replace_file unit/resp/test_parser unit/keyspace/test_suspension

# These compare with the newest Redis, too.
NEWER := command_docs later_versions moving

SEED ?= 0
SECONDS ?= 60
ENGINE ?= seeds

.PHONY: run test test-all lint libraries lowest sim bench crash fuzz clean
.DEFAULT_GOAL := run

run: .venv/.stamp
	$(BIN)/respkv cluster ./data

test: lint
	$(BIN)/pytest -q -n 2 tests/unit tests/integration

test-all: test
	@.ci/redis
	@.ci/node
	@.ci/browser
	@.ci/go
	@.ci/haproxy
	$(BIN)/pytest -q -n 2 tests/property tests/fuzz tests/sim tests/released
	$(BIN)/pytest -q tests/compat tests/crash
	[ ! -x .redis-8/bin/redis-server ] || PATH="$(CURDIR)/.redis-8/bin:$$PATH" $(BIN)/pytest -q $(NEWER:%=tests/compat/test_%.py)

lint: .venv/.stamp-dev
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/mypy
	$(BIN)/lint-imports

libraries: .venv/.stamp-dev
	@.ci/libraries $(PYTHON)
	@.ci/haproxy
	$(BIN)/pytest -q -s tests/libraries

lowest: .venv-lowest/.stamp
	.venv-lowest/bin/pytest -q -n 2 $(LOWEST:%=tests/%.py)

sim: .venv/.stamp-dev
	SECONDS=$(SECONDS) SEED=$(SEED) $(BIN)/python -m tests.sim

bench: .venv/.stamp-dev
	@.ci/redis
	$(BIN)/python -m tests.bench

crash: .venv/.stamp-dev
	$(BIN)/python -m tests.crash --seed $(SEED) --seconds $(SECONDS)

fuzz: .venv/.stamp-dev
	$(BIN)/python -m tests.fuzz --seconds $(SECONDS) --seed $(SEED) --engine $(ENGINE)

clean:
	rm -rf .venv .venv-lowest .redis-8 .valkey .venv-libraries build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache tests/compat/go/go-redis tests/libraries/jobs
	find respkv tests \( -name __pycache__ -o -name node_modules \) -type d -prune -exec rm -rf {} +

.venv/.stamp: pyproject.toml
	.ci/venv $(PYTHON) .
	@touch $@

.venv/.stamp-dev: pyproject.toml
	.ci/venv $(PYTHON) '.[dev]'
	@touch $@ .venv/.stamp

.venv-lowest/.stamp: pyproject.toml
	.ci/lowest $(PYTHON)
	@touch $@
