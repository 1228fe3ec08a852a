# `make run` and `make test` need only Python >= 3.10, git and make.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
DONE := $(VENV)/.installed
EXTRAS := $(VENV)/.extras-installed
LOADERS := $(VENV)/.loaders-installed
TORCHTITAN := $(VENV)/.torchtitan-installed
DOCS := $(VENV)/.docs-installed
S3 := $(VENV)/.s3-installed
BROWSER_TOOLS := $(VENV)/.browser-installed
HELM := $(VENV)/.helm-installed
PROMETHEUS := $(VENV)/.prometheus-installed
WITH_HELM := PATH="$$PATH:$(abspath $(VENV))/helm/bin"
INSTALL := pip install --quiet --disable-pip-version-check --constraint constraints.txt
TESTED_TORCH := torch<2.14
RESOLUTION ?= highest
UPGRADE ?= --upgrade
# nproc knows which cores this process may use, but would also obey OMP_NUM_THREADS.
CORES = $(shell env -u OMP_NUM_THREADS nproc 2>/dev/null || getconf _NPROCESSORS_ONLN)
# Tests spend much of their time waiting, so there are more workers than cores. Each takes one file at a time.
WORKERS = 3
SHARED = -n $(WORKERS) --dist loadfile --no-loadscope-reorder
# These need about as much CPU time as the rest of `make test`, so they have their own target.
SIMULATIONS := tests/unit/simulator tests/lab
WITHOUT_SIMULATIONS := $(addprefix --ignore=,$(SIMULATIONS))
# Without bytecode caches, each of the hundreds of test processes would recompile the package.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run test test-fast test-simulations test-slow test-slow-smoke test-faults check setup test-storage test-throttled test-tools test-extras test-versions test-extras-smoke test-compose test-compose-smoke test-alerts test-browser screenshots test-helm test-kubernetes test-slurm test-gpu test-gpu-smoke test-search test-network test-fuzz test-bench chaos soak test-wheel pins tapes upgrade-fixtures clean

help:            ## list the common targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F':.*## ' '{printf "%-17s %s\n", $$1, $$2}'
	@echo; echo 'CONTRIBUTING.md lists the other test suites.'

setup: $(DONE)   ## create .venv and install the package and the lab; reinstalls only when dependencies change

$(DONE): pyproject.toml lab/pyproject.toml constraints.txt
	@test -x $(BIN)/python || $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10) and "Python 3.10 or newer is needed, this is " + sys.version)'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/$(INSTALL) --editable '.[dashboard,dev]' --editable lab
	@touch $(DONE)

run: setup       ## train a small language model with 2 learners on this machine
	$(BIN)/diloco up

test test-fast: WORKERS = $(shell echo $$(($(CORES) > 2 ? 2 * $(CORES) : 4)))
test: setup      ## run the unit and wire tests, and a few end-to-end runs
	$(BIN)/pytest $(SHARED) $(WITHOUT_SIMULATIONS)

test-fast: setup ## run only the unit and wire tests
	$(BIN)/pytest $(SHARED) $(WITHOUT_SIMULATIONS) tests/unit tests/wire

test-simulations: setup ## test whole runs in virtual time, and the lab
	$(BIN)/pytest $(SHARED) $(SIMULATIONS)

test-slow: setup ## run the remaining long tests: faults, insiders, meshes, commands and simulations
	$(BIN)/pytest $(SHARED) -m 'slow and not tools'

# Like test-slow, but only a few end-to-end runs.
test-slow-smoke: setup
	$(BIN)/pytest -n 2 -m 'slow and smoke' tests/system

# Like test-slow, but only the tests that kill, freeze and cut off real processes.
test-faults: setup
	$(BIN)/pytest $(SHARED) -m slow tests/chaos

check: setup     ## check lint, format, import rules and types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	PYTHONPATH=tests/path $(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy

$(DOCS): $(DONE)
	$(BIN)/$(INSTALL) --editable '.[docs]'
	@touch $(DOCS)

.PHONY: docs docs-serve
docs: $(DOCS)    ## build the documentation site in build/docs; any warning is an error
	$(BIN)/python docs/generate.py
	$(BIN)/zensical build --clean --strict

docs-serve: docs ## serve the documentation, with search, at http://127.0.0.1:8000
	$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/docs 8000

# Run the tests that need a C++ compiler, redis-cli, sshd or a private mount (skipped if missing).
test-tools: setup
	$(BIN)/pytest -m tools

$(S3): $(DONE)
	$(BIN)/$(INSTALL) obstore
	scripts/provision.sh minio $(VENV)
	@touch $(S3)

# Install an S3 server (MinIO, from conda-forge), and test --storage against it.
test-storage: $(S3)
	$(BIN)/pytest -m storage tests/storage

# Train on storage and a link so slow that each transfer of the model takes over 90 s.
test-throttled: $(S3)
	$(BIN)/pytest -m throttled -raP tests/storage

