# Runs and tests respkv. Requires Python 3.11 or newer; dependencies are installed into .venv.
#
#   make run        start a three-node cluster in ./data, on the ports 7001 to 7003, with a dashboard on port 9121
#   make lint       run ruff, the format check, mypy and the import contracts
#   make test       lint, and the smoke tests: most unit tests, a simulated cluster, and a real one whose leader
#                   is killed; installs only into .venv
#   make test-quick run all unit, contract, scenario and integration tests that are not marked slow
#   make test-ci    `make test`, then all other tests except the campaigns, and some again on RocksDB;
#                   installs Helm with micromamba and, as root, Redis and systemd-analyze with apt
#   make test-all   `make test-ci`, then further variants, the long campaigns, third-party tools and `make lowest`;
#                   as root, installs the tools with apt
#   make release-check
#                   a sample of `make test-all` and `make libraries`, and `make test-seeds`; takes up to 90 minutes,
#                   and resumes where it stopped (see docs/internals/releases.md)
#   make test-nightly
#                   run the seventh of the campaigns and libraries whose turn it is today, and today's seeds
#   make test-campaigns
#                   run the campaigns, or those of one area: make test-campaigns AREA=tests/scenarios/faults
#   make test-seeds simulate seeds that are derived from the source
#   make test-mutations
#                   check that the tests find every planted bug
#   make retest     after a fix: lint, the tests that failed in the last run of each target, then the quick tests
#   make test-SUITE run what CI runs of tests/SUITE, as in: make test-released
#   make lowest     run a subset of the tests with the lowest dependency versions that pyproject.toml allows
#   make lock       update tests/requirements.txt after a dependency change; UPGRADE=1 selects the newest versions
#   make libraries  run Celery, BullMQ, Sidekiq, the Go, Java and Rust clients and other libraries while nodes are
#                   killed; installs them and their toolchains
#   make sim        simulate clusters under faults, with new seeds: make sim SECONDS=300
#                   (see docs/internals/simulation.md)
#   make crash      inject faults into real nodes: make crash SEED=1 SECONDS=300
#   make mutants    list generated bugs that the tests miss: make mutants SEED=1 COUNT=100; installs two tools into build
#   make fuzz       fuzz with malformed input: make fuzz SECONDS=600;
#                   ENGINE=atheris is coverage-guided and needs: pip install '.[fuzz]'
#   make bench      compare application workloads with Redis, etcd and the floor (see docs/internals/benchmarks.md)
#   make wheels     build the wheels of respkv and PySyncObj in ./dist, for installing on servers
#   make clean      remove build output and caches (keeps ./data)

PYTHON ?= $(shell .ci/python)
BIN := .venv/bin
SOURCES := respkv tests
LOCK := tests/requirements.txt

# A test with real nodes waits about half of the time, so three workers keep two cores busy. Each file runs on one
# worker, in the order of the arguments (see tests/support/scheduling.py): list those that wait, then the slow ones.
WORKERS ?= 3
PARALLEL = -q -n $(WORKERS) --dist loadfile --no-loadscope-reorder --durations=50

# Each target records its own failures, so that `make retest` repeats them with the same engine and dependencies.
# It leaves out the seeds, which a fix changes.
SELECT := --cache-clear
RECORD :=
NIGHT :=
SAMPLE = $(if $(RECORD),--record=$(RECORD) --record-target=$@)$(if $(NIGHT),--night=$(NIGHT))
PYTEST = pytest -o cache_dir=.pytest_cache/$@ $(SELECT) $(SAMPLE)
FAILED_TARGETS = $(filter-out test-seeds,$(shell grep -ls true .pytest_cache/*/v/cache/lastfailed | cut -d/ -f2))

# tests/conftest.py marks every test outside CORE as slow.
CORE := tests/integration tests/scenarios tests/contract tests/unit
ALL := $(addprefix tests/,released crash compat integration sim fuzz property models scenarios contract unit)
SUITES := $(ALL:tests/%=test-%)
AREA := $(ALL)

# The smoke tests are the quick tests in these paths. `make test` must take under four minutes in a fresh clone.
UNIT := $(subst /__init__.py,,$(wildcard tests/unit/*/__init__.py tests/unit/test_*.py))
SMOKE := $(addprefix tests/,integration/test_leader_kill.py scenarios/test_sim.py contract/test_engine.py \
	contract/test_batched_commands.py) $(filter-out %/search %/harness %/keyspace %/documents %/admin %/node %/peers,$(UNIT))

# Each job of .github/workflows/ci.yml sets its own.
CI_TARGETS := test test-rest test-rocksdb
ALL_TARGETS := $(CI_TARGETS) lowest test-campaigns test-rocksdb-long test-redis-8 test-image-python

