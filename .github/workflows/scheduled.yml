name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # CI tests the versions in constraints.txt, but users have others. The callbacks also wrap private methods of the
  # Trainers, which any release may change.
  versions:
    name: Python ${{ matrix.python }}, ${{ matrix.resolution }} ${{ matrix.with }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          # The lower bounds in pyproject.toml.
          - {python: "3.10", resolution: lowest-direct}
          - {python: "3.10", resolution: highest}
          # The PyTorch that axolotl and Unsloth install.
          - {python: "3.12", resolution: highest, with: torch==2.14.1}
          # The newest PyTorch, Lightning and transformers.
          - {python: "3.13", resolution: highest}
    env:
      # The default build of PyTorch includes several GB of CUDA libraries.
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test-versions RESOLUTION=${{ matrix.resolution }} WITH='${{ matrix.with }}'