$(EXTRAS): $(DONE)
	$(BIN)/$(INSTALL) --editable '.[huggingface,lightning,tensorboard,test-extras]'
	@touch $(EXTRAS)

# litdata requires torchvision, which it does not need for these tests, and which may replace the installed PyTorch.
$(LOADERS): $(EXTRAS)
	$(BIN)/$(INSTALL) boto3 obstore tifffile torchdata webdataset
	$(BIN)/$(INSTALL) --no-deps litdata
	@touch $(LOADERS)

# A separate folder keeps Triton, which torchtitan imports, from changing how PyTorch behaves in the other tests.
$(TORCHTITAN): $(LOADERS)
	$(BIN)/$(INSTALL) --no-deps --upgrade --target $(VENV)/torchtitan 'triton==3.9.0; sys_platform == "linux"' \
		docstring-parser einops==0.8.2 spmd_types==0.2.3 torch_checkpointing==0.1.1 torchtitan==0.3.0 typeguard==4.8.0 tyro==1.0.17
	@touch $(TORCHTITAN)

test-extras: $(TORCHTITAN) ## install the supported training libraries and test the adapters
	$(BIN)/pytest -n $(WORKERS) -m extras tests/extras

# Ignores constraints.txt. The dev and test-extras extras are left out, because they would raise the lowest versions.
OTHER := $(VENV)/other-versions
# Test with unpinned dependencies; set PYTHON=python3.10, RESOLUTION=lowest-direct or WITH=torch==2.14.1.
test-versions:
	$(PYTHON) -m venv --clear $(OTHER)
	$(OTHER)/bin/pip install --quiet --disable-pip-version-check 'uv>=0.10'
	echo '$(WITH)' | $(OTHER)/bin/uv pip compile pyproject.toml - --quiet --python $(OTHER)/bin/python --resolution $(RESOLUTION) \
		--extra dashboard,fast,huggingface,lightning,storage,tensorboard -o $(OTHER)/requirements.txt
	$(OTHER)/bin/uv pip install --python $(OTHER)/bin/python -r $(OTHER)/requirements.txt --editable . --editable lab \
		hypothesis pytest pytest-timeout pytest-xdist tomli
	$(OTHER)/bin/pytest $(SHARED) tests/unit tests/wire
	$(OTHER)/bin/pytest $(SHARED) -m extras $(patsubst %,tests/extras/test_%.py,export huggingface length lightning tensorboard)
	cd $(OTHER) && bin/diloco up --learners 2 --steps 48

# Like test-extras, but one smoke test per library.
test-extras-smoke: $(EXTRAS)
	$(BIN)/pytest -n 2 -m 'extras and smoke' tests/extras

$(BROWSER_TOOLS): $(DONE)
	$(BIN)/$(INSTALL) playwright
	scripts/provision.sh chromium $(VENV)
	@touch $(BROWSER_TOOLS)

# Install Playwright and Chromium, and test the dashboard and the report in them.
test-browser: $(BROWSER_TOOLS)
	$(BIN)/pytest -m browser tests/browser

# Train a small model, and replace the dashboard's screenshots in docs/images.
screenshots: $(BROWSER_TOOLS)
	$(BIN)/python lab/benchmarks/scripts/screenshots.py

# Run the tests that need a Docker Engine (skipped if missing).
test-compose: setup
	$(BIN)/pytest -m compose tests/compose

# Like test-compose, but only the README's commands, the overlays and the images.
test-compose-smoke: setup
	$(BIN)/pytest -m compose tests/compose/test_readme_section.py tests/compose/test_overlays.py tests/compose/test_images.py

$(PROMETHEUS): $(DONE)
	scripts/provision.sh prometheus $(VENV)
	@touch $(PROMETHEUS)

# Install Prometheus (from Debian), and test that each alert fires on its fault.
test-alerts: $(PROMETHEUS)
	PATH="$$PATH:$(abspath $(VENV))/prometheus/usr/bin" $(BIN)/pytest -m alerts tests/alerts

$(HELM): $(DONE)
	$(BIN)/$(INSTALL) pyyaml
	scripts/provision.sh helm $(VENV)
	@touch $(HELM)

# Install Helm (from conda-forge), lint the chart, and check what it renders and rejects.
test-helm: $(HELM)
	$(WITH_HELM) helm lint --strict deploy/helm --set image=diloco:test
	$(WITH_HELM) $(BIN)/pytest -m helm tests/kubernetes

# Test the chart on a cluster: make test-kubernetes KUBE_CONTEXT=NAME IMAGE=NAME.
test-kubernetes: $(HELM)
	$(WITH_HELM) $(BIN)/pytest -m kubernetes --durations=0 tests/kubernetes

# Test the batch scripts on a private Slurm cluster (skipped without Slurm and munge).
test-slurm: setup
	$(BIN)/pytest -m slurm tests/slurm