# `make release-check` keeps one record per product digest in RECORDS.
RECORDS ?= build/release-check
RELEASE_CHECK := $(BIN)/python -m tests.support.release_check
RELEASE_TARGETS := $(ALL_TARGETS) libraries test-seeds

# The tests start thousands of Python processes, which should not each compile what they import.
unexport PYTHONDONTWRITEBYTECODE

# Together these tests exercise every runtime dependency; test_replace_file starts real nodes.
LOWEST := unit/shard/test_messages integration/test_cli unit/peers/test_codec \
	unit/commands/test_conditional unit/config/test_config unit/storage/test_deadlines integration/test_listener \
	unit/test_metrics_and_log unit/peers/test_peers unit/raft/test_pysyncobj_adapter unit/keyspace/test_rdb \
	integration/test_replace_file unit/resp/test_parser unit/keyspace/test_suspension contract/test_destination \
	unit/search/test_hnsw unit/search/test_vectors integration/test_search_extra

# These compatibility tests run a second time, against Redis 8.
NEWER := command_docs redis_8 import_export

# These tests run a second time, on the RocksDB engine; the long ones only in `make test-all`.
ROCKSDB := $(addprefix tests/compat/test_,differential.py::test_replies_match_redis transactions.py) \
	tests/property/test_migration.py
ROCKSDB_LONG := $(addprefix tests/compat/test_,differential.py::test_replicas_end_in_the_same_state_as_redis \
	differential.py::test_every_node_of_a_cluster_matches_redis hashes_and_sets.py) tests/property/test_search.py \
	tests/scenarios/cluster/test_changes_under_load.py::test_a_cluster_grows_and_shrinks_under_load

# The flags of `respkv cluster` for `make run`.
CLUSTER_FLAGS ?= --metrics-port 9121

# For `make sim` and `make fuzz`, 0 takes new seeds from the clock.
SEED ?= 0
SECONDS ?= 60
ENGINE ?= seeds

.PHONY: run test test-ci test-all test-quick test-rest test-campaigns test-rocksdb test-redis-8 tools lint libraries
.PHONY: retest test-smoke test-mutations test-rocksdb-long ci-tools test-image-python $(SUITES)
.PHONY: release-check release-targets test-nightly night-targets test-seeds lowest lock sim bench crash fuzz clean
.DEFAULT_GOAL := run

run: .venv/.stamp
	$(BIN)/respkv cluster ./data $(CLUSTER_FLAGS)

test: .venv/.stamp-dev
	@$(MAKE) --no-print-directory -j2 -k lint test-smoke

# The installations run first and not beside tests, which their disk writes would stall.
test-ci:
	@$(MAKE) --no-print-directory -j3 ci-tools .venv/.stamp-dev $(if $(filter lowest,$(CI_TARGETS)),.venv-lowest/.stamp)
	@.ci/suites $(CI_TARGETS)

test-all: tools .venv-lowest/.stamp .venv-image/.stamp
	@.ci/suites $(ALL_TARGETS)

release-check: tools .venv/.stamp-dev .venv-lowest/.stamp .venv-image/.stamp
	@$(MAKE) --no-print-directory release-targets RECORD=$(abspath $(RECORDS))/$$($(RELEASE_CHECK)).jsonl

release-targets:
	@echo "recording in $(RECORD)"
	@.ci/suites $(RELEASE_TARGETS); status=$$?; $(RELEASE_CHECK) $(RECORD) && exit $$status

test-nightly: tools
	@$(MAKE) --no-print-directory night-targets NIGHT=$(or $(NIGHT),$$(($$(date +%s) / 86400)))

night-targets:
	@echo "to repeat this run: make test-nightly NIGHT=$(NIGHT)"
	@SIM_SEEDS=400 SIM_SEEDS_BASE=$(NIGHT) .ci/suites test-campaigns libraries test-seeds

retest: lint
	@$(if $(FAILED_TARGETS),$(MAKE) --no-print-directory -k SELECT=--last-failed $(FAILED_TARGETS))
	@$(MAKE) --no-print-directory test-quick

$(SUITES): test-%: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m 'not campaign' tests/$*

ci-tools:
	@.ci/redis
	@.ci/systemd
	@.ci/deploy $(PYTHON)

tools: ci-tools
	@.ci/node
	@.ci/package chromium chromium
	@.ci/package btrfs-progs mkfs.btrfs
	@.ci/haproxy
	@.ci/seaweedfs
	@.ci/deploy $(PYTHON) all
	@.ci/bench $(PYTHON)

test-quick: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m 'not slow and not campaign' $(CORE)

# These tests rarely wait, and each further worker would collect them again.
test-smoke: WORKERS = 2
test-smoke: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m 'not slow and not campaign' $(SMOKE)

test-rest: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m 'not campaign' $(SMOKE:%=--deselect-quick=%) $(ALL)

