name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # for release.yml

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (matrix.target == 'test-extras' || matrix.target == 'test-compose') && 120 || 45 }}
    strategy:
      fail-fast: false
      matrix:
        # The targets of .ci/run, and longer ones.
        target: [check, docs, test, test-simulations, test-slow, test-fuzz, test-network, test-tools, test-storage, test-helm, test-alerts, test-browser, test-wheel, test-compose, test-extras, test-gpu-smoke]
    env:
      # The default build of PyTorch includes several GB of CUDA libraries.
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
      TEST_RESTART_ENGINE: sudo systemctl restart docker
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make setup
      - run: make ${{ matrix.target }}