# Uses a GPU if there is one. Otherwise builds the simulated one, and runs the tests in both of its modes.
GPU_TESTS = gpu
SIMULATED_GPU = $(BIN)/python tests/support/simulated_gpu/launch.py
# Run the GPU tests, on a simulated device if there is no GPU (which needs g++).
test-gpu: $(EXTRAS)
	@set -ex; if $(BIN)/python -c 'import sys, torch; sys.exit(not torch.accelerator.is_available())'; then \
		TEST_ON_GPU=1 $(BIN)/pytest -m '$(GPU_TESTS)'; \
	else \
		$(SIMULATED_GPU) cuda $(BIN)/pytest -m '$(GPU_TESTS)'; \
		$(SIMULATED_GPU) mps $(BIN)/pytest -m '$(GPU_TESTS)'; \
	fi

# Like test-gpu, but only the quickest tests.
test-gpu-smoke:
	$(MAKE) test-gpu GPU_TESTS='gpu and smoke'

# Run the property tests with ten times as many, newly drawn examples.
test-search: setup
	$(BIN)/pytest -n $(WORKERS) -m hypothesis --hypothesis-profile=search --timeout=3600

# Simulate 1,000 schedules of message loss, partitions, crashes and joins in virtual time.
test-network: setup
	$(BIN)/pytest -n 4 --hypothesis-profile=deep tests/unit/simulator/test_any_network.py

# Test the benchmarks that `make test` leaves out.
test-bench: setup
	$(BIN)/pytest -m bench tests/lab/test_bench.py

# -rP prints the tests' measured results.
CHAOS = $(BIN)/pytest -m chaos -raP --timeout=3600
# The guarantees include time limits, so only tests that mostly wait may run beside them. These keep the cores busy.
CROWDS := tests/chaos/test_crowds.py
ONE_PASS := tests/chaos/test_pretraining.py tests/unit/simulator/test_data_shards.py
# Kill and freeze real processes hundreds of times, and check the guarantees of docs/operate/failures.md.
chaos: setup
	$(CHAOS) $(CROWDS)
	$(CHAOS) -n 4 --dist loadgroup $(addprefix --ignore=,$(CROWDS) $(ONE_PASS)) tests/chaos
	$(CHAOS) -n 4 $(ONE_PASS)

# Let learners join and depart for an hour, and measure what grows (docs/operate/failures.md).
soak: setup
	mkdir -p build
	$(BIN)/diloco-lab bench soak --out build/soak.jsonl

# Send invalid frames to a live run for a minute.
test-fuzz: setup
	$(BIN)/pytest -m fuzz

# By default, `build` creates the sdist and then builds the wheel from it. A stale egg-info would add files to both.
# Build the sdist and a wheel, install the wheel into an empty environment, and train with it.
# DIST=FOLDER keeps both files, so that a release publishes the ones that were tested.
test-wheel: setup
	rm -rf *.egg-info
	set -e; unset PYTHONPATH; scratch=$$(mktemp -d); trap 'rm -rf "$$scratch"' EXIT; \
	dist="$(or $(DIST),$$scratch/dist)"; \
	$(BIN)/python -m build --quiet --outdir "$$dist"; \
	$(BIN)/python -m venv "$$scratch/venv"; \
	"$$scratch"/venv/bin/$(INSTALL) "$$dist"/*.whl; \
	cd "$$scratch"; venv/bin/diloco docs troubleshooting >/dev/null; \
	venv/bin/diloco plan --params 1B --step-seconds 2; venv/bin/diloco up --steps 48

# torch is only capped, and the packages whose versions it dictates stay unpinned: the right build depends on the machine.
# This target does not depend on `setup`, which fails while the pins conflict with pyproject.toml.
pins:            ## upgrade the versions in constraints.txt (UPGRADE= changes only those that must)
	set -e; scratch=$$(mktemp -d); trap 'rm -rf "$$scratch"' EXIT; \
	$(PYTHON) -m venv "$$scratch"; \
	"$$scratch/bin/pip" install --quiet --disable-pip-version-check 'uv>=0.10'; \
	printf '%s\n' torch setuptools > "$$scratch/excludes.txt"; \
	"$$scratch/bin/uv" pip compile pyproject.toml --quiet $(UPGRADE) --all-extras --universal --python-version 3.10 \
		--excludes "$$scratch/excludes.txt" --no-annotate --custom-compile-command 'make pins' -o constraints.txt
	echo '$(TESTED_TORCH)' >> constraints.txt

# Re-record the reference tapes after an intended change to the round logic.
tapes: setup
	$(BIN)/python tests/support/record_tapes.py

# Record a release's runs and messages, which all later versions are tested against.
upgrade-fixtures: setup
	$(BIN)/python tests/support/record_release.py $(or $(VERSION),$(error name the release, as in VERSION=0.8.0))

clean:           ## remove .venv, build files and caches
	rm -rf $(VENV) build *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