test-campaigns: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m campaign $(AREA)

test-seeds: .venv/.stamp-dev
	$(BIN)/$(PYTEST) -q -n $(WORKERS) tests/sim/release_seeds.py

test-mutations: .venv/.stamp-dev
	$(BIN)/$(PYTEST) $(PARALLEL) -m mutation tests/sim tests/scenarios tests/unit/raft

test-rocksdb-long: ROCKSDB = $(ROCKSDB_LONG)
test-rocksdb test-rocksdb-long: .venv/.stamp-dev
	RESPKV_TEST_ENGINE=rocksdb $(BIN)/$(PYTEST) $(PARALLEL) -m 'not campaign' $(ROCKSDB)

test-redis-8: .venv/.stamp-dev
	@[ -x .redis-8/bin/redis-server ] || { echo "respkv: missing: Redis 8; install micromamba and run .ci/redis"; exit 1; }
	PATH="$(CURDIR)/.redis-8/bin:$$PATH" $(BIN)/$(PYTEST) -q -n $(WORKERS) $(NEWER:%=tests/compat/test_%.py) \
		tests/compat/test_multi_key_commands.py::test_redis_8_commands \
		tests/compat/test_hashes_and_sets.py::test_fields_expire_as_in_redis_8

test-image-python: .venv-image/.stamp
	.venv-image/bin/$(PYTEST) $(PARALLEL) -m 'not slow and not campaign' $(CORE)

.PHONY: wheels
wheels:
	$(PYTHON) -m venv build/venv
	rm -f dist/*.whl
	.ci/pysyncobj build/venv/bin/python dist
	build/venv/bin/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .

lint: .venv/.stamp-dev
	$(BIN)/ruff check $(SOURCES)
	$(BIN)/ruff format --check $(SOURCES)
	$(BIN)/mypy
	$(BIN)/lint-imports

libraries: .venv/.stamp-dev
	@.ci/toolchain go
	@.ci/toolchain java
	@.ci/toolchain rust
	@.ci/libraries $(PYTHON)
	@.ci/haproxy
	$(BIN)/$(PYTEST) $(if $(SAMPLE),$(PARALLEL),-q -s) tests/libraries

lowest: .venv-lowest/.stamp
	.venv-lowest/bin/$(PYTEST) -q -n $(WORKERS) -m 'not campaign' $(LOWEST:%=tests/%.py)

# The lock file covers every platform and every supported Python version. uv is needed only to write it.
lock:
	$(PYTHON) -m venv build/uv
	build/uv/bin/pip install --quiet --disable-pip-version-check --upgrade uv
	build/uv/bin/uv pip compile pyproject.toml --quiet --extra dev --universal --python-version 3.11 --no-annotate \
		--custom-compile-command 'make lock' --output-file $(LOCK) $(if $(UPGRADE),--upgrade)

sim: .venv/.stamp-dev
	SECONDS=$(SECONDS) SEED=$(SEED) $(BIN)/python -m tests.sim

bench: .venv/.stamp-dev
	@.ci/redis
	@.ci/bench $(PYTHON)
	$(BIN)/python -m tests.bench
	$(BIN)/python -m tests.bench documents --only queries

crash: .venv/.stamp-dev
	$(BIN)/python -m tests.crash --seed $(SEED) --seconds $(SECONDS)

fuzz: .venv/.stamp-dev
	$(BIN)/python -m tests.fuzz --seconds $(SECONDS) --seed $(SEED) --engine $(ENGINE)

.PHONY: mutants
mutants: COUNT = 100
mutants: .venv/.stamp-dev
	[ -d build/mutants/tools ] || $(BIN)/python -m pip install --quiet --no-deps --target build/mutants/tools \
		cosmic-ray==8.9.0 parso==0.8.8 coverage==7.18.1
	PYTHONPATH=build/mutants/tools PYTHONHASHSEED=0 $(BIN)/python -m tests.mutants --seed $(SEED) --count $(COUNT) $(FLAGS)

clean:
	rm -rf .venv .venv-lowest .venv-image .python-image .redis-8 .valkey .seaweedfs .deploy-tools .toolchains .venv-libraries .venv-documents build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache
	find respkv tests \( -name __pycache__ -o -name node_modules \) -type d -prune -exec rm -rf {} +

.venv/.stamp: pyproject.toml
	.ci/venv $(PYTHON) .
	@touch $@

.venv/.stamp-dev: pyproject.toml $(LOCK)
	.ci/venv $(PYTHON) '.[dev]' .venv $(LOCK)
	@touch $@ .venv/.stamp

.venv-lowest/.stamp: pyproject.toml
	.ci/lowest $(PYTHON)
	@touch $@

.venv-image/.stamp: pyproject.toml $(LOCK) conf/Dockerfile
	.ci/image-python
	@touch $@
